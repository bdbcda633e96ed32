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
	// repeatedLines is how many lines of a program's output are repeated in the job's error if the user has just
	// seen that output.
	repeatedLines = 3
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
}

// showsProgramOutput reports whether to print the standard error of the job's programs. It is false for a
// cluster's job, where the user reads that output with `millrace logs`.
func (r *reporter) showsProgramOutput() bool { return r.conn == nil && r.showsLiveText() }

func (r *reporter) showsLiveText() bool { return !r.options.quiet && !r.app.json }

// showProgramOutput prints whole lines above the progress bar.
func (r *reporter) showProgramOutput(text string) {
	if !r.showsProgramOutput() {
		return
	}
	if !strings.HasSuffix(text, "\n") {
		text += "\n"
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
		fmt.Fprintf(r.bar, "millrace: retrying after an error: %s\n", view.Plain(first))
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

// withoutShown shortens a failure's detail text to its last lines if the user has just seen that text in the
// output of the job's programs.
func (l *liveText) withoutShown(f *pb.Failure) *pb.Failure {
	lines := strings.Split(strings.TrimSpace(f.GetDetail()), "\n")
	recent := string(l.recent)
	if len(lines) <= repeatedLines {
		return f
	}
	for _, line := range lines {
		if !strings.Contains(recent, line) {
			return f
		}
	}
	f = proto.CloneOf(f)
	f.Detail = "…\n" + strings.Join(lines[len(lines)-repeatedLines:], "\n")
	return f
}
