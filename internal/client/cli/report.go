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
	"syscall"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"golang.org/x/term"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/cli/settings"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/runner/output"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/client/web"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	journalpb "github.com/millrace/millrace/internal/gen/journalv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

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

	storeURL            string            // the --store of a local run
	originalOutput      *journalpb.Output // the output format of the run that is being retried, or nil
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
	deadLettersErr           error          // the first error from writing to deadLetters
	existingDeadLetterCounts map[uint64]int // the letters that are already in the file; see prepareDeadLetterAppend
	bar                      *progressBar
	liveOutput               liveOutputState

	webPage       *web.RunSource                   // nil without --web
	attachWebPage func(*api.Client, string) func() // see runner.Options.Observe

	readsStdin      bool        // true if the job reads standard input; saved early, because the runner modifies the spec
	lastWaitReason  string      // the latest explanation of why the job is waiting
	printedNotes    []*pb.Note  // the notes that showStreamWarnings and showExitStatusHint have printed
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
	err := a.openEventLog(ctx, files)
	if err == nil && !o.explain {
		r.deadLettersFile, err = a.openFlagOutputFile(ctx, files, deadLettersFlag, deadLettersOverwriteRule)
	}
	if err == nil {
		err = a.checkOutputPath(ctx, files, outputFlag)
	}
	if err != nil {
		r.close()
		return nil, err
	}
	return r, nil
}

