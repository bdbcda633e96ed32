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

const (
	// recentBytes is how many bytes of the latest output from a job's programs are assumed to be still on the
	// screen.
	recentBytes = 8 << 10
	// slowEvery is the minimum time between two notes about slow batches.
	slowEvery = 30 * time.Second
)

// liveText remembers what a reporter has printed while the job ran.
type liveText struct {
	recent   []byte // the end of the programs' output
	retried  bool   // showTrouble has printed the error that caused the first retry
	awaited  bool   // showAwaitedChild has printed its note
	slowAt   time.Time
	slowSeen map[uint32]bool // the numbers of the batches that are already known to be slow

	tracebacks view.Tracebacks
}

// showsProgramOutput reports whether to print the standard error of the job's programs. It is false for a
// cluster's job, where the user reads that output with `millrace logs`.
func (r *reporter) showsProgramOutput() bool { return r.conn == nil && r.showsLiveText() }

func (r *reporter) isStream() bool { return r.spec.GetFollow() != nil || r.latest.GetFollows() }

func (r *reporter) showsLiveText() bool { return !r.options.quiet && !r.app.json }

// showProgramOutput prints whole lines above the progress bar. It leaves out repeated tracebacks, except in a
// stream, which may never end to count them.
func (r *reporter) showProgramOutput(entry *pb.LogEntry) {
	switch {
	case !r.showsProgramOutput():
	case r.isStream():
		r.printLive(strings.TrimSuffix(entry.GetText(), "\n") + "\n")
	default:
		r.printLive(r.live.tracebacks.Filter(entry))
	}
}

// endProgramOutput prints the rest of the programs' output, and how often each traceback came.
func (r *reporter) endProgramOutput() {
	held, counts := r.live.tracebacks.End()
	r.printLive(held)
	if counts != "" {
		fmt.Fprint(r.bar, counts)
	}
}

// printLive prints text of the job's programs, and remembers its end.
func (r *reporter) printLive(text string) {
	if text == "" {
		return
	}
	if strings.Contains(text, view.TracebackStart) { // a function's traceback follows the place of its record
		text = r.withLines(text)
	}
	_, _ = io.WriteString(r.bar, text) // ignore the error, since there is nowhere else to report it
	r.live.recent = append(r.live.recent, text...)
	r.live.recent = r.live.recent[max(len(r.live.recent)-recentBytes, 0):]
}

// showAwaitedChild prints a note if the job is waiting for a child process that one of its programs has started.
// The job may hang until that process exits. The note is printed only once.
func (r *reporter) showAwaitedChild(stats *pb.JobStats) {
	if p := cmp.Or(stats.GetPrograms()...); p.GetAwaitedChild() != "" && !r.live.awaited {
		r.live.awaited = true
		r.note(note.ChildAwaited.New("input", cmp.Or(p.GetInput(), "a batch"), "child", p.GetAwaitedChild()))
	}
}

// showStatusHint prints a hint about --ok-exit as soon as one of the job's programs has failed with exit status 1.
func (r *reporter) showStatusHint(job *pb.Job) {
	// This is a retry, and the failures are from the earlier attempt, so show no hint.
	if job.GetHasEarlierResult() {
		return
	}
	if hint := note.StatusOne.In(job.GetNotes()); hint != nil && r.showsLiveText() && !note.Contains(r.guesses, hint) {
		r.guesses = append(r.guesses, hint)
		r.note(hint)
	}
}

// showTrouble prints the first error that causes a batch to be retried. It also prints a note about batches that
// take unusually long.
func (r *reporter) showTrouble(stats *pb.JobStats) {
	l := &r.live
	if !r.showsLiveText() {
		return
	}
	if stats.GetRetrying() != "" && !l.retried {
		l.retried = true
		first, _, _ := strings.Cut(stats.GetRetrying(), "\n")
		fmt.Fprintf(r.bar, "millrace: retrying after an error: %s\n", r.withLines(view.Plain(first)))
	}
	if time.Since(l.slowAt) < slowEvery {
		return
	}
	seen := map[uint32]bool{}
	for _, batch := range stats.GetSlow() {
		seen[batch.GetBatch()] = true
		if !l.slowSeen[batch.GetBatch()] {
			l.slowAt = time.Now()
			fmt.Fprintf(r.bar, "millrace: slow: %s\n", view.SlowBatch(batch))
		}
	}
	l.slowSeen = seen
}

// withoutShown removes a failure's detail text if the user has just seen it in the output of the job's programs. A
// line that the failure's message quotes counts as seen.
func (l *liveText) withoutShown(f *pb.Failure) *pb.Failure {
	if f.GetDetail() == "" {
		return f
	}
	recent := string(l.recent)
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

// shownError returns a line of a program's standard error that the report of a job's problems need not quote: the
// line right above the report, or the last line of the failure's detail. With several failed invocations, the quotes tell
// which invocation has said what.
func (l *liveText) shownError(job *pb.Job) string {
	switch f := job.GetFailure(); {
	case f == nil && job.GetStats().GetCounters().GetRecordsSkipped() > 1:
		return ""
	case l.withoutShown(f).GetDetail() != "":
		return view.LastLine(f.GetDetail())
	}
	return view.LastLine(string(l.recent))
}
