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
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/cli/faststart"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/processors/command/gpu"
	"github.com/millrace/millrace/internal/engine/source"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	"github.com/millrace/millrace/internal/storage/bucket/clients"
)

// This file implements `millrace run`, which runs a job in this process. A job takes these steps:
//
//  1. commandLineJob.parseArgs (run_job.go) builds the job's spec from the flags and arguments.
//  2. runLocalJob checks the options for this machine, and opens a jobReporter with the job's output files.
//  3. executeInProcess sets the process's memory limits and calls runner.Run, which starts a coordinator and a worker.
//  4. The jobReporter shows the runner's events (report.go), and finally prints the outcome and chooses the exit
//     status (report_outcome.go).
//
// `millrace retry` and `submit --dry-run` join this path at step 2, and `millrace describe` joins it at step 3.

const runCommandName, ifChangedFlag = "run", jobflags.IfChangedFlag

// keyFlagHelpSuffix is the last part of the help text for --key.
const keyFlagHelpSuffix = "; with --incremental or --follow, it names the bookmark that saves progress between runs"

// jobArgsUsage describes the arguments of `run`, `submit` and `update` in their usage lines.
const jobArgsUsage = "[QUERY | query.sql | job.yaml] [file…]"

const runLongHelp = `Run a job on all cores of this machine. The input can be files, folders,
patterns (** matches subfolders), URLs such as s3://logs/, or - for standard
input.

Each of these flags adds a step, which reads the output of the step before it:
  --sql       A DuckDB query over the table "input". A query can also name its
              files itself, as in FROM 'orders/*.parquet' JOIN 'users.csv'.
  --command   A program that runs for each file. {} stands for the file's path,
              for a line with --each-line, or for a value after :::.
  --python    A Python function that gets each record as a dict (a str for plain
              text). It returns a record or None, or yields several records.

Without these flags, the first argument is a query, a .sql file or a job file.
Flags override a job file's settings, and any files that you list after the job
file replace its input.

The result goes to standard output unless you use -o. Records are printed as a
table on a terminal, and as CSV in a pipe. After a failure or an interruption,
millrace retry runs only what is missing.`

const runExample = `  # Count requests by status
  millrace run "SELECT status, count(*) AS n FROM 'logs/*.csv' GROUP BY status"

  # Combine many CSV files into one Parquet file
  millrace run 'SELECT * FROM input' 'logs/*.csv' -o logs.parquet

  # Call a Python function for each record, and allow 10 bad records
  millrace run --python clean.py:parse --max-bad 10 'logs/*.csv'

  # Run a program for each file, for each line, and for each combination
  millrace run --command 'wc -w' 'books/**/*.txt'
  millrace run --each-line -j 50 --command 'curl -s {}' urls.txt
  millrace run --command './simulate {1} {2}' ::: 1 2 3 ::: small large

  # Convert the files whose output is missing
  millrace run --command 'ffmpeg -i {} {out}' 'videos/**/*.avi' \
    -o small --output-name '{dir}/{stem}.mp4' --skip-existing

  # Read only the files added since the last run, and append their error rows
  millrace run --incremental 'logs/**/*.json.gz' -o errors/ \
    --sql 'FROM input WHERE status >= 500'

  # Do the work on two other machines
  millrace run --ssh node1,node2 --command 'wc -w' 'books/**/*.txt'`

func (a *app) runCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: runCommandName + " " + jobArgsUsage, Short: "Run a job on this machine",
		Long: runLongHelp, Example: runExample,
	}
	job := a.addJobFlags(cmd)
	o := addRunFlags(cmd)
	setHelpFlagGroups(cmd, runFlagGroups, formatHelpTopicList())

	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if err := job.parseArgs(args); err != nil {
			return err
		}
		if err := checkUntilFlag(cmd.Flags(), job.Spec); err != nil {
			return err
		}

		o.IdempotencyKey = job.UseKeyAsBookmarkName(o.IdempotencyKey, o.IsKeyTemporary)
		o.IfChanged = job.IfChanged
		if o.dryRun {
			if err := convertToDryRun(job, o); err != nil {
				return err
			}
		}
		return a.runLocalJob(cmd.Context(), job, o)
	}
	return cmd
}

