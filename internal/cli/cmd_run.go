package cli

import (
	"cmp"
	"context"
	"os"
	"runtime/debug"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/advice"
	"github.com/millrace/millrace/internal/bucket"
	"github.com/millrace/millrace/internal/cli/early"
	"github.com/millrace/millrace/internal/cli/jobflags"
	"github.com/millrace/millrace/internal/cli/settings"
	"github.com/millrace/millrace/internal/embedded"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/location"
	"github.com/millrace/millrace/internal/note"
	"github.com/millrace/millrace/internal/record"
	recordpb "github.com/millrace/millrace/internal/recordv1"
	"github.com/millrace/millrace/internal/runner"
	"github.com/millrace/millrace/internal/runner/output"
)

const runName, ifChangedFlag = "run", jobflags.IfChanged

// keyOfBookmark ends the help of --key.
const keyOfBookmark = "; with --incremental or --follow, it names the bookmark of all runs"

// jobArgs describes the arguments of `run`, `submit` and `update` in their usage lines.
const jobArgs = "[QUERY | query.sql | job.yaml] [file…]"

const runLong = `Run a job on all cores of this machine. The input is files, folders, patterns
(** matches subfolders), or - for standard input. Files are read in the order
given, and a pattern's matches in name order.

Input and output can be in a bucket (s3://, gs://, az://), and input also on the
web (https://). Credentials come from where the cloud's own tools take them,
such as AWS_PROFILE. For MinIO or R2, also set AWS_ENDPOINT_URL.

Each of these flags adds a step that processes the input:
  --sql       A DuckDB query over the table input. Plain text has one column,
              line. CSV without a header has column0, column1 and so on. You can
              also select filename. A query can name its files itself, as in
              FROM 'orders/*.parquet' JOIN 'users.csv', and then needs no input.
  --command   A program that runs for each file or batch. Quotes work as in a
              shell, but pipes and variables need --shell. {} stands for the
              file's path, for a line with --each-line, or for a value after
              :::. As in GNU parallel, there are {.}, {/}, {//}, {/.} and {#}.
              {1} and {name} select a list or a column; {{}} is a literal {}.
  --python    A Python function that gets each record as a dict (a str for plain
              text). It returns a record or None, or yields several records.
              It can be async, or a class that is made once per process.
  --function  A Go function that is compiled into this binary.

Several steps form a chain, in which each reads the output of the one before it.
A flag such as --shell, -j or --retries then belongs to the step that it
follows. Before the first step, it holds for each.

The result goes to standard output unless you use -o. Records are printed as a
table on a terminal, and as CSV in a pipe. A program's output is passed on
unchanged. Progress and errors go to standard error.

Without these flags, the first argument is a query, a .sql file with a query, or
a job file. An argument that names an existing file is never taken for a query.
With a job file, flags override its settings, and files named after it replace
its input. All relative paths start at the working directory.

With --follow, the job is a stream over growing files or a pipe such as tail -f.
The input kafka://host:9092/topic is a stream too, unless you add --until now or
--incremental. Its query can also select kafka_key, kafka_headers and
kafka_time. For windows, group by
time_bucket(size, ts), time_buckets(size, hop, ts) or session_start(gap, ts).
DISTINCT ON (id) drops duplicates. Programs and functions use as many slots as
they need. No checkpoint has their variables, so keep totals in a query.

With --incremental, a run reads only what is new, and adds to the output. A
bookmark in your state folder says what is done. A folder, a table or a topic
names its bookmark; any other output needs --key.

With --ssh, other machines run the batches. They need only an ssh login and the
programs that the job calls. Millrace sends itself, your scripts and the input,
and the result arrives here.

Every run is remembered: millrace list shows it, and millrace retry continues it
after a failure or an interruption. In a script, --key makes the same command
safe to repeat.`

