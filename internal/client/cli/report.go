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
	quiet       bool
	deadLetters string
	web         bool

	store      string            // the --store of a local run
	restores   *journalpb.Output // the output format of the run that is being retried, or nil
	keepsEdits bool              // true for a retry with --if-changed keep

	onHosts   bool // the job runs with --ssh
	explain   bool
	analyze   bool   // the query has EXPLAIN ANALYZE
	format    string // from --output-format; empty to choose automatically
	file      string // the result file from --output; empty if the result goes to standard output or a folder
	overwrite bool
	csv       output.Dialect
	queries   jobflags.Queries // the job's queries, used to add a file name and line number to errors
}

// addOutcomeFlags adds the flags of every command that waits for a job.
func addOutcomeFlags(cmd *cobra.Command, o *reportOptions) {
	f := cmd.Flags()
	f.BoolVarP(&o.quiet, "quiet", "q", false, "hide progress and the summary, but not warnings")
	f.Var(reportPath(&o.deadLetters), deadLettersFlag, "write bad records and their errors to this `file`, as JSON lines; streams and incremental runs add to it")
}

// addReportFlags adds the flags of addOutcomeFlags, and --events.
func (a *app) addReportFlags(cmd *cobra.Command, o *reportOptions) {
	addOutcomeFlags(cmd, o)
	cmd.Flags().Var(reportPath(&a.events.path), eventsFlag, "write progress, program output, bad records and the outcome to this `file` or pipe, as JSON lines")
}

// reportPath returns a pflag.Value for a flag that names an output file. The value stores the file's
// name in *path. It refuses a name that looks like a flag, as in `--events --json`.
func reportPath(path *string) pflag.Value {
	return settings.Func("string", func(s string) error {
		if strings.HasPrefix(s, "-") && s != jobflags.Stdout {
			return errors.New("the flag needs a file name")
		}
		*path = s
		return nil
	})
}

// addFormatFlag adds --output-format to a command. Any extra arguments are additional formats that the flag
// accepts for an output folder.
func addFormatFlag(cmd *cobra.Command, format *string, further ...string) {
	formats := output.Formats()
	names := strings.Join(formats, ", ")
	formats = append(formats, further...)
	if len(further) > 0 {
		names += ", compressed text such as csv.gz and json.zst, delta for a table in a folder, or files to write each record as a file, using its path and content columns"
	}
	cmd.Flags().Var(settings.Func("format", func(s string) error {
		*format = s
		if s == "markdown" || s == "md" {
			return errors.New(noMarkdown)
		} else if s != "" && !slices.Contains(formats, s) {
			return fmt.Errorf("%q is not one of %s", s, names)
		}
		return nil
	}), "output-format", "the result's format: "+names)
	complete(cmd, "output-format", formats...)
}

// deadLettersRule lets --dead-letters overwrite a file that the same flag wrote in an earlier run.
var deadLettersRule = earlierOutput("dead letters", func(l *pb.DeadLetter) bool { return l.GetFailure() != nil })

// reporter handles the runner's events while a job runs. It shows them on the terminal, and writes the
// --events and --dead-letters files. At the end, it turns the job's outcome into an exit
// status.
type reporter struct {
	app     *app
	options *reportOptions
	conn    *connection // the connection to the cluster; nil if the job runs in this process
	spec    *pb.JobSpec // the job that this command submits; nil if an earlier command submitted it

	out         *output.Writer // receives the job's result; nil if the command doesn't fetch the result
	deadLetters *flagFile
	lettersErr  error          // the first error from writing to deadLetters
	oldLetters  map[uint64]int // the letters that are already in the file; see continueLetters
	bar         *progressBar
	live        liveText

	page    *web.Run                         // nil without --web
	observe func(*api.Client, string) func() // see runner.Options.Observe

	readsStdin bool        // true if the job reads standard input; saved early, because the runner modifies the spec
	waitText   string      // the latest explanation of why the job is waiting
	guesses    []*pb.Note  // the notes that showGuesses and showStatusHint have printed
	first      *pb.Job     // the job's status in the first progress event
	latest     *pb.Job     // the job's status in the latest progress event
	summary    *pb.Summary // the job's outcome; nil until the end event arrives

	analysis *pb.JobDetail              // for EXPLAIN ANALYZE; nil until the job is done
	plan     *workpb.ExplainJobResponse // nil without --explain
}

