package cli

import (
	"cmp"
	"context"
	"fmt"
	"os/user"
	"slices"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/journal"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/jobspec"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const submitName = "submit"

const submitLong = `Submit a job to a cluster and print its ID. It takes the input and the flags of
millrace run, except those that describe machines: --ssh, --slots, --store,
--gpu-devices and --exchange-port.

With --wait or --web, the command shows progress and prints the result. Ctrl-C
stops waiting, but the job keeps running. Without these flags, fetch the result
with millrace result. By default, the result expires an hour after the job ends:
see --keep.

Workers read the input and write output folders, so these paths must be inside
the workers' --data-root folders. Relative paths are resolved against your
working directory. A single output file (-o out.parquet) is written on this
machine, and needs --wait.

Programs and --shell need workers with --allow-command, and Python functions
need workers with --python-env: see millrace worker --help.

Use --upload if the workers can't see your files. It copies the input and the
tables to the coordinator's store. It also copies any files that the command
names by a relative path, and the local modules that a Python file imports.
--upload-file adds other files, such as a model. Up to 1 MiB of text or JSON
lines on standard input is sent even without --upload.`

const submitExample = `  # Count requests by status, and wait for the result
  millrace submit --wait '/data/logs/*.csv' --sql \
    'SELECT status, count(*) AS n FROM input GROUP BY status ORDER BY n DESC'

  # Submit a job file, and fetch the result later by the job's name or ID
  millrace submit --name report --keep 1d job.yaml
  millrace result report -o result.csv

  # Upload a script and files that the workers don't have
  millrace submit --wait --upload --command ./clean.sh data/*.csv

  # Make the command safe to repeat: it then runs only what is missing
  millrace submit --key nightly-2026-01-31 job.yaml

  # Read only the files added since the last run, and append their error rows
  millrace submit --incremental /data/logs -o /data/errors/ \
    --sql 'FROM input WHERE status >= 500'

  # Use another coordinator
  millrace submit --server coordinator.example:7400 job.yaml

  # Show the plan without running the job
  millrace submit --explain --sql 'SELECT median(x) FROM input' '/data/*.csv'`

// `submit --help` shows the same sections of flags as `run --help`. It puts submitGroups before them, and
// sharingGroups after them.
var (
	submitGroups  = []flagGroup{{"Submit the job", []string{"wait", "upload", "upload-file", "upload-table", "keep", "cancel-on-interrupt"}}}
	sharingGroups = []flagGroup{{"Share the cluster", []string{"label", "python-env", "max-memory", "priority", "weight", "finish-by", "keep-warm", "user"}}}
)

func (a *app) submitCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: submitName + " " + jobArgs, Short: "Submit a job to a cluster",
		Long: submitLong, Example: submitExample,
	}
	job, o := a.addClusterJobFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error { return a.submit(cmd.Context(), job, args, o) }
	return cmd
}

// addClusterJobFlags adds all flags of `submit` and `update`.
func (a *app) addClusterJobFlags(cmd *cobra.Command) (*newJob, *submitOptions) {
	job := a.addJobFlags(cmd)
	job.flags.AddSharing()
	groupFlags(cmd, slices.Concat(submitGroups, runGroups, sharingGroups, []flagGroup{{"Connect to the cluster", clientFlags}}), topicList())
	return job, addSubmitFlags(cmd)
}

// submitOptions are the flags that say how to submit a job, such as --wait and --server.
type submitOptions struct {
	runner.Submission
	client       *clientOptions
	user         string
	temporaryKey bool
	dryRun       bool
	isUpdate     bool
	hasKeep      bool // --keep is set
	memoryBytes  int64
	server       *pflag.Flag
}

