package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/jobspec"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// The jobs of one bookmark run one at a time, and a new job first continues an unfinished one. These rules only save
// work: the bookmark's commit refuses a job that another one has overtaken.

// rivalOf returns the live job that keeps a job from using its bookmark, or 0. A stream shares its bookmark with the
// streams that replace it.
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

// passOnEnd follows the end of a job. The user sees a continued job and the job that waits for it as one run, so
// they fail and are cancelled together.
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

// takeOverBookmark accepts a job's plan, and drops the unfinished jobs of its bookmark. Until then the planner may
// refuse the job, and a mistyped command must not cost their progress.
func (l *Ledger) takeOverBookmark(j *job, p *workpb.Plan) {
	for other := range l.state.JobsOfBookmark(j.Settings) {
		wasContinued := uint64(other.ID) == j.Settings.Earlier && j.Before == nil
		if other.Resumable && !other.Settings.Stream { // for streams, see dropContinued
			l.drop(other)
		} else if wasContinued && other.Phase == state.PhaseDone && other.HasBadRecords() {
			p.LeavesInput = true // the earlier job has no client that would report them
		}
	}
}

// dropContinued rules out a retry of the ended streams that a stream continues, so that they can expire. It has
// just made its first checkpoint, and no longer needs theirs.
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

// isReplaced reports whether a stream with some settings is a replacement of a job, or of the same stream.
func isReplaced(j *state.Job, by *facts.Settings) bool {
	return by.Writer != 0 && (uint64(j.ID) == by.Writer || j.Settings.Writer == by.Writer)
}

func (l *Ledger) drop(j *state.Job) {
	l.record(&facts.JobDropped{Job: uint64(j.ID)})
	l.promiseEnd(j)
}
