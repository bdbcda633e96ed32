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

// This file implements `millrace submit`, which sends a job to a cluster. `millrace update` takes the same steps:
//
//  1. submitJob builds the job from the command line, and refuses what can't work unless the command waits.
//  2. sendJob opens a jobReporter and calls runner.Submit, which uploads files and submits the job. The runner also
//     saves a submission record: a journal on this machine through which later commands find the job's server, key and
//     output.
//  3. With --wait, the reporter shows the job's progress, result and outcome, as it does for `millrace run`.
//     Otherwise the command prints the job's ID and exits.

const submitCommandName = "submit"

const submitLongHelp = `Submit a job to a cluster and print its ID. It takes the input and the flags of
millrace run, except those that describe machines: --ssh, --slots, --store,
--gpu-devices and --exchange-port.

With --wait or --web, the command shows progress and prints the result as it is
produced. Ctrl-C stops waiting, but the job keeps running. Without these flags,
fetch the result with millrace result. By default, the result expires an hour
after the job ends, or after up to seven days if it is unread: see --keep.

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
lines on standard input is sent even without --upload.

With --follow and -, the command sends standard input to a stream as it arrives,
and prints the results without --wait. The end of the input ends the job. Ctrl-C
cancels the job, unless it has a --key, with which you can reattach to it later.`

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

  # Send a growing log to a stream, and print the results as they come
  tail -f app.log | millrace submit --follow 'FROM input WHERE status >= 500' -

  # Use another coordinator
  millrace submit --server coordinator.example:7400 job.yaml

  # Show the plan without running the job
  millrace submit --explain --sql 'SELECT median(x) FROM input' '/data/*.csv'`

// `submit --help` shows the same sections of flags as `run --help`. It puts submitFlagGroups before them, and
// clusterSharingFlagGroups after them.
var (
	submitFlagGroups = []flagGroup{
		{"Submit the job", []string{"wait", "upload", "upload-file", "upload-table", "keep", "cancel-on-interrupt"}},
	}
	clusterSharingFlagGroups = []flagGroup{
		{"Share the cluster", []string{"label", "python-env", "max-memory", "priority", "weight", "finish-by", "keep-warm", "user"}},
	}
)

func (a *app) submitCommand() *cobra.Command {
	cmd := &cobra.Command{
		Use: submitCommandName + " " + jobArgsUsage, Short: "Submit a job to a cluster",
		Long: submitLongHelp, Example: submitExample,
	}
	job, o := a.addClusterJobFlags(cmd)
	cmd.RunE = func(cmd *cobra.Command, args []string) error { return a.submitJob(cmd.Context(), job, args, o) }
	return cmd
}

// addClusterJobFlags adds all flags of `submit` and `update`.
func (a *app) addClusterJobFlags(cmd *cobra.Command) (*commandLineJob, *submitOptions) {
	job := a.addJobFlags(cmd)
	job.flags.AddClusterSharingFlags()
	connectGroups := []flagGroup{{"Connect to the cluster", clientFlagNames}}
	setHelpFlagGroups(cmd, slices.Concat(submitFlagGroups, runFlagGroups, clusterSharingFlagGroups, connectGroups), formatHelpTopicList())
	return job, addSubmitFlags(cmd)
}

// submitOptions are the flags that say how to submit a job, such as --wait and --server.
type submitOptions struct {
	runner.Submission
	client         *clientOptions
	user           string
	isKeyTemporary bool // the caller generated --key, which need not outlive the job
	dryRun         bool
	isUpdate       bool // the command is `millrace update`
	hasKeepFlag    bool // --keep is set
	maxMemoryBytes int64
	serverFlag     *pflag.Flag
}

func addSubmitFlags(cmd *cobra.Command) *submitOptions {
	o := &submitOptions{client: addClientFlags(cmd)}
	o.serverFlag = cmd.Flag("server")
	f := settings.Flags{FlagSet: cmd.Flags()}

	f.BoolVar(&o.Wait, "wait", false, "wait for the job and print its result")
	f.BoolVar(&o.CancelOnInterrupt, "cancel-on-interrupt", false, "with --wait, cancel the job on Ctrl-C or SIGTERM")
	f.BoolVar(&o.UploadAll, "upload", false, "upload the input, the tables and the program's files, if the workers can't see them")
	f.StringArrayVar(&o.ExtraUploadPaths, "upload-file", nil, "also upload this `file` or folder for the program or function, such as a model; implies --upload (repeatable)")
	f.StringArrayVar(&o.UploadTables, "upload-table", nil, "upload only the --table with this `name`; the workers read all other files directly (repeatable)")

	f.StringVar(&o.IdempotencyKey, "key", "", "make the command safe to repeat: submitting with the same `name` continues the job if it is incomplete, and does nothing if it has succeeded"+keyFlagHelpSuffix+"; a stream that reads - has no bookmark, and the command reattaches to it")
	f.BoolVar(&o.isKeyTemporary, "temporary-key", false, "the key was generated, and need not outlive its job")
	f.Lookup("temporary-key").Hidden = true
	f.BoolVar(&o.dryRun, "dry-run", false, "preview the job on this machine without submitting it, like millrace run --dry-run")

	// This --max-memory limits a job, whereas the variable MILLRACE_MAX_MEMORY limits a process. So the flag is
	// not registered as a setting, and takes no value from the environment.
	f.Var(settings.FuncValue("size", func(s string) (err error) {
		o.maxMemoryBytes, err = jobspec.ParseBytes(s)
		return err
	}), "max-memory", "the job's memory limit on each worker (default: the worker's limit)")
	f.AddString(&o.user, "user", "name", "your user name", "the job's owner, on a cluster without TLS")

	f.VarP(settings.FuncValue("time", func(s string) error {
		keep, err := settings.DurationParser(0)(s)
		o.SubmitOptions = append(o.SubmitOptions, api.KeepFor(keep))
		o.hasKeepFlag = true
		return err
	}), "keep", "", "how long to keep the job and its result after it ends; with 0, the result is streamed and can be read only once (default: the coordinator's --keep-for, usually 1h; 7d if it can be retried or has unread results)")
	settings.MarkAsSetting(cmd.Flags().Lookup("keep"), "the coordinator's --keep-for, usually 1h")
	f.VarP(settings.FuncValue("time", func(s string) error {
		target, err := jobspec.ParseUntil(s, time.Now())
		o.SubmitOptions = append(o.SubmitOptions, api.FinishBy(target))
		return err
	}), "finish-by", "", "request only as many workers as the job needs to finish by this time: 07:00 local time, 2h, or 2030-12-31T07:00")
	return o
}

// submitJob builds a job from the command line, sends it to a cluster, and prints the job's ID. With
// --wait, it waits for the job and prints the result instead.
func (a *app) submitJob(ctx context.Context, job *commandLineJob, args []string, o *submitOptions) error {
	if err := job.parseArgs(args); err != nil {
		return err
	}
	if o.maxMemoryBytes != 0 {
		job.Spec.Limits = cmp.Or(job.Spec.Limits, &pb.Limits{})
		job.Spec.Limits.MaxMemoryBytes = o.maxMemoryBytes
	}
	if job.IfChanged != "" {
		return usageErrorf("on a cluster, --if-changed is keep, replace, add or skip, and needs --incremental or --follow: leave it out")
	}
	if o.dryRun {
		return a.dryRunLocally(ctx, job)
	}

	// EXPLAIN ANALYZE and --web report on the job's run, so they imply --wait. So does a stream to which this command
	// sends its standard input.
	followsStdin := runner.FollowsStdin(job.Spec)
	o.Wait = o.Wait || job.report.isExplainAnalyze || job.report.servesWebPage || followsStdin
	if err := o.checkWaitRequirements(job); err != nil {
		return err
	}

	if followsStdin { // otherwise a closed terminal would leave the job waiting for input
		var stop func()
		ctx, stop = cancelOnHangup(ctx)
		defer stop()
	}
	keyNamesJob := followsStdin && !o.isKeyTemporary // a pipe has no bookmark
	if !keyNamesJob {
		o.IdempotencyKey = job.UseKeyAsBookmarkName(o.IdempotencyKey, o.isKeyTemporary)
	}
	o.SubmitOptions = append(o.SubmitOptions, api.As(cmp.Or(o.user, osUserName())))
	if o.isKeyTemporary {
		keyAsRequestID := func(r *pb.SubmitJobRequest) { r.RequestId, r.Key = r.Key, "" }
		o.SubmitOptions = append(o.SubmitOptions, keyAsRequestID)
	}
	if job.UsesLocalTimeZone {
		o.SubmitOptions = append(o.SubmitOptions, jobspec.WithClientOptions(&workpb.ClientOptions{UsesLocalTimeZone: true}))
	}

	return a.withConnection(ctx, o.client, func(conn *connection) error { return a.sendJob(ctx, conn, job, o) })
}

// checkWaitRequirements returns an error if the job needs this process after the submission, but --wait is not set.
func (o *submitOptions) checkWaitRequirements(job *commandLineJob) error {
	switch {
	case o.Wait:
		return nil
	case job.report.deadLettersPath != "":
		return usageErrorf("--dead-letters needs --wait; or read the bad records later with millrace dead")
	case job.report.explain: // the job won't run, so it has no result to deliver
		return nil
	case job.OutputFile != "":
		return usageErrorf("this command writes %s itself, so it needs --wait; or submit without --output, and later run: millrace result ID -o %[1]s",
			job.OutputFile)
	case job.Spec.GetIncremental() && runner.ReturnsFiniteResult(job.Spec):
		return usageErrorf("an incremental job saves its progress only after this command has printed its result: add --wait, or write to a folder with -o")
	}
	return nil
}

// sendJob submits a validated job over conn. It reports the job's outcome if the command waits, and otherwise prints
// the job's ID.
func (a *app) sendJob(ctx context.Context, conn *connection, job *commandLineJob, o *submitOptions) error {
	// Look at the format first, because opening the reporter records a default format in the spec.
	userChoseFormat := job.OutputFile != "" || job.report.outputFormat != "" ||
		job.Spec.GetSink().GetFormat() != pb.Format_FORMAT_UNSPECIFIED

	o.applyPreviousSubmission(ctx, &job.report)
	r, err := a.openNewJobReporter(ctx, conn, job)
	if err != nil {
		return err
	}
	defer r.close()
	if !o.isUpdate { // an update keeps the bookmark of the job that it replaces
		r.emitNote(job.missingBookmarkWarning())
	}

	// Store the result as Arrow, which `millrace result` can later convert to any format. A stream's commits are
	// too small for that, because each would need its own schema.
	if !userChoseFormat && r.resultWriter.Format != "" && job.Spec.GetFollow() == nil {
		output.SetJobFormat(job.Spec, pb.Format_FORMAT_ARROW)
	}

	o.Record = o.newSubmissionRecord(conn.server, job, r.resultWriter)
	submit := func() error { return runner.Submit(ctx, conn.Client, job.Spec, o.Submission, r.runnerOptions()) }
	if err := a.runAndReport(ctx, r, submit); err != nil {
		return err
	}
	if o.Wait || job.report.explain {
		return nil // the reporter has printed the outcome or the plan
	}

	err = a.printSubmittedJob(r.summary.GetJob())
	switch id := r.summary.GetJob().GetId(); {
	case a.wantsJSON || r.options.quiet || !jobspec.ResultGoesToClient(job.Spec.GetSink()):
	case job.Spec.GetFollow() != nil:
		fmt.Fprintf(a.stderr, "millrace: read the results with millrace result %s; "+
			"add --confirm to delete what you have read, because the stream waits while too many are unconfirmed\n", id)
	case !o.hasKeepFlag:
		fmt.Fprintf(a.stderr, "millrace: fetch the result with millrace result %s; "+
			"by default it expires an hour after the job ends, or after up to 7 days if it is unread (submit --keep 7d guarantees a week)\n", id)
	}
	return err
}

// newSubmissionRecord returns what this machine saves about a submitted job. If this command writes the job's result,
// the submission record includes the destination and its format, so that `millrace retry` can complete the same output.
func (o *submitOptions) newSubmissionRecord(server string, job *commandLineJob, result *output.Writer) *journalpb.Header {
	submission := &journalpb.Header{
		Server:      server,
		NamedServer: o.serverFlag.Changed,
		Definitions: runner.DefinitionFileVersions(job.DefinitionFiles...),
	}
	if o.Wait && runner.ReturnsFiniteResult(job.Spec) {
		submission.Output = result.Settings()
		submission.Output.File = job.report.outputFile
		submission.Output.Replaces = runner.FileStatVersion(job.report.outputFile)
	}
	return submission
}

// applyPreviousSubmission makes a command with --key safe to repeat although its output file already exists. If a
// submission record shows that an earlier submission with the same key wrote that file, the file may be overwritten. If
// that job was also complete, its result counts as delivered.
func (o *submitOptions) applyPreviousSubmission(ctx context.Context, report *reportOptions) {
	if o.IdempotencyKey == "" || runner.FileStatVersion(report.outputFile) == "" {
		return
	}
	journals, err := journal.OpenExisting(ctx, "")
	if err != nil {
		return
	}
	defer journals.Close()

	version := runner.FileStatVersion(report.outputFile)
	for found, err := range journals.All(ctx) {
		if err != nil || isLocalRun(found) || found.GetKey() != o.IdempotencyKey {
			continue
		}
		if isSameOutput := runner.FileStatVersion(outputFilePath(found)) == version; !isSameOutput {
			continue
		}
		report.overwrite = report.overwrite || found.GetOutput().GetReplaces() == version
		if found.GetComplete() {
			o.DeliveredJobID = found.GetJob().GetId()
		}
		return
	}
}

// printSubmittedJob prints a new job's ID. With --json, it prints the whole job instead.
func (a *app) printSubmittedJob(job *pb.Job) error {
	if a.wantsJSON {
		return a.printJSONLine(job)
	}
	for _, note := range job.GetNotes() {
		fmt.Fprintf(a.stderr, "millrace: job %s: %s\n", job.GetId(), view.SanitizeNote(note.GetText()))
	}
	return a.printf("%s\n", job.GetId())
}

// maxUserNameBytes limits the length of a user's name.
const maxUserNameBytes = 63

// osUserName returns the operating system's name for the current user. It returns "" if the name is
// unknown or longer than maxUserNameBytes.
func osUserName() string {
	login, err := user.Current()
	if err != nil || len(login.Username) > maxUserNameBytes {
		return ""
	}
	return login.Username
}
