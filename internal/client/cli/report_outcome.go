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

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/client/cli/jobflags"
	"github.com/millrace/millrace/internal/client/runner"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/advice"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
)

// This file ends the report on a job (see report.go). It prints, in this order, the job's failure and bad records, its
// summary, and hints on how to continue. It also decides the exit status, which is 0 only if the job succeeded, its
// result is complete within --max-bad, and all of the command's files were written.

// finishReport finalizes the --dead-letters file, and calls printOutcome if the command has watched the job to its end.
// runErr is the error from running the job. The returned error sets the command's exit status.
func (r *jobReporter) finishReport(runErr error, printOutcome func() error) error {
	if r.app.isStdoutError(runErr) && isClosedPipe(runErr) {
		return r.finalizeDeadLettersFile() // the next program in the pipeline, such as head, has read enough
	}

	runErr = r.withExitStatus(runErr)
	fileErr := r.finalizeDeadLettersFile()
	if !r.watchedJobToEnd() {
		return cmp.Or(runErr, fileErr)
	}

	printErr := printOutcome()
	if e, ok := errors.AsType[*api.Error](runErr); ok && e.Code == api.Failed && r.summary.GetJob().GetFailure() != nil {
		runErr = &exitError{status: exitFailure} // printOutcome has shown the failure, so don't repeat it
	}
	if err := cmp.Or(fileErr, runErr, printErr); err != nil {
		return err
	}
	if r.isResultIncomplete() {
		return &exitError{status: exitFailure}
	}
	return nil
}

// watchedJobToEnd reports whether the command has waited for the job. Only then does the summary have a wall time.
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