// newReporter creates a reporter, and opens the --events and --dead-letters files. A wrong
// path therefore fails before the job starts. The caller must close the reporter.
func (a *app) newReporter(ctx context.Context, conn *connection, spec *pb.JobSpec, o *reportOptions) (*reporter, error) {
	r := &reporter{app: a, options: o, conn: conn, spec: spec, readsStdin: runner.ReadsStdin(spec)}
	r.bar = newProgressBar(a.stderr, !o.quiet && !o.explain)
	a.bar.Store(r.bar)
	files := commandFiles{spec, map[string]string{
		outputFlag: o.file, deadLettersFlag: o.deadLetters, eventsFlag: a.events.path,
	}}
	err := a.openEvents(ctx, files)
	if err == nil && !o.explain {
		r.deadLetters, err = a.openFlagFile(ctx, files, deadLettersFlag, deadLettersRule)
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
func (r *reporter) openOutput(ctx context.Context) (err error) {
	switch o := r.options; {
	case o.file == os.DevNull:
		r.out = output.New(io.Discard, nil)
	case o.file != "":
		r.out, err = output.Create(ctx, o.file, o.overwrite)
		if err != nil {
			return r.withStatus(err)
		}
	case jobspec.GoesToClient(r.spec.GetSink()) && slices.Contains([]string{o.deadLetters, r.app.events.path}, jobflags.Stdout):
		return usage("the result goes to standard output, so no other flag can write to -: add -o FILE or -o /dev/null, or use /dev/stderr in place of -")
	default:
		r.out = newOutput(r.app.stdout, r.conn, r.bar)
	}
	if earlier := r.options.restores; earlier != nil {
		r.out.Restore(earlier)
		return nil
	}
	r.out.Format = r.options.format
	r.out.CSV = r.options.csv
	if r.spec == nil {
		return nil
	}
	return r.withStatus(r.out.Prepare(r.spec, r.app.functions))
}

// newOutput returns a writer that prints a job's data to the given file. On a terminal, the writer
// replaces control characters if the job belongs to another user. The parameters conn and bar may be nil.
func newOutput(to *os.File, conn *connection, bar *progressBar) *output.Writer {
	if !term.IsTerminal(int(to.Fd())) {
		return output.New(bar.beside(to), nil)
	}
	terminal := &output.Terminal{Width: terminalWidth(to)}
	if conn != nil {
		terminal.Untrusted = conn.isForeign
	}
	return output.New(bar.beside(to), terminal)
}

func (r *reporter) close() {
	r.deadLetters.Close()
	if r.out != nil {
		r.out.Close()
	}
}

// runnerOptions returns options that direct the runner's events and the job's result to this reporter.
func (r *reporter) runnerOptions() runner.Options {
	hasEvents := r.app.events.path != ""
	return runner.Options{
		Emit: r.handle, Output: r.out, Stdin: r.app.stdin, Explain: r.options.explain, Analyzed: r.analyzer(), Observe: r.observe,
		Explained:         func(plan *workpb.ExplainJobResponse) { r.plan = plan },
		WantWaiting:       hasEvents || r.shouldExplainWaiting(),
		WantProgramOutput: hasEvents || r.page != nil || r.showsProgramOutput(),
		WantDeadLetters:   hasEvents || r.deadLetters != nil,
	}
}

// shouldExplainWaiting reports whether to tell the user why the job is waiting. The --quiet flag
// normally hides the reason. A job with --follow always shows the reason, because such a job can wait
// forever.
func (r *reporter) shouldExplainWaiting() bool { return !r.options.quiet || r.spec.GetFollow() != nil }

// note prints a note, and records it in the --events file. It ignores a note without text.
func (r *reporter) note(n *pb.Note) {
	if n.GetText() != "" {
		r.handle(noteEvent(n))
	}
}

func noteEvent(n *pb.Note) *pb.Event {
	return &pb.Event{Time: timestamppb.Now(), Kind: &pb.Event_Note{Note: n}}
}

// handle writes an event to the --events file. Depending on the event's kind, it also updates the
// progress bar, prints a note, writes a dead letter or saves the job's summary.
func (r *reporter) handle(event *pb.Event) {
	r.app.events.write(event)
	switch e := event.GetKind().(type) {
	case *pb.Event_Progress:
		r.first = cmp.Or(r.first, e.Progress)
		r.latest = e.Progress
		r.bar.setJob(e.Progress)
		r.showGuesses(e.Progress)
		r.showAwaitedChild(e.Progress.GetStats())
		r.showStatusHint(e.Progress)
		r.showTrouble(e.Progress.GetStats())
	case *pb.Event_ProgramOutput:
		r.showProgramOutput(e.ProgramOutput)
		if r.page != nil {
			r.page.AddOutput(e.ProgramOutput)
		}
	case *pb.Event_Activity:
		r.bar.setActivity(e.Activity)
	case *pb.Event_Waiting:
		r.showWaiting(view.WaitingLine(e.Waiting))
	case *pb.Event_Note:
		if !r.hides(e.Note) {
			fmt.Fprintf(r.bar, "millrace: %s\n", view.PlainNote(e.Note.GetText()))
		}
	case *pb.Event_DeadLetter:
		if r.deadLetters != nil && r.lettersErr == nil {
			r.lettersErr = r.writeLetter(e.DeadLetter)
		}
	case *pb.Event_End:
		for _, warning := range note.Select(e.End.GetJob().GetNotes(), note.Warning) {
			r.app.events.write(noteEvent(warning))
		}
		r.endProgramOutput()
		r.summary = e.End
		r.bar.hide()
	}
}

// showGuesses prints a stream's warnings as soon as the stream is planned. Other jobs show their warnings in the
// summary at the end, but a stream may never end.
func (r *reporter) showGuesses(job *pb.Job) {
	if r.spec.GetFollow() != nil && !r.options.explain {
		r.printWarnings(job)
	}
}

// printWarnings prints the job's warnings that the user has not seen yet.
func (r *reporter) printWarnings(job *pb.Job) {
	if r.app.json {
		return
	}
	unseen := slices.DeleteFunc(note.Select(job.GetNotes(), note.Warning), func(n *pb.Note) bool {
		return r.hides(n) || note.Contains(r.guesses, n)
	})
	r.guesses = append(r.guesses, unseen...)
	for _, n := range note.Merged(unseen) {
		fmt.Fprintln(r.bar, view.Warning(n))
	}
}

// routineWarnings are about speed or memory, or recur in the runs of a healthy job. Under cron, each would cause a mail.
var routineWarnings = []*note.Kind{
	note.Restarted, note.UnboundedDistinct, note.LargeBroadcast, note.SharedConcurrency, note.UnplannedAsync, note.LimitWaits,
	note.ReusedProcess,
	note.SkippedExisting, note.SkippedCompanions, note.SkippedChanged, note.RenamedFiles,
}

// hides reports whether --quiet is set and hides a note. The flag never hides a sign that the result may be wrong.
func (r *reporter) hides(n *pb.Note) bool {
	switch n.GetSeverity() {
	case note.Notice:
		return false
	case note.Warning:
		return r.options.quiet && slices.ContainsFunc(routineWarnings, func(k *note.Kind) bool { return k.Is(n) })
	}
	return r.options.quiet
}

// showWaiting tells the user why the job is waiting. The reason appears in the progress bar. Without a
// bar, each new reason is printed on its own line. The --quiet flag hides these lines, unless the job
// has --follow.
func (r *reporter) showWaiting(reason string) {
	r.bar.setWaiting(reason)
	hasBar := r.bar.enabled && !inBackground(r.bar.to)
	isNew := reason != "" && view.WithoutDurations(reason) != view.WithoutDurations(r.waitText)
	r.waitText = reason
	if isNew && r.shouldExplainWaiting() && !hasBar {
		fmt.Fprintf(r.app.stderr, "millrace: job %s waits: %s\n", r.first.GetId(), reason)
	}
}

// finish completes a command by finishing the --dead-letters file. If the job has ended, it
// also calls the function print to show the outcome. The parameter err is the error from running the
// job. The returned error sets the command's exit status.
func (r *reporter) finish(err error, print func() error) error {
	if r.app.isStdoutError(err) && isClosedPipe(err) { // the next program in the pipeline, such as head, has read enough
		return r.finishLetters()
	}
	err = r.withStatus(err)
	fileErr := r.finishLetters()
	if !r.followedToEnd() {
		return cmp.Or(err, fileErr)
	}
	printErr := print()
	if e, ok := errors.AsType[*api.Error](err); ok && e.Code == api.Failed && r.summary.GetJob().GetFailure() != nil {
		// The job's failure was already printed above, so this error has no message.
		err = &exitError{status: statusFailed}
	}
	if err = cmp.Or(fileErr, err, printErr); err == nil && r.isIncomplete() {
		return &exitError{status: statusFailed}
	}
	return err
}

func (r *reporter) followedToEnd() bool { return r.summary.GetWallTime() != nil }

// withStatus wraps err with the exit status that matches its cause. It returns nil if err is nil.
func (r *reporter) withStatus(err error) error {
	signal, isSignal := errors.AsType[interrupted](err)
	switch {
	case err == nil:
		return nil
	case isSignal:
		return &exitError{signal.status(), err}
	case r.conn != nil:
		return r.conn.callError(context.Background(), err)
	case api.CodeOf(err) == api.Invalid:
		return &exitError{statusUsage, err}
	}
	return failed(err)
}

// finishLetters finishes the --dead-letters file.
func (r *reporter) finishLetters() error {
	ranJob := r.followedToEnd() && !r.summary.GetJob().GetBookmark().GetNothingNew()
	// Replace the file only if it is known whether the job is incremental. For a retry that failed early, this is
	// unknown: addsLetters looks at the job's bookmark, which is still missing.
	knowsJob := r.spec != nil || api.HasResult(r.summary.GetJob())
	replacesLetters := knowsJob && r.deadLetters != nil && (r.deadLetters.created || !r.addsLetters())
	if replacesLetters && ranJob && r.lettersErr == nil {
		r.lettersErr = r.deadLetters.discardOld() // empty the file if the job had no dead letters
	}
	if r.lettersErr == nil {
		r.lettersErr = r.deadLetters.syncContent()
	}
	if r.lettersErr != nil {
		return failed(fmt.Errorf("write the dead letters: %w", r.lettersErr))
	}
	return nil
}

// isIncomplete reports whether the command must fail because the result lacks more than --max-bad allows.
func (r *reporter) isIncomplete() bool {
	return r.summary.GetJob().GetIncomplete() && !r.options.explain
}

// printOutcome prints the job's plan if --explain is set. Otherwise it prints the job's failure and
// bad records, if any, and then the job's summary.
func (r *reporter) printOutcome() error {
	if r.plan != nil {
		return r.app.printPlan(r.plan, r.summary.GetJob())
	}
	if r.analysis != nil {
		return r.printAnalysis()
	}
	resultOnStdout := r.out != nil && r.options.file == "" && !runner.WorkersWriteResult(r.spec)
	if r.app.json && resultOnStdout {
		// Don't print the job's problems as text here. The JSON summary goes to standard error, and extra text
		// would confuse a program that parses it.
		if r.options.quiet && r.summary.GetJob().GetState() == pb.JobState_JOB_STATE_DONE && r.summary.GetError() == "" {
			return nil
		}
		return view.WriteJSONLine(r.app.stderr, r.summary)
	}
	r.printProblems()
	defer r.printHints(r.app.stderr, r.retryHints())
	switch {
	case r.options.quiet:
		r.printWarnings(r.summary.GetJob())
		return nil
	case r.app.json:
		return r.app.printJSON(r.summary)
	// After `submit --wait`, tell the user how to retry the bad records.
	case r.spec != nil && r.summary.GetLocal() == nil && canRetryBad(r.summary.GetJob()):
		defer view.WriteHints(r.app.stderr, note.Texts(retryHintsIn(r.summary.GetJob(), r.spec, ""))...)
	}
	job := r.summary.GetJob()
	job.Notes = slices.DeleteFunc(slices.Clone(job.Notes), func(n *pb.Note) bool { return note.Contains(r.guesses, n) })
	_, err := fmt.Fprint(r.app.stderr, view.Summary(r.summary))
	return err
}

// failureHints returns the hints to show for a failed job. It starts with the coordinator's hints, and adapts or
// extends them for this command's options.
func (r *reporter) failureHints(job *pb.Job) []*pb.Note {
	f := job.GetFailure()
	hints := note.Select(f.GetNotes(), note.Hint)
	for i, hint := range hints {
		if r.readsStdin && hint.Values["input"] != "" {
			hints[i] = note.With(hint, "input", "standard input")
		}
	}
	if missing := advice.ForHosts(f); r.options.onHosts && missing != nil {
		hints = []*pb.Note{missing}
	}
	if r.spec.GetIncremental() && note.OutputDiffers.Caused(f) {
		hints = append(hints, note.ClientHint.New("message", "with --incremental, an edited query needs --if-changed keep once, and a converted copy "+
			"of the folder needs its _bookmark- file; --overwrite deletes the earlier output, and reads all input again"))
		hints = note.Add(hints, advice.ForRebuild(r.spec))
	}
	if lacksDoneInput(job) {
		export := "millrace dead export " + job.GetId()
		if r.options.store != "" {
			export += " --store " + shellQuoted(location.Redacted(r.options.store))
		}
		hints = append(hints, note.ClientHint.New("message", "if you have corrected the file, repeat the job's command; "+
			"or put the file back under its name as it was, and retry; or save the records with: "+export))
	}
	return hints
}

// lacksDoneInput reports whether the retry of an incremental job failed because the input file with the bad
// records has changed or is gone.
func lacksDoneInput(job *pb.Job) bool {
	return job.GetBookmark() != nil && job.GetHasEarlierResult() && note.InputChanged.Caused(job.GetFailure())
}

// retryHints returns hints on how to continue a local run. A job that failed before its first batch needs no
// retry: the user simply starts it again.
func (r *reporter) retryHints() (hints []*pb.Note) {
	job := r.summary.GetJob()
	id := r.summary.GetLocal().GetJournal()
	failedAtOnce := job.GetFailure() != nil && job.GetStats().GetBatchesDone() == 0 && advice.ForLimit(job, r.spec) == nil
	if id == "" || !job.GetRetriable() || failedAtOnce {
		return nil
	}
	switch {
	case lacksDoneInput(job): // add no hint, because failureHints covers this case
	case !note.InputChanged.Caused(job.GetFailure()), r.spec.GetIncremental():
		hints = retryHintsIn(job, r.spec, r.options.store)
	case r.options.keepsEdits:
		hints = append(hints, note.ClientHint.New("message", "a retry needs this file as it was"))
	default:
		hints = append(hints, note.EditedInput.New("job", job.GetId(), "store", r.options.store))
	}
	for _, hint := range hints {
		// Only this binary has the job's Go functions, so the hint must name it instead of millrace.
		if slices.ContainsFunc(jobspec.Stages(r.spec), func(s *pb.Stage) bool { return s.GetFunction() != "" }) {
			hint.Text = strings.Replace(hint.Text, "millrace", shellQuoted(os.Args[0]), 1)
		}
	}
	class := job.GetFailureClass()
	if lacksFile := class == pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING ||
		class == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE; lacksFile && !api.HasResult(job) {
		hints = append(hints, note.ClientHint.New("message", "if a file that the job needs can't be put back, start a new job; one with --key needs another key"))
	}
	return hints
}

func (r *reporter) printHints(to io.Writer, hints []*pb.Note) {
	for _, hint := range hints {
		if note.Contains(r.guesses, hint) {
			continue
		}
		view.WriteHints(to, hint.GetText())
		r.app.events.write(noteEvent(hint))
	}
}

// printProblems prints the job's failure and its bad records, with advice.
func (r *reporter) printProblems() {
	job := r.summary.GetJob()
	stderr := &strings.Builder{}
	defer func() {
		report := view.WithoutRepeats(stderr.String(), r.live.shownError(job))
		fmt.Fprint(r.app.stderr, r.withLines(report))
	}()
	if job.GetState() == pb.JobState_JOB_STATE_FAILED {
		reword := func(message string) string {
			// Remove the advice to run the job again, because failureHints gives different advice for this case.
			if lacksDoneInput(job) {
				message, _, _ = strings.Cut(message, ": run the job again")
			}
			return r.options.queries.WithPlace(jobflags.WithFlagNames(message))
		}
		view.WriteFailure(stderr, view.Subject(job), r.live.withoutShown(job.GetFailure()), reword)
		r.printHints(stderr, r.failureHints(job))
	}
	if view.OnlyInvocationsFailed(job.GetStats()) {
		view.WriteFailedInvocations(stderr, job.GetStats(), len(r.spec.GetStages()), r.lettersHint())
	} else {
		view.WriteDeadLettered(stderr, job.GetStats(), r.lettersHint())
	}
	// An error, such as the interruption of a stream, determines the exit status regardless of --max-bad.
	endedNormally := api.Finished(job.GetState()) && r.summary.GetError() == ""
	lackedMemory := slices.ContainsFunc(job.GetStats().GetSkipped(), func(bad *pb.BadRecord) bool {
		return note.BlamesMemory(bad.GetReason())
	})
	if endedNormally && r.isIncomplete() && !job.GetBookmark().GetLeavesInput() && !lackedMemory {
		view.WriteHints(stderr, "the exit status is 1; with --max-bad N, it is 0 for up to N failures")
	}
}

// lettersHint returns advice on where to find the job's dead letters (bad records).
func (r *reporter) lettersHint() string {
	switch job := r.summary.GetJob(); {
	case r.deadLetters != nil && !job.GetDeadLettersDropped():
		return "see " + r.options.deadLetters
	case r.conn == nil && r.summary.GetLocal().GetJournal() == "":
		return "use --dead-letters FILE to save bad records"
	case r.conn != nil:
		return lettersHintIn(job, r.conn.store)
	default:
		return lettersHintIn(job, r.options.store)
	}
}

// isClosedPipe reports whether a write has failed because the pipe's reader is gone.
func isClosedPipe(err error) bool { return errors.Is(err, syscall.EPIPE) }
