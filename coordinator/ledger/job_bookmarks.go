package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Jobs that share a bookmark run one at a time. If an earlier job of the bookmark is unfinished, it is continued
// before the new job starts. These rules only save work. Correctness comes from the bookmark's commit, which fails
// if another job has committed in the meantime.

// conflictingJob takes the settings of a job, and returns the live job that already uses the same bookmark, or 0. A
// stream does not conflict with the streams that replace it, because they share its bookmark.
func (l *Ledger) conflictingJob(s *facts.Settings) model.JobID {
	for job := range l.state.JobsUsingBookmark(s) {
		if !job.Phase.HasEnded() && !isReplaced(job, s) {
			return job.ID
		}
	}
	return 0
}

// earlierOf returns the live job that must finish before this job can start, or nil.
func (l *Ledger) earlierOf(job *job) *job {
	if job.Settings.Earlier == 0 {
		return nil
	}
	return l.jobs[model.JobID(job.Settings.Earlier)]
}

// passOnEnd is called when a job ends. A new job may wait while an earlier job of its bookmark is continued. The
// user sees the two jobs as one run, so if either fails or is cancelled, passOnEnd ends the other in the same way.
func (l *Ledger) passOnEnd(job *job) {
	if earlier := l.earlierOf(job); earlier != nil {
		l.jobCancelled(JobCancelled{Job: earlier.ID, Reason: "the run that continued it has ended"})
	}
	switch next, why := l.jobs[l.conflictingJob(job.Settings)], job.Failure; {
	case next == nil || next.Settings.Earlier != uint64(job.ID):
	case job.Phase == state.PhaseDone || jobspec.FailedPermanently(why.Class):
		l.requeue(next)
		l.notifyJob(next.ID)
	default:
		l.endJob(next, job.Phase, &facts.Fault{Class: why.Class, Reason: why.Reason, Detail: why.Detail, Causes: why.Causes})
	}
}

// takeOverBookmark is called when a job's plan is accepted. It drops the other unfinished jobs that use the same
// bookmark. Dropping them at submission would be too early: the planner may still refuse the new job, and a
// mistyped command must not destroy their progress.
func (l *Ledger) takeOverBookmark(job *job) {
	for other := range l.state.JobsUsingBookmark(job.Settings) {
		// Streams are dropped later, by dropContinued.
		if other.IsResumable && !other.Settings.Stream {
			l.drop(other)
		}
	}
}

// dropContinued is called when a stream has made its first checkpoint. From then on, the stream no longer needs
// the checkpoints of the ended streams that it continues. dropContinued marks those streams as not retriable, so
// that they can expire.
func (l *Ledger) dropContinued(by *job) {
	s := by.Settings
	for _, old := range l.state.Jobs {
		if !old.IsResumable || !old.Settings.Stream {
			continue
		}
		sameBookmark := old.Settings.User == s.User && jobspec.SameBookmark(old.Settings.Identity, s.Identity)
		if sameBookmark || isReplaced(old, s) {
			l.drop(old)
			l.expireAt(l.usualExpiry(old))
		}
	}
}

// isReplaced reports whether a stream, given by its settings, replaces the job. It is also true if both belong
// to the same chain of replacements.
func isReplaced(job *state.Job, by *facts.Settings) bool {
	return by.Writer != 0 && (uint64(job.ID) == by.Writer || job.Settings.Writer == by.Writer)
}

func (l *Ledger) drop(job *state.Job) {
	l.record(&facts.JobDropped{Job: uint64(job.ID)})
	l.announceEnd(job)
}