func addSubmitFlags(cmd *cobra.Command) *submitOptions {
	o := &submitOptions{client: addClientFlags(cmd)}
	o.server = cmd.Flag("server")
	f := settings.Flags{FlagSet: cmd.Flags()}
	f.BoolVar(&o.Wait, "wait", false, "wait for the job and print its result")
	f.BoolVar(&o.CancelOnInterrupt, "cancel-on-interrupt", false, "with --wait, cancel the job on Ctrl-C or SIGTERM")
	f.BoolVar(&o.Upload, "upload", false, "upload the input, the tables and the program's files, if the workers can't see them")
	f.StringArrayVar(&o.Files, "upload-file", nil, "also upload this `file` or folder for the program or function, such as a model; implies --upload (repeatable)")
	f.StringArrayVar(&o.Tables, "upload-table", nil, "upload only the --table with this `name`; the workers read all other files directly (repeatable)")
	f.StringVar(&o.Key, "key", "", "make the command safe to repeat: submitting with the same `name` continues the job if it is incomplete, and does nothing if it has succeeded"+keyOfBookmark)
	f.BoolVar(&o.temporaryKey, "temporary-key", false, "the key was generated, and need not outlive its job")
	f.Lookup("temporary-key").Hidden = true
	f.BoolVar(&o.dryRun, "dry-run", false, "preview the job on this machine without submitting it, like millrace run --dry-run")
	// This --max-memory limits a job, whereas the variable MILLRACE_MAX_MEMORY limits a process. So the flag is
	// not registered as a setting, and takes no value from the environment.
	f.Var(settings.Func("size", func(s string) (err error) {
		o.memoryBytes, err = jobspec.ParseBytes(s)
		return err
	}), "max-memory", "the job's memory limit on each worker (default: the worker's limit)")
	f.Text(&o.user, "user", "name", "your user name", "the job's owner, on a cluster without TLS")
	f.VarP(settings.Func("time", func(s string) error {
		keep, err := settings.Time(0)(s)
		o.Request = append(o.Request, api.KeepFor(keep))
		o.hasKeep = true
		return err
	}), "keep", "", "how long to keep the job and its result after it ends; with 0, the result is streamed and can be read only once (default: the coordinator's --keep-for, usually 1h; 7d if it can be retried)")
	settings.Mark(cmd.Flags().Lookup("keep"), "the coordinator's --keep-for, usually 1h")
	f.VarP(settings.Func("time", func(s string) error {
		target, err := jobspec.ParseUntil(s, time.Now())
		o.Request = append(o.Request, api.FinishBy(target))
		return err
	}), "finish-by", "", "request only as many workers as the job needs to finish by this time: 07:00 local time, 2h, or 2030-12-31T07:00")
	return o
}

