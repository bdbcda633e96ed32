package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/term"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/client/web"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file reports on a job while it runs. Every command that waits for a job uses a jobReporter in this order:
//
//  1. newJobReporter opens the --events and --dead-letters files, and openOutput opens the destination of the result.
//  2. The runner, configured with runnerOptions, passes each of the job's events to handleEvent. That method updates
//     the progress bar, prints notes (errors, warnings and hints for the user), and saves the final summary.
//  3. finishReport (report_outcome.go) prints the outcome, and returns the error that sets the exit status.
//  4. close releases the files.

// The flags that name a file to write.
const (
	outputFlag      = "output"
	deadLettersFlag = "dead-letters"
	eventsFlag      = "events"
)

// reportOptions are the flags that say how a command reports on a job, and where the job's result
// goes.
type reportOptions struct {
	quiet           bool
	deadLettersPath string
	servesWebPage   bool
	confirmsResults bool // the --confirm of millrace result

	storeURL            string            // the --store of a local run
	originalOutput      *journalpb.Output // the output format of the run that is being retried, or nil
	isResumed           bool              // the run continues an earlier one
	acceptsChangedInput bool              // true for a retry with --if-changed keep

	runsOverSSH      bool // the job runs with --ssh
	explain          bool
	isExplainAnalyze bool   // the query has EXPLAIN ANALYZE
	outputFormat     string // from --output-format; empty to choose automatically
	outputFile       string // the result file from --output; empty if the result goes to standard output or a folder
	overwrite        bool
	csvDialect       output.CSVDialect
	queries          jobflags.Queries // the job's queries, used to add a file name and line number to errors
}

// addOutcomeFlags adds the flags of every command that waits for a job.
func addOutcomeFlags(cmd *cobra.Command, o *reportOptions) {
	f := cmd.Flags()
	f.BoolVarP(&o.quiet, "quiet", "q", false, "hide progress and the summary, but not warnings")
	f.Var(outputPathFlagValue(&o.deadLettersPath), deadLettersFlag, "write bad records and their errors to this `file`, as JSON lines; streams and incremental runs add to it")
}

// addReportFlags adds the flags of addOutcomeFlags, and --events.
func (a *app) addReportFlags(cmd *cobra.Command, o *reportOptions) {
	addOutcomeFlags(cmd, o)
	cmd.Flags().Var(outputPathFlagValue(&a.eventLog.path), eventsFlag, "write progress, program output, bad records and the outcome to this `file` or pipe, as JSON lines")
}

// outputPathFlagValue returns a pflag.Value for a flag that names an output file. The value stores the file's
// name in *path. It refuses a name that looks like a flag, as in `--events --json`.
func outputPathFlagValue(path *string) pflag.Value {
	return settings.FuncValue("string", func(s string) error {
		if strings.HasPrefix(s, "-") && s != jobflags.StdoutPath {
			return errors.New("the flag needs a file name")
		}
		*path = s
		return nil
	})
}

// addOutputFormatFlag adds --output-format to a command. Any extra arguments are additional formats that the flag
// accepts for an output folder.
func addOutputFormatFlag(cmd *cobra.Command, format *string, folderFormats ...string) {
	formats := output.Formats()
	names := strings.Join(formats, ", ")
	formats = append(formats, folderFormats...)
	if len(folderFormats) > 0 {
		names += ", compressed text such as csv.gz and json.zst, delta for a table in a folder, or files to write each record as a file, using its path and content columns"
	}

	cmd.Flags().Var(settings.FuncValue("format", func(s string) error {
		*format = s
		if s == "markdown" || s == "md" {
			return errors.New(noMarkdownAdvice)
		} else if s != "" && !slices.Contains(formats, s) {
			return fmt.Errorf("%q is not one of %s", s, names)
		}
		return nil
	}), "output-format", "the result's format: "+names)
	addFlagCompletions(cmd, "output-format", formats...)
}

