package ledger

import (
	"maps"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// Metrics are the metrics of all jobs together.
type Metrics struct {
	Counters
	// JobsByState counts the known jobs by state.
	JobsByState map[pb.JobState]int
	// ReadyBatches counts the batches that are cut and wait for a worker. LeasedBatches counts the batches that have a
	// worker.
	ReadyBatches, LeasedBatches int
	// LongestQueueWait is the longest time that any currently queued job has been waiting for a lease.
	LongestQueueWait model.Duration
}

// Counters are counters since this leader started. They never decrease.
type Counters struct {
	// EndedJobsByState counts the ended jobs by state.
	EndedJobsByState map[pb.JobState]int64
	// FinishedBatches counts the finished batches, without planning, merges and commits.
	FinishedBatches int64
	// FailedAttemptsByClass counts the failed attempts by class.
	FailedAttemptsByClass map[model.OutcomeClass]int64
	// InputRecords and InputBytes count the source input of the attempts whose results were accepted.
	InputRecords, InputBytes int64
	// SlotTime is the total slot time that jobs have spent. A job's slot time is added here when it is written to the
	// log.
	SlotTime model.SlotTime
}

func (c *Counters) countEndedJob(jobState pb.JobState) {
	if c.EndedJobsByState == nil {
		c.EndedJobsByState = map[pb.JobState]int64{}
	}
	c.EndedJobsByState[jobState]++
}

func (c *Counters) countFailedAttempt(class model.OutcomeClass) {
	if c.FailedAttemptsByClass == nil {
		c.FailedAttemptsByClass = map[model.OutcomeClass]int64{}
	}
	c.FailedAttemptsByClass[class]++
}

// Metrics returns the metrics as of the given time.
func (l *Ledger) Metrics(at model.Time) Metrics {
	metrics := Metrics{Counters: l.counters, JobsByState: map[pb.JobState]int{}}
	metrics.EndedJobsByState = maps.Clone(metrics.EndedJobsByState)
	metrics.FailedAttemptsByClass = maps.Clone(metrics.FailedAttemptsByClass)
	// Idle time is not summed over the jobs, because their idle times overlap.
	metrics.SlotTime.Idle = l.totalIdleSlotTime + max(at.Sub(l.now), 0)*time.Duration(l.fleet.FreeSlots)

	for _, job := range l.state.Jobs {
		metrics.JobsByState[job.ClientVisibleState()]++
	}
	for _, job := range l.liveJobs {
		metrics.LeasedBatches += job.leaseCount
		for _, stage := range job.openStages {
			metrics.ReadyBatches += len(stage.readyBatches)
		}
		if job.queue != nil && !job.user.isAtQuota() {
			metrics.LongestQueueWait = max(metrics.LongestQueueWait, at.Sub(job.awaitingLeaseSince))
		}
	}
	return metrics
}

// StreamMetrics are the metrics of one stream. Its counts grow at each checkpoint.
type StreamMetrics struct {
	Job       model.JobID
	HasFailed bool
	// Lag is how far the results are behind the input; 0 if the stream is paused or has failed.
	Lag model.Duration
	// LateRecords is the number of late records, and DeadLetters is the number of bad records.
	LateRecords, DeadLetters int64
}

// StreamMetrics returns the metrics of the streams that are live, or have failed and wait for a retry.
func (l *Ledger) StreamMetrics(at model.Time) (list []StreamMetrics) {
	for _, job := range l.state.Jobs {
		failed := job.IsStreamAwaitingRetry()
		if !job.Settings.IsStream || job.Phase.HasEnded() && !failed {
			continue
		}

		counters := placement.ComputeJobStats(job, nil, state.Outages{}, at).Counters
		metrics := StreamMetrics{
			Job:         job.ID,
			HasFailed:   failed,
			LateRecords: counters.GetCustom()["late"],
			DeadLetters: counters.GetRecordsSkipped(),
		}
		if live := l.liveJobs[job.ID]; live != nil && !failed && !job.IsPaused {
			metrics.Lag = live.streamLag(at)
		}
		list = append(list, metrics)
	}
	return list
}

// streamLag returns a stream's lag, as reported by its driver. There is no reliable report while the stream has no
// driver, or while its drivers keep failing. The lag is then assumed to grow with the clock.
func (j *job) streamLag(at model.Time) model.Duration {
	stage := j.oldestOpenStage()
	lag := stage.streamStatus.GetLag().AsDuration()
	if j.queue != nil && j.leaseCount == 0 {
		lag += at.Sub(j.awaitingLeaseSince)
	}
	if batches := stage.batches.List; len(batches) > 0 && batches[0].Value.failure().FirstFailedAt > 0 {
		lag = max(lag, at.Sub(batches[0].Value.failure().FirstFailedAt))
	}
	return lag
}

func (l *Ledger) addFactToCounters(f state.Fact) {
	counters := &l.counters
	switch f := f.(type) {
	case *facts.JobEnded:
		counters.SlotTime.Add(model.SlotTimeFromProto(f.SlotTime))
	case *facts.JobRestarted:
		counters.SlotTime.Add(model.SlotTimeFromProto(f.SlotTime))
	case *facts.RangeDone:
		counters.SlotTime.Add(model.SlotTimeFromProto(f.SlotTime))
		if f.Kind == model.KindMerge || f.Range.Stage == 0 { // stage 0 plans the job
			return
		}

		stagePlan := l.state.Job(model.JobID(f.Range.Job)).StagePlan(int(f.Range.Stage))
		if !stagePlan.Commits {
			counters.FinishedBatches++
		}
		if model.IsScanStage(stagePlan) {
			counters.InputRecords += f.Counters.GetRecordsIn()
			counters.InputBytes += f.Counters.GetBytesIn()
		}
	}
}