const runExample = `  # Count requests by status
  millrace run "SELECT status, count(*) AS n FROM 'logs/*.csv' GROUP BY status"

  # Combine many CSV files into one Parquet file
  millrace run 'SELECT * FROM input' 'logs/*.csv' -o logs.parquet

  # Run the query in a file
  millrace run report.sql 'logs/*.csv'

  # Join the input with another file
  millrace run 'logs/*.csv' --table users=users.csv \
    --sql 'SELECT * FROM input JOIN users USING (user_id)'

  # Run a program for each file, for each line, and for each combination
  millrace run --command 'convert {} -resize 50% small/{/}' 'photos/*.jpg'
  millrace run --each-line -j 50 --command 'curl -s {}' urls.txt
  millrace run --command './simulate {1} {2}' ::: 1 2 3 ::: small large

  # Count the words in each file, four files at a time
  millrace run -j 4 --command 'wc -w' 'books/**/*.txt'

  # Convert the files whose output is missing
  millrace run --command 'ffmpeg -i {} {out}' 'videos/**/*.avi' \
    -o small --output-name '{dir}/{stem}.mp4' --skip-existing

  # Do the work on two other machines
  millrace run --ssh node1,node2 --command 'wc -w' 'books/**/*.txt'

  # Search standard input; grep exits with 1 if nothing matches
  cat big.log |
    millrace run --command 'grep ERROR' --ok-exit 0,1 --batch-bytes 16MB -

  # Call a Python function for each record, and allow 10 bad records
  millrace run --python clean.py:parse --max-bad 10 'logs/*.csv'

  # Count requests per minute in a growing log
  millrace run access.csv --follow --sql "SELECT count(*) AS n,
    time_bucket(INTERVAL '1 minute', ts) AS minute FROM input GROUP BY minute"

  # Call a function for each message of a topic, and write to another topic
  millrace run --python clean.py:parse kafka://kafka:9092/raw \
    -o kafka://kafka:9092/clean

  # Add the errors of the files that are new since the last run
  millrace run --incremental 'logs/**/*.json.gz' -o errors/ \
    --sql 'FROM input WHERE status >= 500'

  # Run a job file; even after a crash, the same command continues it
  millrace run job.yaml --key report-2026-05`

func (a *app) runCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: runName + " " + jobArgs, Short: "Run a job on this machine",
		Long: runLong, Example: runExample,
	}
	job, o := a.addJobFlags(cmd), addRunFlags(cmd)
	cmd.Flags().BoolVar(&o.web, "web", false, "print a link to a web page that shows the job, and serve it until Ctrl-C")
	cmd.Flags().Var(reportPath(&job.report.pageFile), reportFlag, "save the job's web page in this HTML `file`")
	groupFlags(cmd, runGroups)
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := job.parse(args); err != nil {
			return err
		}
		if err := checkUntil(cmd.Flags(), job.Spec); err != nil {
			return err
		}
		o.Key, o.IfChanged = job.TakeKey(o.Key, o.TemporaryKey), job.IfChanged
		if o.dryRun {
			if err := makeDryRun(job, o); err != nil {
				return err
			}
		}
		return a.run(cmd.Context(), job, o)
	}
	return cmd
}

// checkUntil refuses a run that looks as if it continued where the last one has ended.
func checkUntil(flags *pflag.FlagSet, spec *pb.JobSpec) error {
	for _, name := range []string{"store", "key"} {
		if flags.Changed("until") && flags.Changed(name) && !spec.GetIncremental() {
			n := note.UntilStartsOver.New("flag", name)
			return &api.Error{Code: api.Invalid, Message: n.GetText(), Note: n}
		}
	}
	return nil
}

// runOptions are the flags that are specific to `millrace run`.
type runOptions struct {
	runner.Local
	gpuDevices   string
	dryRun       bool
	web          bool
	hosts        string
	hostsFlag    *pflag.Flag
	exchangePort string
}