// deadLettersOverwriteRule lets --dead-letters overwrite a file that the same flag wrote in an earlier run.
var deadLettersOverwriteRule = overwriteOwnOutputRule("dead letters", func(l *pb.DeadLetter) bool { return l.GetFailure() != nil })

// jobReporter handles the runner's events while a job runs. It shows them on the terminal, and writes the
// --events and --dead-letters files. At the end, it turns the job's outcome into an exit
// status.
type jobReporter struct {
	app     *app
	options *reportOptions
	conn    *connection // the connection to the cluster; nil if the job runs in this process
	spec    *pb.JobSpec // the job that this command submits; nil if an earlier command submitted it

	resultWriter             *output.Writer // receives the job's result; nil if the command doesn't fetch the result
	deadLettersFile          *flagOutputFile
	deadLettersErr           error          // the first error from writing to deadLettersFile
	existingDeadLetterCounts map[uint64]int // the dead letters already in the file, by hash; see prepareDeadLetterAppend
	bar                      *progressBar
	liveOutput               liveOutputState

	webPage       *web.RunSource                   // nil without --web
	attachWebPage func(*api.Client, string) func() // see runner.Options.StartObserver

	readsStdin      bool        // true if the job reads standard input; saved early, because the runner modifies the spec
	lastWaitReason  string      // the latest explanation of why the job is waiting
	printedNotes    []*pb.Note  // the notes that showStreamWarnings and showOKExitHint have printed
	firstJobStatus  *pb.Job     // the job's status in the first progress event
	latestJobStatus *pb.Job     // the job's status in the latest progress event
	summary         *pb.Summary // the job's outcome; nil until the end event arrives

	explainAnalyzeResult *pb.JobDetail              // for EXPLAIN ANALYZE; nil until the job is done
	explainedPlan        *workpb.ExplainJobResponse // nil without --explain
}

// newJobReporter creates a reporter, and opens the --events and --dead-letters files. A wrong
// path therefore fails before the job starts. The caller must close the reporter.
func (a *app) newJobReporter(ctx context.Context, conn *connection, spec *pb.JobSpec, o *reportOptions) (*jobReporter, error) {
	r := &jobReporter{app: a, options: o, conn: conn, spec: spec, readsStdin: runner.ReadsStdin(spec)}
	r.bar = newProgressBar(a.stderr, !o.quiet && !o.explain)
	a.progressBar.Store(r.bar)

	files := commandFiles{spec, map[string]string{
		outputFlag: o.outputFile, deadLettersFlag: o.deadLettersPath, eventsFlag: a.eventLog.path,
	}}
	if err := r.openReportFiles(ctx, files); err != nil {
		r.close()
		return nil, err
	}
	return r, nil
}

// openReportFiles opens the --events and --dead-letters files, and checks that the path of --output is safe to write.
func (r *jobReporter) openReportFiles(ctx context.Context, files commandFiles) (err error) {
	if err := r.app.openEventLog(ctx, files); err != nil {
		return err
	}
	if !r.options.explain {
		r.deadLettersFile, err = r.app.openFlagOutputFile(ctx, files, deadLettersFlag, deadLettersOverwriteRule)
		if err != nil {
			return err
		}
	}
	return r.app.checkOutputPath(ctx, files, outputFlag)
}