// finalizeDeadLettersFile syncs the --dead-letters file, and returns the first error from writing it. If a job that
// replaces the file had no dead letters, the file still has those of an earlier run, so it is emptied here.
func (r *jobReporter) finalizeDeadLettersFile() error {
	ranJob := r.watchedJobToEnd() && !r.summary.GetJob().GetBookmark().GetNothingNew()
	// appendsDeadLetters looks at the job's bookmark, which is still missing if a retry has failed early.
	knowsIfIncremental := r.spec != nil || api.HasResult(r.summary.GetJob())
	replacesFile := knowsIfIncremental && r.deadLettersFile != nil && (r.deadLettersFile.wasCreated || !r.appendsDeadLetters())

	if ranJob && replacesFile && r.deadLettersErr == nil {
		r.deadLettersErr = r.deadLettersFile.truncateOnce()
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

	// If the result is on standard output, the JSON summary goes to standard error. Print no text beside it, which
	// would confuse a program that parses it.
	resultOnStdout := r.resultWriter != nil && r.options.outputFile == "" && runner.ReturnsFiniteResult(r.spec)
	if r.app.wantsJSON && resultOnStdout {
		succeeded := r.summary.GetJob().GetState() == pb.JobState_JOB_STATE_DONE && r.summary.GetError() == ""
		if r.options.quiet && succeeded {
			return nil
		}
		return view.WriteJSONLine(r.app.stderr, r.summary)
	}

	r.printFailureAndBadRecords()
	hints := r.localRetryHints() // reads the job's notes, some of which printSummary removes
	err := r.printSummary()
	r.printHints(r.app.stderr, hints)
	return err
}

// printSummary prints the job's statistics and the notes that the user has not seen yet. With --quiet, it prints only
// warnings.
func (r *jobReporter) printSummary() error {
	job := r.summary.GetJob()
	if r.options.quiet {
		r.printNewWarnings(job)
		return nil
	}
	if r.app.wantsJSON {
		return r.app.printJSON(r.summary)
	}

	// After `submit --wait`, end with a hint on how to retry the bad records.
	submittedToCluster := r.spec != nil && r.summary.GetLocal() == nil
	if submittedToCluster && canRetryDeadLetters(job) {
		hints := note.Texts(advice.ForRetry(job, r.spec, ""))
		defer view.WriteHints(r.app.stderr, hints...)
	}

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
			export += " --store " + shellword.Quote(location.Redacted(r.options.storeURL))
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
	hasJournal := r.summary.GetLocal().GetJournal() != ""
	failedAtOnce := job.GetFailure() != nil && job.GetStats().GetBatchesDone() == 0 && advice.ForExceededLimit(job, r.spec) == nil
	if !hasJournal || !job.GetRetriable() || failedAtOnce {
		return nil
	}

	switch {
	case retryFailedOnChangedInput(job): // add no hint, because failureHints covers this case
	case !note.InputChanged.Caused(job.GetFailure()), r.spec.GetIncremental():
		hints = advice.ForRetry(job, r.spec, r.options.storeURL)
	case r.options.acceptsChangedInput:
		hints = append(hints, note.ClientHint.New("message", "a retry needs this file as it was"))
	case r.options.isResumed: // a file that changes during the first run hasn't been corrected
		hints = append(hints, note.EditedInput.New("job", job.GetId(), "store", r.options.storeURL))
	}

	// Only this binary has the job's Go functions, so the hints must name it instead of millrace.
	callsGoFunction := func(s *pb.Stage) bool { return s.GetFunction() != "" }
	if slices.ContainsFunc(jobspec.FlattenedStages(r.spec), callsGoFunction) {
		for _, hint := range hints {
			hint.Text = strings.Replace(hint.Text, "millrace", shellword.Quote(os.Args[0]), 1)
		}
	}

	class := job.GetFailureClass()
	mayLackFile := class == pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING || class == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE
	if mayLackFile && !api.HasResult(job) {
		hints = append(hints, note.ClientHint.New("message", "if a file that the job needs can't be put back, start a new job; one with --key needs another key"))
	}
	return hints
}

// printHints prints the hints that the user has not seen yet, and records them in the --events file.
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
	text := &strings.Builder{} // collected first, so that repeated errors can be removed

	if job.GetState() == pb.JobState_JOB_STATE_FAILED {
		reword := func(message string) string {
			// Remove the advice to run the job again, because failureHints gives different advice for this case.
			if retryFailedOnChangedInput(job) {
				message, _, _ = strings.Cut(message, ": run the job again")
			}
			return r.options.queries.WithErrorPosition(jobflags.WithFlagNames(message))
		}
		view.WriteFailure(text, view.FailureSubject(job), r.liveOutput.withoutPrintedDetail(job.GetFailure()), reword)
		r.printHints(text, r.failureHints(job))
	}

	if view.OnlyInvocationsFailed(job.GetStats()) {
		view.WriteFailedInvocations(text, job.GetStats(), len(r.spec.GetStages()), r.deadLettersHint())
	} else {
		view.WriteDeadLetterSummary(text, job.GetStats(), r.deadLettersHint())
	}
	if r.shouldSuggestMaxBad(job) {
		view.WriteHints(text, "the exit status is 1; with --max-bad N, it is 0 for up to N failures")
	}

	report := view.OmitRepeatedErrors(text.String(), r.liveOutput.lastPrintedErrorLine(job))
	fmt.Fprint(r.app.stderr, r.offsetsToLineNumbers(report))
}

// shouldSuggestMaxBad reports whether the command fails only because of bad records that --max-bad could allow.
func (r *jobReporter) shouldSuggestMaxBad(job *pb.Job) bool {
	// An error, such as the interruption of a stream, determines the exit status regardless of --max-bad.
	endedNormally := api.Finished(job.GetState()) && r.summary.GetError() == ""
	lackedMemory := slices.ContainsFunc(job.GetStats().GetSkipped(), func(bad *pb.BadRecord) bool {
		return note.IndicatesOutOfMemory(bad.GetReason())
	})
	return endedNormally && r.isResultIncomplete() && !job.GetBookmark().GetLeavesInput() && !lackedMemory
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