func addRunFlags(cmd *cobra.Command) *runOptions {
	o, f := addMachineFlags(cmd), settings.Flags{FlagSet: cmd.Flags()}
	f.BoolVar(&o.dryRun, "dry-run", false, "only print the command for each file, line or value, a webhook's requests, or a stream's results for the existing data")
	f.StringVar(&o.Store, "store", "", "keep the job and its bookmark in this `folder` or bucket URL, and not in your state folder")
	f.StringVar(&o.Key, "key", "", "give the job this `name`: the same command then continues it, and does no work once it is complete"+keyOfBookmark)
	f.BoolVar(&o.TemporaryKey, "temporary-key", false, "the key was made up for this run")
	f.Lookup("temporary-key").Hidden = true
	o.Keep = record.DefaultKeep
	f.Duration(&o.Keep, "keep", "", 0, "how long to keep the run's record; 0 keeps nothing")
	return o
}

// addMachineFlags adds the flags that `run` shares with the retry of a local run.
func addMachineFlags(cmd *cobra.Command) *runOptions {
	o, f := addResourceFlags(cmd), settings.Flags{FlagSet: cmd.Flags()}
	addGPUFlag(f, &o.gpuDevices)
	f.StringVar(&o.hosts, "ssh", "", "run the batches on these `hosts`, such as node1,ada@node2; 4/node1 runs four at once there")
	o.hostsFlag = f.Lookup("ssh")
	addExchangeFlag(f, &o.exchangePort)
	f.StringArrayVar(&o.Files, "upload-file", nil, "with --ssh, also send this `file` or folder for the program or function, such as a model (repeatable)")
	return o
}

// addResourceFlags adds the flags that limit a job in this process.
func addResourceFlags(cmd *cobra.Command) *runOptions {
	o, f := &runOptions{}, settings.Flags{FlagSet: cmd.Flags()}
	f.Count(&o.Slots, "slots", "all cores, or as many as -j needs", 1, "run this many batches at once")
	f.Bytes(&o.MemoryBytes, "max-memory", "70% of free memory, at most 768MiB", 1, "the memory limit for batches")
	return o
}

// finish fills in the defaults that depend on the machine.
func (o *runOptions) finish() error {
	o.Slots = cmp.Or(o.Slots, embedded.Cores())
	if o.MemoryBytes == 0 {
		o.MemoryBytes = embedded.DefaultMemory()
	}
	return nil
}

// newJob is a job that the user describes on the command line of `run`, `submit` or `update`.
type newJob struct {
	*jobflags.Job // nil until parse is called
	flags         *jobflags.Flags
	report        reportOptions
	bashFunction  string // an exported function that a command calls, if any
}

// addJobFlags defines the common flags of `run`, `submit` and `update`. Their values are stored in the
// returned job.
func (a *app) addJobFlags(cmd *cobra.Command) *newJob {
	job := &newJob{flags: jobflags.Add(cmd)}
	addFormatFlag(cmd, &job.report.format, output.FolderFormats()...)
	job.flags.OutputFormat = &job.report.format
	cmd.Flags().BoolVar(&job.report.explain, "explain", false, "show the plan without running the job")
	a.addReportFlags(cmd, &job.report)
	complete(cmd, "function", a.functions.Names()...)
	return job
}

// parse builds the job from the flags and the arguments.
func (j *newJob) parse(args []string) (err error) {
	if j.Job, err = j.flags.Parse(args); err != nil {
		return &exitError{statusUsage, err}
	}
	j.report.file, j.report.overwrite, j.report.queries = j.OutputFile, j.Overwrite, j.Queries
	if j.Spec.GetIncremental() { // the bookmark says whether an existing file is the job's own
		j.report.overwrite = true
	}
	j.report.format, j.report.csv = cmp.Or(j.report.format, j.Format), j.CSV
	j.bashFunction = useBashFunctions(j.Spec)
	return j.applyExplain()
}