// openOutput opens r.resultWriter, the destination of the job's result: the --output file or standard output. For a new
// job, it also records in r.spec which format the job must produce.
func (r *jobReporter) openOutput(ctx context.Context) (err error) {
	o := r.options
	isStdoutTaken := o.deadLettersPath == jobflags.StdoutPath || r.app.eventLog.path == jobflags.StdoutPath
	switch {
	case o.outputFile == os.DevNull:
		r.resultWriter = output.New(io.Discard, nil)
	case o.outputFile != "":
		r.resultWriter, err = output.CreateFile(ctx, o.outputFile, o.overwrite)
		if err != nil {
			return r.withExitStatus(err)
		}
	case jobspec.ResultGoesToClient(r.spec.GetSink()) && isStdoutTaken:
		return usageErrorf("the result goes to standard output, so no other flag can write to -: add -o FILE or -o /dev/null, or use /dev/stderr in place of -")
	default:
		r.resultWriter = newResultWriter(r.app.stdout, r.conn, r.bar)
	}

	if o.originalOutput != nil { // a retry must continue in the same format
		r.resultWriter.RestoreSettings(o.originalOutput)
		return nil
	}
	r.resultWriter.Format = o.outputFormat
	r.resultWriter.CSV = o.csvDialect
	if r.spec == nil {
		return nil
	}
	return r.withExitStatus(r.resultWriter.NegotiateFormat(r.spec, r.app.functions))
}

// newResultWriter returns a writer that prints a job's data to the given file. On a terminal, the writer
// replaces control characters if the job belongs to another user. The parameters conn and bar may be nil.
func newResultWriter(to *os.File, conn *connection, bar *progressBar) *output.Writer {
	if !term.IsTerminal(int(to.Fd())) {
		return output.New(bar.hideWhileWriting(to), nil)
	}
	terminal := &output.Terminal{Width: terminalWidth(to)}
	if conn != nil {
		terminal.IsUntrustedJob = conn.isOtherUsersJob
	}
	return output.New(bar.hideWhileWriting(to), terminal)
}

func (r *jobReporter) close() {
	r.deadLettersFile.Close()
	if r.resultWriter != nil {
		r.resultWriter.Close()
	}
}

// runnerOptions returns options that direct the runner's events and the job's result to this reporter.
func (r *jobReporter) runnerOptions() runner.Options {
	hasEvents := r.app.eventLog.path != ""
	return runner.Options{
		Emit:              r.handleEvent,
		Output:            r.resultWriter,
		Stdin:             r.app.stdin,
		PlanOnly:          r.options.explain,
		OnJobDetail:       r.explainAnalyzeCallback(),
		StartObserver:     r.attachWebPage,
		OnPlan:            func(plan *workpb.ExplainJobResponse) { r.explainedPlan = plan },
		WantWaiting:       hasEvents || r.shouldExplainWaiting(),
		WantProgramOutput: hasEvents || r.webPage != nil || r.showsProgramOutput(),
		WantDeadLetters:   hasEvents || r.deadLettersFile != nil,
	}
}

// shouldExplainWaiting reports whether to tell the user why the job is waiting. The --quiet flag
// normally hides the reason. A job with --follow always shows the reason, because such a job can wait
// forever.
func (r *jobReporter) shouldExplainWaiting() bool {
	return !r.options.quiet || r.spec.GetFollow() != nil
}

// emitNote prints a note, and records it in the --events file. It ignores a note without text.
func (r *jobReporter) emitNote(n *pb.Note) {
	if n.GetText() != "" {
		r.handleEvent(newNoteEvent(n))
	}
}

func newNoteEvent(n *pb.Note) *pb.Event {
	return &pb.Event{Time: timestamppb.Now(), Kind: &pb.Event_Note{Note: n}}
}