// checkUntilFlag returns an error if --until is combined with --store or --key, and the job is not incremental. The
// user would expect such a run to continue where the last run ended, but it would start over.
func checkUntilFlag(flags *pflag.FlagSet, spec *pb.JobSpec) error {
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
	runner.LocalConfig
	gpuDevices   string
	dryRun       bool
	sshHosts     string
	sshFlag      *pflag.Flag
	exchangePort string
}

func addRunFlags(cmd *cobra.Command) *runOptions {
	o := addMachineFlags(cmd)
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.BoolVar(&o.dryRun, "dry-run", false, "preview the job: print its commands, its webhook requests, or a stream's results for the existing data")
	f.StringVar(&o.StoreURL, "store", "", "keep the job and its bookmark in this `folder` or bucket URL instead of your local state directory")
	f.StringVar(&o.IdempotencyKey, "key", "", "identify the job by this `name`, so that repeating the command continues the job, or does no work if it is complete"+keyFlagHelpSuffix)
	f.BoolVar(&o.IsKeyTemporary, "temporary-key", false, "the key was generated for this run")
	f.Lookup("temporary-key").Hidden = true
	o.JournalRetention = journal.DefaultRetention
	f.AddDuration(&o.JournalRetention, "keep", "", 0, "how long to keep the run's saved state, which millrace list and retry use; 0 keeps nothing")
	return o
}

// addMachineFlags adds the flags that say where a local run executes and which resources it may use, such as --ssh
// and --slots. Both `run` and `retry` have these flags.
func addMachineFlags(cmd *cobra.Command) *runOptions {
	o := addResourceFlags(cmd)
	f := settings.Flags{FlagSet: cmd.Flags()}
	addGPUFlag(f, &o.gpuDevices)
	f.StringVar(&o.sshHosts, "ssh", "", "run the batches on these `hosts`, such as node1,ada@node2; 4/node1 runs four batches at once on node1")
	o.sshFlag = f.Lookup("ssh")
	addExchangePortFlag(f, &o.exchangePort)
	f.StringArrayVar(&o.ExtraUploadPaths, "upload-file", nil, "with --ssh, also send this `file` or folder for the program or function, such as a model (repeatable)")
	return o
}

// addResourceFlags adds --slots and --max-memory, which limit a job that runs in this process.
func addResourceFlags(cmd *cobra.Command) *runOptions {
	o := &runOptions{}
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.AddInt(&o.Slots, "slots", "all cores, or as many as -j needs", 1, "run this many batches at once")
	f.AddByteSize(&o.MemoryBytes, "max-memory", "70% of free memory, at most 768MiB without --memory", 1, "the memory limit for batches")
	return o
}

// setResourceDefaults fills in the defaults that depend on the machine.
func (o *runOptions) setResourceDefaults() error {
	o.Slots = cmp.Or(o.Slots, embedded.AvailableCores())
	if o.MemoryBytes == 0 {
		o.MemoryBytes = embedded.DefaultLocalMemoryLimit()
	}
	return nil
}

// runLocalJob runs a job in this process, and reports its progress and outcome.
func (a *app) runLocalJob(ctx context.Context, job *commandLineJob, o *runOptions) error {
	if err := o.configureForJob(job); err != nil {
		return err
	}
	job.report.runsOverSSH = len(o.SSHHosts) > 0
	job.report.storeURL = location.Redacted(o.StoreURL)
	job.report.overwrite = job.report.overwrite || o.MayReplaceOutputFile(ctx)

	ctx, stop := cancelOnHangup(ctx)
	defer stop()
	r, err := a.openNewJobReporter(ctx, nil, job)
	if err != nil {
		return withRetryAdvice(ctx, err, o)
	}
	defer r.close()
	if !o.IsPreview {
		r.emitNote(job.missingBookmarkWarning())
	}

	handleJobControlSignals(r.bar)
	return a.runAndReport(ctx, r, func() error { return a.executeInProcess(ctx, r, job, o) })
}

