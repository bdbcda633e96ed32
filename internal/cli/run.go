package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"

	"github.com/spf13/cobra"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/cli/early"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/stream/sinks"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/temp"
	"github.com/millrace/millrace/internal/view"
	"github.com/millrace/millrace/worker/agent"
)

// runOptions are the flags of `run` that say nothing of the job itself.
type runOptions struct {
	slots   int // 0 on a cluster
	memory  int64
	format  string      // of the result; empty for what fits best
	file    *outputFile // nil unless --output names a single file
	stats   string
	explain bool
	quiet   bool
	// allowBad: the exit status is 0 though records were set aside, which go to the file
	// letters if that has a name.
	allowBad bool
	letters  string
	store    string // where the job lasts; empty when it ends with the process
	key      string // by which it is found there
}

const runName = "run"

const runLong = `Run a job on all cores of this machine. The input is files, folders, patterns
(** matches subfolders), or - for standard input. Files are read in the order
given, and a pattern's matches in name order.

Choose one way to process the input:
  --sql       A DuckDB query over the table input. Plain text has one column,
              line. CSV without a header has column0, column1 and so on. You can
              also select filename. A query can name its files itself, as in
              FROM 'orders/*.parquet' JOIN 'users.csv', and then needs no input.
  --command   A program that runs for each file or batch. Quotes work as in a
              shell, but pipes and variables need --shell.
  --python    A Python function that gets each record as a dict (a str for plain
              text). It returns a record or None, or yields several records.
  --function  A Go function that is compiled into this binary.

The result goes to standard output unless you use -o. Records are printed as a
table on a terminal, and as CSV in a pipe. A program's output is passed on
unchanged. Progress and errors go to standard error.

With a job file, flags override its settings, and files named after it replace
its input. All relative paths start at the working directory.`

const runExample = `  # Count requests by status
  millrace run 'logs/*.csv' --sql \
    'SELECT status, count(*) AS n FROM input GROUP BY status ORDER BY n DESC'

  # Combine many CSV files into one Parquet file
  millrace run --sql 'SELECT * FROM input' 'logs/*.csv' -o logs.parquet

  # Join the input with another file
  millrace run 'logs/*.csv' --table users=users.csv \
    --sql 'SELECT * FROM input JOIN users USING (user_id)'

  # Count the words in each file, four files at a time
  millrace run --slots 4 --command 'wc -w' 'books/**/*.txt'

  # Write one output file per input file
  millrace run --shell --command 'sort | uniq -c' 'books/**/*.txt' \
    -o counts/ --output-name '{dir}/{stem}.txt'

  # Search standard input; grep exits with 1 if nothing matches
  cat big.log |
    millrace run --command 'grep ERROR' --ok-exit 0,1 --batch-bytes 16MB -

  # Call a Python function for each record, and allow 10 bad records
  millrace run --python clean.py:parse --max-bad 10 'logs/*.csv'

  # Count requests per minute in a growing log
  millrace run access.csv --follow --sql "SELECT count(*) AS n,
    time_bucket(INTERVAL '1 minute', ts) AS minute FROM input GROUP BY minute"

  # Run a job file; after a failure, the same command continues it
  millrace run job.yaml --store state`

func (a *app) runCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: runName + " [job.yaml] [file, folder or pattern…]", Short: "Run a job on this machine",
		Long: runLong, Example: runExample,
	}
	flags := jobflags.Add(cmd)
	o := &runOptions{}
	o.addTelling(cmd)
	addRunSettings(cmd, o)
	a.completeFunctions(cmd)
	groupFlags(cmd, runGroups)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		spec, err := a.parseJob(flags, args, o)
		if err != nil {
			return err
		}
		return a.run(cmd.Context(), spec, o)
	}
	return cmd
}