// handleEvent writes an event to the --events file. Depending on the event's kind, it also updates the
// progress bar, prints a note, writes a dead letter or saves the job's summary.
func (r *jobReporter) handleEvent(event *pb.Event) {
	r.app.eventLog.write(event)
	switch e := event.GetKind().(type) {
	case *pb.Event_Progress:
		r.firstJobStatus = cmp.Or(r.firstJobStatus, e.Progress)
		r.latestJobStatus = e.Progress
		r.bar.setJob(e.Progress)
		r.showStreamWarnings(e.Progress)
		r.warnIfWaitingForChild(e.Progress.GetStats())
		r.showOKExitHint(e.Progress)
		r.showRetryAndSlowBatches(e.Progress.GetStats())
	case *pb.Event_ProgramOutput:
		r.showProgramOutput(e.ProgramOutput)
		if r.webPage != nil {
			r.webPage.AddProgramOutput(e.ProgramOutput)
		}
	case *pb.Event_Activity:
		r.bar.setActivity(e.Activity)
	case *pb.Event_Waiting:
		r.showWaitReason(view.FormatWaitReasons(e.Waiting))
	case *pb.Event_Note:
		if !r.isHiddenByQuiet(e.Note) {
			fmt.Fprintf(r.bar, "millrace: %s\n", view.SanitizeNote(e.Note.GetText()))
		}
	case *pb.Event_DeadLetter:
		if r.deadLettersFile != nil && r.deadLettersErr == nil {
			r.deadLettersErr = r.writeDeadLetter(e.DeadLetter)
		}
	case *pb.Event_End:
		for _, warning := range note.FilterBySeverity(e.End.GetJob().GetNotes(), note.Warning) {
			r.app.eventLog.write(newNoteEvent(warning))
		}
		r.flushProgramOutput()
		r.summary = e.End
		r.bar.hide()
	}
}

// showStreamWarnings prints a stream's warnings as soon as the stream is planned. Other jobs show their warnings in the
// summary at the end, but a stream may never end.
func (r *jobReporter) showStreamWarnings(job *pb.Job) {
	if r.spec.GetFollow() != nil && !r.options.explain {
		r.printNewWarnings(job)
	}
}

// printNewWarnings prints the job's warnings that the user has not seen yet.
func (r *jobReporter) printNewWarnings(job *pb.Job) {
	if r.app.wantsJSON {
		return
	}

	unseen := slices.DeleteFunc(note.FilterBySeverity(job.GetNotes(), note.Warning), func(n *pb.Note) bool {
		return r.isHiddenByQuiet(n) || note.Contains(r.printedNotes, n)
	})
	r.printedNotes = append(r.printedNotes, unseen...)
	for _, n := range note.MergeSimilar(unseen) {
		fmt.Fprintln(r.bar, view.FormatWarning(n))
	}
}

// warningsHiddenByQuiet are about speed or memory, or recur in the runs of a healthy job. If --quiet printed them, cron
// would send an email after every run.
var warningsHiddenByQuiet = []*note.Kind{
	note.Restarted, note.UnboundedDistinct, note.LargeBroadcast, note.SharedConcurrency, note.UnplannedAsync, note.LimitWaits,
	note.ReusedProcess,
	note.SkippedExisting, note.SkippedCompanions, note.SkippedChanged, note.RenamedFiles,
}

// isHiddenByQuiet reports whether --quiet is set and hides a note. The flag never hides a sign that the result may be
// wrong.
func (r *jobReporter) isHiddenByQuiet(n *pb.Note) bool {
	switch n.GetSeverity() {
	case note.Notice:
		return false
	case note.Warning:
		return r.options.quiet && slices.ContainsFunc(warningsHiddenByQuiet, func(k *note.Kind) bool { return k.Is(n) })
	}
	return r.options.quiet
}

// showWaitReason tells the user why the job is waiting. The reason appears in the progress bar. Without a
// bar, each new reason is printed on its own line. The --quiet flag hides these lines, unless the job
// has --follow.
func (r *jobReporter) showWaitReason(reason string) {
	r.bar.setWaitReason(reason)
	hasBar := r.bar.enabled && !isInTerminalBackground(r.bar.out)
	isNew := reason != "" && view.StripDurations(reason) != view.StripDurations(r.lastWaitReason)
	r.lastWaitReason = reason
	if isNew && r.shouldExplainWaiting() && !hasBar {
		fmt.Fprintf(r.app.stderr, "millrace: job %s waits: %s\n", r.firstJobStatus.GetId(), reason)
	}
}
