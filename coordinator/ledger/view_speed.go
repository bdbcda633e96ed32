package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// This file measures how far a job has come and how fast it is. All clients show these figures, and compute none of
// their own.

const (
	// speedSampleInterval is the shortest interval at which a job's speed meter is updated, unless a stage ends.
	speedSampleInterval = time.Second
	// minFreezeCountedAsOutage is how long the leader must be frozen before that time is not counted as working time.
	minFreezeCountedAsOutage = 5 * time.Second
)

// buildProgressView returns a view that has only a job's counts and times, along with the work of its running batches.
func (l *Ledger) buildProgressView(durableJob *state.Job, at model.Time) (placement.JobView, map[int]placement.RunningWork) {
	var freezes state.Outages
	if h := l.findJobHistory(durableJob.ID); h != nil {
		freezes = h.LeaderFreezes
	}
	job := l.liveJobs[durableJob.ID]
	running := l.runningWorkByStage(job, at)
	view := placement.JobView{Job: durableJob, Stats: placement.ComputeJobStats(durableJob, running, freezes, at)}

	var layout *batching.Layout // of stage 1, the first after planning
	if job != nil && job.openStageAt(1) != nil {
		layout = job.openStageAt(1).layout
	}
	view.Stats.Items = view.CountItemProgress(layout, running)
	return view, running
}

// addSpeedToView sets the speed of a live job. A stream's driver measures the speed itself, and also reports the records
// that no checkpoint covers yet.
func addSpeedToView(view *placement.JobView, job *job) {
	stage := job.oldestOpenStage()
	switch driver := stage.driverLease(); {
	case driver != nil:
		view.Stats.Items.Done += driver.lastProgress.GetRecords()
		view.Stats.Items.PerSecond = stage.streamStatus.GetRecordsPerSecond()
	case !job.IsPaused && !view.Stats.IsWaiting && !job.Settings.IsStream:
		view.Stats.MeasureSpeed(job.speed)
	}
}

// sampleSpeed updates a job's speed meter after a batch of the given stage has finished.
func (l *Ledger) sampleSpeed(stage *stage) {
	job := stage.job
	isYoung := l.now.Sub(job.SubmittedAt) < speedSampleInterval // most small jobs are never sampled
	isDue := l.now.Sub(job.speedSampledAt) >= speedSampleInterval || stage.durable.IsComplete()
	if isYoung || !isDue || job.Phase.HasEnded() || job.Settings.IsStream {
		return
	}
	job.speedSampledAt = l.now
	view, running := l.buildProgressView(job.Job, l.now)
	job.speed.Record(&view, running)
}

// recordLeaderFreeze keeps a long freeze of the leader out of the working time of the live jobs.
func (l *Ledger) recordLeaderFreeze(length time.Duration) {
	if length < minFreezeCountedAsOutage {
		return
	}
	for _, job := range l.liveJobs {
		if !job.IsPaused && l.now >= job.StartsAt() {
			job.history.LeaderFreezes.Add(length)
		}
	}
}