// addRunSettings adds what this process may use.
func addRunSettings(cmd *cobra.Command, o *runOptions) {
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.Count(&o.slots, "slots", "all cores", 1, "run this many batches at once")
	f.StringVar(&o.store, "store", "", "save progress in this `folder` or bucket URL, so the same command continues after a failure or an interruption")
	f.StringVar(&o.key, "key", "", "identify the job in --store by this `text` instead of by its settings and files")
	f.Bytes(&o.memory, "max-memory", "70% of free memory, at most 768MiB", 1, "the memory limit for batches")
}

// finish gives what this process may use where nobody said.
func (o *runOptions) finish() error {
	o.slots = cmp.Or(o.slots, runtime.GOMAXPROCS(0))
	o.memory = cmp.Or(o.memory, embedded.DefaultMemory())
	return nil
}

// addTelling adds the flags of what is told, and how.
func (o *runOptions) addTelling(cmd *cobra.Command) {
	set := cmd.Flags()
	addFormatFlag(cmd, &o.format)
	set.BoolVar(&o.explain, "explain", false, "show the plan without running the job")
	set.BoolVarP(&o.quiet, "quiet", "q", false, "hide progress and the summary")
	set.BoolVar(&o.allowBad, "allow-bad", false, "exit with status 0 even if bad records were set aside")
	set.StringVar(&o.letters, "dead-letters", "", "write bad records and their errors to this `file`, as JSON lines")
	set.StringVar(&o.stats, "stats", "", "write detailed statistics to this `file`, as JSON")
}

// parseJob returns the job that a command line describes, and records its output file in o.
func (a *app) parseJob(flags *jobflags.Flags, args []string, o *runOptions) (*pb.JobSpec, error) {
	job, err := flags.Parse(args)
	if err != nil {
		return nil, &exitError{statusUsage, err}
	}
	if job.Warning != "" {
		fmt.Fprintln(a.stderr, "millrace:", view.Plain(job.Warning))
	}
	if job.OutputFile != "" {
		o.file = &outputFile{path: job.OutputFile, overwrite: job.Overwrite}
	}
	return job.Spec, nil
}

func (a *app) completeFunctions(cmd *cobra.Command) {
	complete(cmd, "function", a.functions.Names()...)
}

// run runs a job, or explains it.
func (a *app) run(ctx context.Context, spec *pb.JobSpec, o *runOptions) error {
	if o.slots == 0 {
		o.slots = runtime.GOMAXPROCS(0)
	}
	if results := resultsOf(spec); len(results) > 0 {
		return usage("%s is the result of a job on a cluster: use millrace submit, or write ./%[1]s for a file of that name", results[0])
	}
	form, err := a.chooseForm(spec, o)
	if err != nil {
		return err
	}
	if err := a.ableTo(spec); err != nil {
		return failed(err)
	}
	out, err := a.openOutput(ctx, spec, o.file)
	if err != nil {
		return err
	}
	defer out.close()
	if err := a.checkLetters(ctx, spec, o); err != nil {
		return err
	}
	r := &job{app: a, spec: spec, options: o, form: form, out: out}
	r.progress = newProgress(a.stderr, !o.quiet && !o.explain)
	if !o.quiet {
		warnAboutCommand(a.stderr, spec)
	}
	return inTemp(func(folder string) error { return r.embedded(ctx, folder) })
}

// ableTo finds what a job needs and this process has not. A cluster would wait
// for a worker that has it; here none will ever come.
func (a *app) ableTo(spec *pb.JobSpec) error {
	for _, stage := range api.Stages(spec) {
		switch p := stage.GetProcessor().(type) {
		case *pb.Stage_Sql, *pb.Stage_Repeat:
			if !duckdb.Built {
				return duckdb.ErrNotBuilt
			}
		case *pb.Stage_Function:
			if _, ok := a.functions.Lookup(p.Function); !ok {
				return fmt.Errorf("no function %q in this program: %s", p.Function, a.functionsToChoose())
			}
		}
	}
	return nil
}