// configureForJob validates the options for running the given job, and completes the runner's configuration.
func (o *runOptions) configureForJob(job *commandLineJob) (err error) {
	o.GPUs, err = gpu.ResolveDevices(o.gpuDevices)
	if err != nil {
		return &exitError{exitUsage, err}
	}
	if err := o.configureSSHHosts(job.Spec); err != nil {
		return err
	}
	mayContinueEarlierRun := o.IdempotencyKey != "" || job.Spec.GetIncremental() || o.RunToRetry != nil
	if o.IfChanged != "" && !mayContinueEarlierRun {
		return usageErrorf("--if-changed needs an earlier run to compare with: add --key NAME, or leave it out")
	}

	// The journal saves these values for a retry. They are taken before executeInProcess fills in the defaults, so that
	// a retry repeats only the limits that the user specified.
	o.Resources = &journalpb.Resources{
		Slots:        int32(o.Slots),
		MemoryBytes:  o.MemoryBytes,
		Hosts:        o.sshHosts,
		GpuDevices:   o.gpuDevices,
		ExchangePort: o.exchangePort,
		Files:        o.ExtraUploadPaths,
	}
	o.OutputFile = job.report.outputFile
	o.DefinitionFiles = runner.DefinitionFileVersions(job.DefinitionFiles...)
	return nil
}

// executeInProcess configures this process for a job, and runs the job. The reporter gets the job's events and result.
func (a *app) executeInProcess(ctx context.Context, r *jobReporter, job *commandLineJob, o *runOptions) error {
	o.MemoryBytes = cmp.Or(o.MemoryBytes, job.Spec.GetLimits().GetMaxMemoryBytes())
	// A local run's default limit is capped to keep the process small. If a step requests memory, use a worker's
	// uncapped default instead, so that the step isn't refused although it fits the machine.
	if o.MemoryBytes == 0 && jobspec.MaxStepMemory(job.Spec) > 0 {
		o.MemoryBytes = embedded.DefaultWorkerMemoryLimit()
	}
	o.AllowExtraSlots = o.Slots == 0 // must precede setResourceDefaults, which sets o.Slots
	if err := o.setResourceDefaults(); err != nil {
		return err
	}

	o.UsesLocalTimeZone = job.UsesLocalTimeZone
	o.Functions = a.functions
	o.Version = Version
	o.Logger = a.newLogger(r.bar)
	clients.SetLogger(o.Logger)
	limitProcessMemory(job.Spec, o.MemoryBytes)
	return runner.Run(ctx, job.Spec, o.LocalConfig, r.runnerOptions())
}

// limitProcessMemory configures DuckDB, read-ahead and Go's garbage collector for a process that runs one job.
func limitProcessMemory(spec *pb.JobSpec, memoryBytes int64) {
	duckdb.SetProcessMemoryLimit(memoryBytes)
	source.SetMemoryBudget(memoryBytes)
	if os.Getenv("GOMEMLIMIT") == "" {
		debug.SetMemoryLimit(goMemoryLimit(spec, memoryBytes))
	}
	faststart.DelayFirstGC()
}

// minGoMemoryBytes is the lowest memory limit, in bytes, that is set for the Go runtime. With a lower
// limit, the process would spend most of its time on garbage collection.
const minGoMemoryBytes = 128 << 20

// goMemoryLimit returns the soft memory limit for the Go runtime, given the job's total memory in bytes.
//
// SQL queries need little of Go's heap, because DuckDB allocates its own memory. So Go gets a quarter
// of the total if the job has queries but no Go functions, and half if the job has both. Without
// queries, Go gets the whole total.
func goMemoryLimit(spec *pb.JobSpec, memory int64) int64 {
	var hasQueries, hasGoFunctions bool
	for _, stage := range jobspec.FlattenedStages(spec) {
		hasQueries = hasQueries || stage.GetSql() != ""
		hasGoFunctions = hasGoFunctions || stage.GetFunction() != ""
	}

	limit := memory
	switch {
	case hasQueries && hasGoFunctions:
		limit = memory / 2
	case hasQueries:
		limit = memory / 4
	}
	return max(limit, minGoMemoryBytes)
}
