package cli

import (
	"cmp"
	"fmt"
	"io"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/client/view"
	"github.com/millrace/millrace/internal/contract/note"
)

// This file prints what the user should see before a job ends: the standard error of its programs, the first retry, and
// slow batches. It remembers what it has printed, so that neither later events nor the final report repeat it.

const (
	// maxRecentOutputBytes is how many bytes of the latest output from a job's programs are assumed to be still on the
	// screen.
	maxRecentOutputBytes = 8 << 10
	// slowBatchWarningInterval is the minimum time between two notes about slow batches.
	slowBatchWarningInterval = 30 * time.Second
)

// liveOutputState remembers what a reporter has printed while the job ran.
type liveOutputState struct {
	recentProgramOutput     []byte // the end of the programs' output
	hasPrintedRetryError    bool   // showRetryAndSlowBatches has printed the error that caused the first retry
	hasPrintedChildWaitNote bool   // warnIfWaitingForChild has printed its note
	lastSlowWarningAt       time.Time
	knownSlowBatches        map[uint32]bool // the numbers of the batches that are already known to be slow

	tracebacks view.TracebackFilter
}

// showsProgramOutput reports whether to print the standard error of the job's programs. It is false for a
// cluster's job, where the user reads that output with `millrace logs`.
func (r *jobReporter) showsProgramOutput() bool { return r.conn == nil && r.showsLiveOutput() }

func (r *jobReporter) isStream() bool {
	return r.spec.GetFollow() != nil || r.latestJobStatus.GetFollows()
}

func (r *jobReporter) showsLiveOutput() bool { return !r.options.quiet && !r.app.wantsJSON }

// showProgramOutput prints whole lines above the progress bar. It counts repeated tracebacks instead of printing them,
// except in a stream, which may never end and so would never print the counts.
func (r *jobReporter) showProgramOutput(entry *pb.LogEntry) {
	switch {
	case !r.showsProgramOutput():
	case r.isStream():
		r.printAndRecordOutput(strings.TrimSuffix(entry.GetText(), "\n") + "\n")
	default:
		r.printAndRecordOutput(r.liveOutput.tracebacks.Filter(entry))
	}
}

// flushProgramOutput prints the output that the traceback filter has held back, and how often each traceback occurred.
func (r *jobReporter) flushProgramOutput() {
	held, counts := r.liveOutput.tracebacks.Flush()
	r.printAndRecordOutput(held)
	if counts != "" {
		fmt.Fprint(r.bar, counts)
	}
}

// printAndRecordOutput prints text of the job's programs, and remembers its end.
func (r *jobReporter) printAndRecordOutput(text string) {
	if text == "" {
		return
	}
	if strings.Contains(text, view.TracebackHeader) { // a function's traceback is preceded by its record's offset
		text = r.offsetsToLineNumbers(text)
	}
	_, _ = io.WriteString(r.bar, text) // ignore the error, since there is nowhere else to report it

	recent := append(r.liveOutput.recentProgramOutput, text...)
	r.liveOutput.recentProgramOutput = recent[max(len(recent)-maxRecentOutputBytes, 0):]
}

// warnIfWaitingForChild prints a note if the job is waiting for a child process that one of its programs has started.
// The job may hang until that process exits. The note is printed only once.
func (r *jobReporter) warnIfWaitingForChild(stats *pb.JobStats) {
	p := cmp.Or(stats.GetPrograms()...) // the first running program, or nil
	if p.GetAwaitedChild() != "" && !r.liveOutput.hasPrintedChildWaitNote {
		r.liveOutput.hasPrintedChildWaitNote = true
		r.emitNote(note.ChildAwaited.New("input", cmp.Or(p.GetInput(), "a batch"), "child", p.GetAwaitedChild()))
	}
}

// showOKExitHint prints a hint about --ok-exit as soon as one of the job's programs has failed with exit status 1.
func (r *jobReporter) showOKExitHint(job *pb.Job) {
	// This is a retry, and the failures are from the earlier attempt, so show no hint.
	if job.GetHasEarlierResult() {
		return
	}
	if hint := note.StatusOne.FindIn(job.GetNotes()); hint != nil && r.showsLiveOutput() && !note.Contains(r.printedNotes, hint) {
		r.printedNotes = append(r.printedNotes, hint)
		r.emitNote(hint)
	}
}

// showRetryAndSlowBatches prints the first error that causes a batch to be retried. It also prints a note about batches
// that take unusually long.
func (r *jobReporter) showRetryAndSlowBatches(stats *pb.JobStats) {
	l := &r.liveOutput
	if !r.showsLiveOutput() {
		return
	}

	if stats.GetRetrying() != "" && !l.hasPrintedRetryError {
		l.hasPrintedRetryError = true
		first, _, _ := strings.Cut(stats.GetRetrying(), "\n")
		fmt.Fprintf(r.bar, "millrace: retrying after an error: %s\n", r.offsetsToLineNumbers(view.Sanitize(first)))
	}

	if time.Since(l.lastSlowWarningAt) < slowBatchWarningInterval {
		return
	}
	seen := map[uint32]bool{}
	for _, batch := range stats.GetSlow() {
		seen[batch.GetBatch()] = true
		if !l.knownSlowBatches[batch.GetBatch()] {
			l.lastSlowWarningAt = time.Now()
			fmt.Fprintf(r.bar, "millrace: slow: %s\n  %s\n", view.FormatSlowBatch(batch), note.HungWorkAdvice)
		}
	}
	l.knownSlowBatches = seen
}

// withoutPrintedDetail removes a failure's detail text if the user has just seen it in the output of the job's
// programs. A line that the failure's message quotes counts as seen.
func (l *liveOutputState) withoutPrintedDetail(f *pb.Failure) *pb.Failure {
	if f.GetDetail() == "" {
		return f
	}

	recent := string(l.recentProgramOutput)
	for line := range strings.Lines(f.GetDetail()) {
		line = strings.TrimSpace(line)
		if !strings.Contains(recent, line) && !strings.Contains(f.GetMessage(), ": "+line) {
			return f
		}
	}
	f = proto.CloneOf(f)
	f.Detail = ""
	return f
}

// lastPrintedErrorLine returns the line of a program's standard error that the final report need not quote, because the
// user sees it anyway: either the last line of the failure's detail, or the line right above the report. It returns ""
// if several invocations have failed, because the quotes then show which of them printed what.
func (l *liveOutputState) lastPrintedErrorLine(job *pb.Job) string {
	switch f := job.GetFailure(); {
	case f == nil && job.GetStats().GetCounters().GetRecordsSkipped() > 1:
		return ""
	case l.withoutPrintedDetail(f).GetDetail() != "":
		return view.LastLine(f.GetDetail())
	}
	return view.LastLine(string(l.recentProgramOutput))
}