// reporterFor creates the reporter for a new job's progress and outcome. It opens the destination of
// the job's result. It also warns about likely mistakes, such as a variable in --command without --shell.
// A job with such a mistake could succeed with a wrong result.
func (a *app) reporterFor(ctx context.Context, conn *connection, job *newJob) (*reporter, error) {
	r, err := a.newReporter(ctx, conn, job.Spec, &job.report)
	if err != nil {
		return nil, err
	}
	r.note(note.ClientNotice.New("message", job.Warning))
	if err := r.openOutput(ctx); err != nil {
		r.close()
		return nil, err
	}
	r.note(advice.ForCommand(job.Spec))
	if job.bashFunction != "" && (conn != nil || job.report.onHosts) {
		r.note(note.FunctionNotSent.New("function", job.bashFunction))
	}
	return r, nil
}

// run runs a job in this process.
func (a *app) run(ctx context.Context, job *newJob, o *runOptions) (err error) {
	if o.GPUs, err = gpu.Find(o.gpuDevices); err != nil {
		return &exitError{statusUsage, err}
	}
	if err := o.useHosts(job.Spec); err != nil {
		return err
	}
	if mayContinue := o.Key != "" || job.Spec.GetIncremental() || o.Retries != nil; o.IfChanged != "" && !mayContinue {
		return usage("--if-changed needs an earlier run to compare with: add --key NAME, or leave it out")
	}
	o.Resources = &recordpb.Resources{Slots: int32(o.Slots), MemoryBytes: o.MemoryBytes, Hosts: o.hosts, GpuDevices: o.gpuDevices, ExchangePort: o.exchangePort, Files: o.Files}
	o.OutputFile, o.FilledTimeZone, o.Definitions = job.report.file, job.LocalTimeZone, runner.DefinitionsIn(job.Files...)
	job.report.onHosts, job.report.store = len(o.Hosts) > 0, location.Redacted(o.Store)
	job.report.overwrite = job.report.overwrite || o.MayReplace(ctx)
	ctx, stop := untilHangup(ctx)
	defer stop()
	r, err := a.reporterFor(ctx, nil, job)
	if err != nil {
		return withRetryAdvice(ctx, err, o)
	}
	defer r.close()
	obeyTerminal(r.bar)
	if o.web || r.pageFile != nil {
		return a.runWithPage(ctx, r, job, o)
	}
	return r.finish(a.runHere(ctx, r, job, o), r.printOutcome)
}

// runHere gives this process to a job, and runs it. The reporter gets the job's events and result.
func (a *app) runHere(ctx context.Context, r *reporter, job *newJob, o *runOptions) error {
	o.MemoryBytes = cmp.Or(o.MemoryBytes, job.Spec.GetLimits().GetMaxMemoryBytes())
	o.AddSlots = o.Slots == 0
	if err := o.finish(); err != nil {
		return err
	}
	o.Functions, o.Version, o.Logger = a.functions, Version, a.logger(r.bar)
	bucket.SetLogger(o.Logger)
	limitProcessMemory(job.Spec, o.MemoryBytes)
	return runner.Run(ctx, job.Spec, o.Local, r.runnerOptions())
}

// limitProcessMemory configures DuckDB, read-ahead and Go's garbage collector for a process that runs one job.
func limitProcessMemory(spec *pb.JobSpec, memoryBytes int64) {
	duckdb.SetCeiling(memoryBytes)
	source.LimitMemory(memoryBytes)
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(goMemory(spec, memoryBytes))
	}
	early.DelayCollection()
}

// minGoMemory is the lowest memory limit, in bytes, that is set for the Go runtime. With a lower
// limit, the process would spend most of its time on garbage collection.
const minGoMemory = 128 << 20

// goMemory returns the soft memory limit for the Go runtime, given the job's total memory in bytes.
//
// SQL queries need little of Go's heap, because DuckDB allocates its own memory. So Go gets a quarter
// of the total if the job has queries but no Go functions, and half if the job has both. Without
// queries, Go gets the whole total.
func goMemory(spec *pb.JobSpec, memory int64) int64 {
	var queries, functions bool
	for _, stage := range jobspec.Stages(spec) {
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
