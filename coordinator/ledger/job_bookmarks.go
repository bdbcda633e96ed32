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

// liveJobUsingBookmark returns the live job that already uses the bookmark of the given settings, or 0 if there is
// none. A stream does not conflict with the streams that replace it, because they share its bookmark.
func (l *Ledger) liveJobUsingBookmark(settings *facts.JobSettings) model.JobID {
	for job := range l.state.JobsUsingBookmark(settings) {
		if !job.Phase.HasEnded() && !isReplacedByStream(job, settings) {
			return job.ID
		}
	}
	return 0
}

// livePreviousIncrementalRun returns the live job that must finish before this job can start, or nil.
func (l *Ledger) livePreviousIncrementalRun(job *job) *job {
	if job.Settings.ContinuedJob == 0 {
		return nil
	}
	return l.liveJobs[model.JobID(job.Settings.ContinuedJob)]
}

// propagateEndToBookmarkJobs is called when a job ends. A new job may wait while an earlier job of its bookmark is
// continued. The user sees the two jobs as one run, so if either fails or is cancelled, the other ends too.
func (l *Ledger) propagateEndToBookmarkJobs(job *job) {
	if earlier := l.livePreviousIncrementalRun(job); earlier != nil {
		l.handleJobCancelled(JobCancelled{Job: earlier.ID, Reason: "the run that continued it has ended"})
	}

	next := l.liveJobs[l.liveJobUsingBookmark(job.Settings)]
	if next == nil || next.Settings.ContinuedJob != uint64(job.ID) {
		return
	}

	// Continuing the earlier job can't help after a permanent failure, so the new job starts, as it does after a
	// success.
	failure := job.Failure
	if job.Phase == state.PhaseDone || jobspec.FailedPermanently(failure.Class) {
		l.requeueJob(next)
		l.notifyJobChanged(next.ID)
		return
	}
	l.endJob(next, job.Phase, &facts.JobFailure{
		Class: failure.Class, Reason: failure.Reason, Detail: failure.Detail, ReasonNotes: failure.ReasonNotes,
	})
}

// takeOverBookmark is called when a job's plan is accepted. It drops the other unfinished jobs that use the same
// bookmark. Dropping them at submission would be too early: the planner may still refuse the new job, and a
// mistyped command must not destroy their progress.
func (l *Ledger) takeOverBookmark(job *job) {
	for other := range l.state.JobsUsingBookmark(job.Settings) {
		// Streams are dropped later, by expirePredecessorStreams.
		if other.IsResumable && !other.Settings.IsStream {
			l.dropJobProgress(other)
		}
	}
}

// expirePredecessorStreams is called when a stream has made its first checkpoint. From then on, the stream no longer
// needs the checkpoints of the ended streams that it continues. expirePredecessorStreams marks those streams as not
// retriable, so that they can expire.
func (l *Ledger) expirePredecessorStreams(successor *job) {
	settings := successor.Settings
	for _, old := range l.state.Jobs {
		if !old.IsResumable || !old.Settings.IsStream {
			continue
		}
		sameBookmark := old.Settings.User == settings.User && jobspec.SameBookmark(old.Settings.Identity, settings.Identity)
		if sameBookmark || isReplacedByStream(old, settings) {
			l.dropJobProgress(old)
			l.scheduleJobExpiry(l.defaultJobExpiry(old))
		}
	}
}

// isReplacedByStream reports whether a stream, given by its settings, replaces the job. It is also true if both
// belong to the same chain of replacements.
func isReplacedByStream(job *state.Job, replacement *facts.JobSettings) bool {
	writer := replacement.WriterJob // identifies the chain
	return writer != 0 && (uint64(job.ID) == writer || job.Settings.WriterJob == writer)
}

func (l *Ledger) dropJobProgress(job *state.Job) {
	l.logFact(&facts.JobProgressDropped{Job: uint64(job.ID)})
	l.announceJobEnd(job)
}
