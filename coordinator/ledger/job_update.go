package ledger

import (
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// An update changes a live job's priority, weight or limits. It ends no lease, so all that the ledger has derived from
// the old settings must be adjusted in place.

// handleJobUpdated logs a job's revised settings, and schedules the job by them from now on.
func (l *Ledger) handleJobUpdated(e JobUpdated) ResponseCode {
	job := l.liveJobs[e.Job]
	switch {
	case l.state.Job(e.Job) == nil:
		return ResponseJobNotFound
	case job == nil:
		return ResponseJobEnded
	case !l.hasMemoryForRevisedJob(job.Job, e.Revision):
		return ResponseMemoryFull
	}

	l.logFact(&facts.JobRevised{Job: uint64(e.Job), Revision: e.Revision})

	job.shape = "" // the spec has changed
	l.reviseFairShare(job)
	job.stepLimits = job.StepLimits()
	l.reviseRateLimiters(job)
	for _, stage := range job.openStages {
		stage.limits = l.stageBatchLimits(stage)
		stage.initLeaseThrottle()
		stage.initBottleneckMetrics() // so that the advice is about the new limits
	}
	job.history.ResetMeanDelay()
	view, running := l.buildProgressView(job.Job, l.now)
	job.progressAtLastUpdate = view.MarkProgress(running)
	job.speed.Reset(job.progressAtLastUpdate)

	l.requeueJobAfterDelay(job)
	l.requeueJob(job)
	l.needsOfferToAllWorkers = true
	l.notifyJobChanged(e.Job)
	return ResponseOK
}

// reviseFairShare applies a job's new priority and weight. The caller must then requeue the job.
func (l *Ledger) reviseFairShare(job *job) {
	share := l.getOrCreateFairShare(job)
	weight := weightThousandths(job.Settings)
	if share == job.fairShare && weight == job.weightThousandths {
		return
	}
	if job.queue != nil {
		l.dequeueJob(job)
	}

	// If the job is ahead of its fair share, keep that lead, rescaled to the new weight. If its priority has changed, it
	// starts level with its new share, like a new job.
	advance := 0.0
	if share == job.fairShare {
		advance = max(job.settledVirtualTime()-share.virtualClock, 0) * float64(job.weightThousandths)
	}
	job.virtualTime = share.virtualClock + (advance+float64(job.activeLeaseCostNanos))/float64(weight)
	job.weightThousandths = weight

	job.fairShare.leaseCount -= job.leaseCount
	share.leaseCount += job.leaseCount
	job.fairShare = share
}