func (a *app) functionsToChoose() string {
	if names := a.functions.Names(); len(names) > 0 {
		return "it has " + strings.Join(names, ", ")
	}
	return "it has none; build your own binary that passes Go functions to cli.Main, or use --python"
}

// inTemp calls do with a temporary folder, and leaves nothing behind.
func inTemp(do func(folder string) error) (result error) {
	if err := temp.With(func(folder string) error { result = do(folder); return result }); err != nil && result == nil {
		return failed(err)
	}
	return result
}

// embedded runs the job in this process.
func (r *job) embedded(ctx context.Context, folder string) error {
	if err := r.storePipes(ctx, folder); err != nil {
		return err
	}
	memory := r.memory()
	duckdb.SetCeiling(memory)
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(goMemory(r.spec, memory))
	}
	var err error
	if r.lasting, err = r.openStore(ctx); err != nil {
		return err
	}
	early.DelayCollection()
	cluster, err := embedded.Start(embedded.Config{
		Slots: r.options.slots, MemoryBytes: memory, Folder: folder, Store: r.lasting, Resumable: r.options.store != "", Labels: r.spec.GetLabels(),
		WarmSQL:   slices.ContainsFunc(api.Stages(r.spec), func(s *pb.Stage) bool { return s.GetSql() != "" }),
		Functions: r.app.functions, Version: Version, Logger: r.app.logger(r.progress), Console: r.console(ctx),
	})
	if err != nil {
		return failed(err)
	}
	r.client, r.alive, r.leave = cluster.Client, cluster.Alive(), cluster.End
	if err = cluster.Wait(ctx); err != nil {
		err = r.left(ctx, err)
	} else {
		err = r.follow(ctx)
	}
	if closed := errors.Join(cluster.Close(), r.close()); closed != nil && err == nil {
		err = failed(closed)
	}
	return err
}

// console is where a job that never ends reads and writes; nil for all others.
func (r *job) console(ctx context.Context) *agent.Console {
	if r.spec.GetFollow() == nil {
		return nil
	}
	c := &agent.Console{Results: &sinks.Writer{To: r.out, Format: r.spec.GetSink().GetFormat()}, Resumable: r.lasting != nil}
	if r.spec.GetSource().GetStdin() {
		c.Input = sources.NewPipe(r.app.stdin)
	}
	if r.lasting == nil {
		c.Stop = ctx.Done() // so that what it has done is told
	}
	return c
}

// workerGC is the garbage, in percent of the live heap, at which a fleet's worker collects it. It is higher
// than for `run`, since a worker has more memory to itself.
const workerGC = 400

// memory is what the worker may use: what the command line says, or else the
// job, or else what fits the machine.
func (r *job) memory() int64 {
	for _, said := range []int64{r.options.memory, r.spec.GetLimits().GetMaxMemoryBytes()} {
		if said > 0 {
			return said
		}
	}
	return embedded.DefaultMemory()
}

// minGoMemory is what Go's own part of the process has at least: below it, it
// would do little but collect garbage.
const minGoMemory = 128 << 20

// goMemory is how much of a worker's memory Go may use before it collects
// garbage harder. Queries run in DuckDB, whose memory is its own and has the
// worker's budget as its limit: Go moves their input and results in small
// buffers, and a quarter is plenty. Where a function of Go's runs too, both may
// take half. Programs and functions alone leave Go all of it.
func goMemory(spec *pb.JobSpec, memory int64) int64 {
	var queries, functions bool
	for _, stage := range api.Stages(spec) {
		queries = queries || stage.GetSql() != ""
		functions = functions || stage.GetFunction() != ""
	}
	share := memory
	switch {
	case queries && functions:
		share = memory / 2
	case queries:
		share = memory / 4
	}
	return max(share, minGoMemory)
}

// isInterrupted says whether a context ended by a signal, and with which status.
func isInterrupted(ctx context.Context) (int, bool) {
	var by interrupted
	if errors.As(context.Cause(ctx), &by) {
		return by.status(), true
	}
	return 0, false
}