// openOutput opens r.out, the destination of the job's result: the --output file or standard output.
// For a new job, it also records in r.spec which format the job must produce.
func (r *jobReporter) openOutput(ctx context.Context) (err error) {
	switch o := r.options; {
	case o.outputFile == os.DevNull:
		r.resultWriter = output.New(io.Discard, nil)
	case o.outputFile != "":
		r.resultWriter, err = output.CreateFile(ctx, o.outputFile, o.overwrite)
		if err != nil {
			return r.withExitStatus(err)
		}
	case jobspec.ResultGoesToClient(r.spec.GetSink()) && slices.Contains([]string{o.deadLettersPath, r.app.eventLog.path}, jobflags.StdoutPath):
		return usageErrorf("the result goes to standard output, so no other flag can write to -: add -o FILE or -o /dev/null, or use /dev/stderr in place of -")
	default:
		r.resultWriter = newResultWriter(r.app.stdout, r.conn, r.bar)
	}
	if earlier := r.options.originalOutput; earlier != nil {
		r.resultWriter.RestoreSettings(earlier)
		return nil
	}
	r.resultWriter.Format = r.options.outputFormat
	r.resultWriter.CSV = r.options.csvDialect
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
		Emit: r.handleEvent, Output: r.resultWriter, Stdin: r.app.stdin, PlanOnly: r.options.explain, OnJobDetail: r.explainAnalyzeCallback(), StartObserver: r.attachWebPage,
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
		r.showExitStatusHint(e.Progress)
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

// warningsHiddenByQuiet are about speed or memory, or recur in the runs of a healthy job. Under cron, each would cause a mail.
var warningsHiddenByQuiet = []*note.Kind{
	note.Restarted, note.UnboundedDistinct, note.LargeBroadcast, note.SharedConcurrency, note.UnplannedAsync, note.LimitWaits,
	note.ReusedProcess,
	note.SkippedExisting, note.SkippedCompanions, note.SkippedChanged, note.RenamedFiles,
}

// isHiddenByQuiet reports whether --quiet is set and hides a note. The flag never hides a sign that the result may be wrong.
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

// finishReport completes a command by finishing the --dead-letters file. If the job has ended, it
// also calls the function print to show the outcome. The parameter err is the error from running the
// job. The returned error sets the command's exit status.
func (r *jobReporter) finishReport(err error, print func() error) error {
	if r.app.isStdoutError(err) && isClosedPipe(err) { // the next program in the pipeline, such as head, has read enough
		return r.finalizeDeadLettersFile()
	}
	err = r.withExitStatus(err)
	fileErr := r.finalizeDeadLettersFile()
	if !r.watchedJobToEnd() {
		return cmp.Or(err, fileErr)
	}
	printErr := print()
	if e, ok := errors.AsType[*api.Error](err); ok && e.Code == api.Failed && r.summary.GetJob().GetFailure() != nil {
		// The job's failure was already printed above, so this error has no message.
		err = &exitError{status: exitFailure}
	}
	if err = cmp.Or(fileErr, err, printErr); err == nil && r.isResultIncomplete() {
		return &exitError{status: exitFailure}
	}
	return err
}

func (r *jobReporter) watchedJobToEnd() bool { return r.summary.GetWallTime() != nil }

// withExitStatus wraps err with the exit status that matches its cause. It returns nil if err is nil.
func (r *jobReporter) withExitStatus(err error) error {
	signal, isSignal := errors.AsType[signalError](err)
	switch {
	case err == nil:
		return nil
	case isSignal:
		return &exitError{signal.exitStatus(), err}
	case r.conn != nil:
		return r.conn.wrapRPCError(context.Background(), err)
	case api.CodeOf(err) == api.Invalid:
		return &exitError{exitUsage, err}
	}
	return failureError(err)
}

// finalizeDeadLettersFile finishes the --dead-letters file.
func (r *jobReporter) finalizeDeadLettersFile() error {
	ranJob := r.watchedJobToEnd() && !r.summary.GetJob().GetBookmark().GetNothingNew()
	// Replace the file only if it is known whether the job is incremental. For a retry that failed early, this is
	// unknown: appendsDeadLetters looks at the job's bookmark, which is still missing.
	knowsJob := r.spec != nil || api.HasResult(r.summary.GetJob())
	replacesLetters := knowsJob && r.deadLettersFile != nil && (r.deadLettersFile.wasCreated || !r.appendsDeadLetters())
	if replacesLetters && ranJob && r.deadLettersErr == nil {
		r.deadLettersErr = r.deadLettersFile.truncateOnce() // empty the file if the job had no dead letters
	}
	if r.deadLettersErr == nil {
		r.deadLettersErr = r.deadLettersFile.syncContent()
	}
	if r.deadLettersErr != nil {
		return failureError(fmt.Errorf("write the dead letters: %w", r.deadLettersErr))
	}
	return nil
}

// isResultIncomplete reports whether the command must fail because the result lacks more than --max-bad allows.
func (r *jobReporter) isResultIncomplete() bool {
	return r.summary.GetJob().GetIncomplete() && !r.options.explain
}

// printOutcome prints the job's plan if --explain is set. Otherwise it prints the job's failure and
// bad records, if any, and then the job's summary.
func (r *jobReporter) printOutcome() error {
	if r.explainedPlan != nil {
		return r.app.printPlan(r.explainedPlan, r.summary.GetJob())
	}
	if r.explainAnalyzeResult != nil {
		return r.printExplainAnalyze()
	}
	resultOnStdout := r.resultWriter != nil && r.options.outputFile == "" && !runner.WorkersWriteResult(r.spec)
	if r.app.wantsJSON && resultOnStdout {
		// Don't print the job's problems as text here. The JSON summary goes to standard error, and extra text
		// would confuse a program that parses it.
		if r.options.quiet && r.summary.GetJob().GetState() == pb.JobState_JOB_STATE_DONE && r.summary.GetError() == "" {
			return nil
		}
		return view.WriteJSONLine(r.app.stderr, r.summary)
	}
	r.printFailureAndBadRecords()
	defer r.printHints(r.app.stderr, r.localRetryHints())
	switch {
	case r.options.quiet:
		r.printNewWarnings(r.summary.GetJob())
		return nil
	case r.app.wantsJSON:
		return r.app.printJSON(r.summary)
	// After `submit --wait`, tell the user how to retry the bad records.
	case r.spec != nil && r.summary.GetLocal() == nil && canRetryDeadLetters(r.summary.GetJob()):
		defer view.WriteHints(r.app.stderr, note.Texts(retryAndLimitHints(r.summary.GetJob(), r.spec, ""))...)
	}
	job := r.summary.GetJob()
	job.Notes = slices.DeleteFunc(slices.Clone(job.Notes), func(n *pb.Note) bool { return note.Contains(r.printedNotes, n) })
	_, err := fmt.Fprint(r.app.stderr, view.FormatSummary(r.summary))
	return err
}

// failureHints returns the hints to show for a failed job. It starts with the coordinator's hints, and adapts or
// extends them for this command's options.
func (r *jobReporter) failureHints(job *pb.Job) []*pb.Note {
	f := job.GetFailure()
	hints := note.FilterBySeverity(f.GetNotes(), note.Hint)
	for i, hint := range hints {
		if r.readsStdin && hint.Values["input"] != "" {
			hints[i] = note.WithValues(hint, "input", "standard input")
		}
	}
	if missing := advice.ForSSHFailure(f); r.options.runsOverSSH && missing != nil {
		hints = []*pb.Note{missing}
	}
	if r.spec.GetIncremental() && note.OutputDiffers.Caused(f) {
		hints = append(hints, note.ClientHint.New("message", "with --incremental, an edited query needs --if-changed keep once, and a converted copy "+
			"of the folder needs its _bookmark- file; --overwrite deletes the earlier output, and reads all input again"))
		hints = note.AppendUnique(hints, advice.RepeatedCallsCaution(r.spec))
	}
	if retryFailedOnChangedInput(job) {
		export := "millrace dead export " + job.GetId()
		if r.options.storeURL != "" {
			export += " --store " + shellQuote(location.Redacted(r.options.storeURL))
		}
		hints = append(hints, note.ClientHint.New("message", "if you have corrected the file, repeat the job's command; "+
			"or put the file back under its name as it was, and retry; or save the records with: "+export))
	}
	return hints
}

// retryFailedOnChangedInput reports whether the retry of an incremental job failed because the input file with the bad
// records has changed or is gone.
func retryFailedOnChangedInput(job *pb.Job) bool {
	return job.GetBookmark() != nil && job.GetHasEarlierResult() && note.InputChanged.Caused(job.GetFailure())
}

// localRetryHints returns hints on how to continue a local run. A job that failed before its first batch needs no
// retry: the user simply starts it again.
func (r *jobReporter) localRetryHints() (hints []*pb.Note) {
	job := r.summary.GetJob()
	id := r.summary.GetLocal().GetJournal()
	failedAtOnce := job.GetFailure() != nil && job.GetStats().GetBatchesDone() == 0 && advice.ForExceededLimit(job, r.spec) == nil
	if id == "" || !job.GetRetriable() || failedAtOnce {
		return nil
	}
	switch {
	case retryFailedOnChangedInput(job): // add no hint, because failureHints covers this case
	case !note.InputChanged.Caused(job.GetFailure()), r.spec.GetIncremental():
		hints = retryAndLimitHints(job, r.spec, r.options.storeURL)
	case r.options.acceptsChangedInput:
		hints = append(hints, note.ClientHint.New("message", "a retry needs this file as it was"))
	default:
		hints = append(hints, note.EditedInput.New("job", job.GetId(), "store", r.options.storeURL))
	}
	for _, hint := range hints {
		// Only this binary has the job's Go functions, so the hint must name it instead of millrace.
		if slices.ContainsFunc(jobspec.FlattenedStages(r.spec), func(s *pb.Stage) bool { return s.GetFunction() != "" }) {
			hint.Text = strings.Replace(hint.Text, "millrace", shellQuote(os.Args[0]), 1)
		}
	}
	class := job.GetFailureClass()
	if lacksFile := class == pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING ||
		class == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE; lacksFile && !api.HasResult(job) {
		hints = append(hints, note.ClientHint.New("message", "if a file that the job needs can't be put back, start a new job; one with --key needs another key"))
	}
	return hints
}

func (r *jobReporter) printHints(to io.Writer, hints []*pb.Note) {
	for _, hint := range hints {
		if note.Contains(r.printedNotes, hint) {
			continue
		}
		view.WriteHints(to, hint.GetText())
		r.app.eventLog.write(newNoteEvent(hint))
	}
}

// printFailureAndBadRecords prints the job's failure and its bad records, with advice.
func (r *jobReporter) printFailureAndBadRecords() {
	job := r.summary.GetJob()
	stderr := &strings.Builder{}
	defer func() {
		report := view.OmitRepeatedErrors(stderr.String(), r.liveOutput.lastPrintedErrorLine(job))
		fmt.Fprint(r.app.stderr, r.offsetsToLineNumbers(report))
	}()
	if job.GetState() == pb.JobState_JOB_STATE_FAILED {
		reword := func(message string) string {
			// Remove the advice to run the job again, because failureHints gives different advice for this case.
			if retryFailedOnChangedInput(job) {
				message, _, _ = strings.Cut(message, ": run the job again")
			}
			return r.options.queries.WithErrorPosition(jobflags.WithFlagNames(message))
		}
		view.WriteFailure(stderr, view.FailureSubject(job), r.liveOutput.withoutPrintedDetail(job.GetFailure()), reword)
		r.printHints(stderr, r.failureHints(job))
	}
	if view.OnlyInvocationsFailed(job.GetStats()) {
		view.WriteFailedInvocations(stderr, job.GetStats(), len(r.spec.GetStages()), r.deadLettersHint())
	} else {
		view.WriteDeadLetterSummary(stderr, job.GetStats(), r.deadLettersHint())
	}
	// An error, such as the interruption of a stream, determines the exit status regardless of --max-bad.
	endedNormally := api.Finished(job.GetState()) && r.summary.GetError() == ""
	lackedMemory := slices.ContainsFunc(job.GetStats().GetSkipped(), func(bad *pb.BadRecord) bool {
		return note.IndicatesOutOfMemory(bad.GetReason())
	})
	if endedNormally && r.isResultIncomplete() && !job.GetBookmark().GetLeavesInput() && !lackedMemory {
		view.WriteHints(stderr, "the exit status is 1; with --max-bad N, it is 0 for up to N failures")
	}
}

// deadLettersHint returns advice on where to find the job's dead letters (bad records).
func (r *jobReporter) deadLettersHint() string {
	switch job := r.summary.GetJob(); {
	case r.deadLettersFile != nil && !job.GetDeadLettersDropped():
		return "see " + r.options.deadLettersPath
	case r.conn == nil && r.summary.GetLocal().GetJournal() == "":
		return "use --dead-letters FILE to save bad records"
	case r.conn != nil:
		return deadLettersHint(job, r.conn.journalStoreURL)
	default:
		return deadLettersHint(job, r.options.storeURL)
	}
}

// isClosedPipe reports whether a write has failed because the pipe's reader is gone.
func isClosedPipe(err error) bool { return errors.Is(err, syscall.EPIPE) }
