package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/jobspec"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Jobs that share a bookmark run one at a time, and a new job first continues an unfinished job. These rules only
// save work. Correctness comes from the bookmark's commit, which fails if another job has committed in the
// meantime.

// rivalOf returns the live job that already uses the bookmark of a job with these settings, or 0. A stream shares
// its bookmark with the streams that replace it.
func (l *Ledger) rivalOf(s *facts.Settings) plan.JobID {
	for j := range l.state.JobsOfBookmark(s) {
		if !j.Phase.Over() && !isReplaced(j, s) {
			return j.ID
		}
	}
	return 0
}

// earlierOf returns the live job that a job waits for, or nil.
func (l *Ledger) earlierOf(j *job) *job {
	if j.Settings.Earlier == 0 {
		return nil
	}
	return l.jobs[plan.JobID(j.Settings.Earlier)]
}

// passOnEnd is called when a job ends, and updates the job that it waits for or that waits for it. The user sees a
// continued job and its waiting successor as one run, so they fail or are cancelled together.
func (l *Ledger) passOnEnd(j *job) {
	if earlier := l.earlierOf(j); earlier != nil {
		l.jobCancelled(JobCancelled{Job: earlier.ID, Reason: "the run that continued it has ended"})
	}
	switch next, why := l.jobs[l.rivalOf(j.Settings)], j.Fault; {
	case next == nil || next.Settings.Earlier != uint64(j.ID):
	case j.Phase == state.PhaseDone || jobspec.IsHopeless(why.Class):
		l.requeue(next)
		l.notifyJob(next.ID)
	default:
		l.endJob(next, j.Phase, &facts.Fault{Class: why.Class, Reason: why.Reason, Detail: why.Detail, Causes: why.Causes})
	}
}

// takeOverBookmark is called when a job's plan is accepted, and drops the other unfinished jobs of its bookmark.
// They are not dropped earlier because the planner may still refuse the job, and a mistyped command must not
// destroy their progress.
func (l *Ledger) takeOverBookmark(j *job, p *workpb.Plan) {
	for other := range l.state.JobsOfBookmark(j.Settings) {
		wasContinued := uint64(other.ID) == j.Settings.Earlier && j.Before == nil
		if other.Resumable && !other.Settings.Stream { // for streams, see dropContinued
			l.drop(other)
		} else if wasContinued && other.Phase == state.PhaseDone && other.HasBadRecords() {
			p.LeavesInput = true // the earlier job has no client left to report its bad records
		}
	}
}

// dropContinued is called when a stream has made its first checkpoint, and no longer needs the checkpoints of the
// ended streams that it continues. It makes those streams unretriable, so that they can expire.
func (l *Ledger) dropContinued(by *job) {
	s := by.Settings
	for _, old := range l.state.Jobs {
		if !old.Resumable || !old.Settings.Stream {
			continue
		}
		sameBookmark := old.Settings.User == s.User && jobspec.SameBookmark(old.Settings.Identity, s.Identity)
		if sameBookmark || isReplaced(old, s) {
			l.drop(old)
			l.expireAt(l.expires(old))
		}
	}
}

// isReplaced reports whether the stream with the settings by replaces j, or belongs to the same chain of
// replacements as j.
func isReplaced(j *state.Job, by *facts.Settings) bool {
	return by.Writer != 0 && (uint64(j.ID) == by.Writer || j.Settings.Writer == by.Writer)
}

func (l *Ledger) drop(j *state.Job) {
	l.record(&facts.JobDropped{Job: uint64(j.ID)})
	l.promiseEnd(j)
}
