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
		isReplaced := s.Writer != 0 && (uint64(j.ID) == s.Writer || j.Settings.Writer == s.Writer)
		if !j.Phase.Over() && !isReplaced {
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
		if other.Resumable {
			l.record(&facts.JobDropped{Job: uint64(other.ID)})
			l.promiseEnd(other)
		} else if wasContinued && other.Phase == state.PhaseDone && other.HasBadRecords() {
			p.LeavesInput = true // the earlier job has no client that would report them
		}
	}
}