// submit builds a job from the command line, sends it to a cluster, and prints the job's ID. With
// --wait, it waits for the job and prints the result instead.
func (a *app) submit(ctx context.Context, job *newJob, args []string, o *submitOptions) error {
	if err := job.parse(args); err != nil {
		return err
	}
	if o.memoryBytes != 0 {
		job.Spec.Limits = cmp.Or(job.Spec.Limits, &pb.Limits{})
		job.Spec.Limits.MaxMemoryBytes = o.memoryBytes
	}
	if job.IfChanged != "" {
		return usage("on a cluster, --if-changed is keep, replace, add or skip, and needs --incremental or --follow: leave it out")
	}
	if o.dryRun {
		return a.dryRunHere(ctx, job)
	}
	reportsOnRun := job.report.analyze || job.report.web
	o.Wait = o.Wait || reportsOnRun
	if job.report.deadLetters != "" && !o.Wait {
		return usage("--dead-letters needs --wait; or read the bad records later with millrace dead")
	}
	waits := o.Wait || job.report.explain
	if job.OutputFile != "" && !waits {
		return usage("this command writes %s itself, so it needs --wait; or submit without --output, and later run: millrace result ID -o %[1]s", job.OutputFile)
	}
	if job.Spec.GetIncremental() && !runner.WorkersWriteResult(job.Spec) && !waits {
		return usage("new input counts as done once this command has printed its result: add --wait, or write to a folder with -o")
	}
	o.Key = job.TakeKey(o.Key, o.temporaryKey)
	o.Request = append(o.Request, api.As(cmp.Or(o.user, loginName())))
	if o.temporaryKey {
		o.Request = append(o.Request, func(r *pb.SubmitJobRequest) { r.RequestId, r.Key = r.Key, "" })
	}
	if job.LocalTimeZone {
		o.Request = append(o.Request, jobspec.WithClientOptions(&workpb.ClientOptions{UsesLocalTimeZone: true}))
	}
	formatIsOpen := job.OutputFile == "" && job.report.format == "" && job.Spec.GetSink().GetFormat() == pb.Format_FORMAT_UNSPECIFIED
	return a.withConnection(ctx, o.client, func(conn *connection) error {
		o.applyEarlierReceipt(ctx, &job.report)
		r, err := a.reporterFor(ctx, conn, job)
		if err != nil {
			return err
		}
		defer r.close()
		if !o.isUpdate { // an update keeps the bookmark of the job that it replaces
			r.note(job.bookmarkWarning())
		}
		if formatIsOpen && r.out.Format != "" && job.Spec.GetFollow() == nil {
			// Store the result as Arrow, which `millrace result` can later convert to any format. A stream stores
			// no result.
			output.SetJobFormat(job.Spec, pb.Format_FORMAT_ARROW)
		}
		o.Receipt = &journalpb.Header{Server: conn.server, NamedServer: o.server.Changed, Definitions: runner.DefinitionsIn(job.Files...)}
		if o.Wait && !runner.WorkersWriteResult(job.Spec) {
			o.Receipt.Output = r.out.Describe()
			o.Receipt.Output.File, o.Receipt.Output.Replaces = job.report.file, runner.FileVersion(job.report.file)
		}
		err = a.runReported(ctx, r, func() error { return runner.Submit(ctx, conn.Client, job.Spec, o.Submission, r.runnerOptions()) })
		if err != nil || waits {
			return err
		}
		if storesResult := !runner.WorkersWriteResult(job.Spec) && job.Spec.GetFollow() == nil; storesResult && !o.hasKeep {
			defer a.noteExpiry(r)
		}
		return a.printSubmitted(r.summary.GetJob())
	})
}

// applyEarlierReceipt handles a submit with a --key that was used before. It looks for this machine's journal of
// the earlier job. If that job wrote the existing output file, it changes the options so that the submit doesn't
// refuse the file.
func (o *submitOptions) applyEarlierReceipt(ctx context.Context, report *reportOptions) {
	if o.Key == "" || runner.FileVersion(report.file) == "" {
		return
	}
	journals, err := journal.Existing(ctx, "")
	if err != nil {
		return
	}
	defer journals.Close()
	version := runner.FileVersion(report.file)
	for found, err := range journals.All(ctx) {
		if err != nil || isRun(found) || found.GetKey() != o.Key || runner.FileVersion(outputFileOf(found)) != version {
			continue
		}
		report.overwrite = report.overwrite || found.GetOutput().GetReplaces() == version
		if found.GetComplete() {
			o.Delivered = found.GetJob().GetId()
		}
		return
	}
}

// printSubmitted prints a new job's ID. With --json, it prints the whole job instead.
func (a *app) printSubmitted(job *pb.Job) error {
	if a.json {
		return a.printJSONLine(job)
	}
	for _, note := range job.GetNotes() {
		fmt.Fprintf(a.stderr, "millrace: job %s: %s\n", job.GetId(), view.PlainNote(note.GetText()))
	}
	return a.print("%s\n", job.GetId())
}

// noteExpiry tells the user how to fetch the result of a job that was just submitted, and that it expires.
func (a *app) noteExpiry(r *reporter) {
	if !a.json && !r.options.quiet {
		fmt.Fprintf(a.stderr, "millrace: fetch the result with millrace result %s; by default it expires an hour after the job ends (submit --keep 7d keeps it longer)\n", r.summary.GetJob().GetId())
	}
}

// maxUserBytes limits the length of a user's name.
const maxUserBytes = 63

// loginName returns the operating system's name for the current user. It returns "" if the name is
// unknown or longer than maxUserBytes.
func loginName() string {
	login, err := user.Current()
	if err != nil || len(login.Username) > maxUserBytes {
		return ""
	}
	return login.Username
}
