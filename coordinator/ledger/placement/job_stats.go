package placement

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// JobStats is a job's progress in numbers.
type JobStats struct {
	// FinishedBatches counts the finished batches of all stages, without planning, merges and commits.
	// ActiveLeases counts the leases that are running or queued.
	FinishedBatches, ActiveLeases int64
	// WorkDone and WorkTotal are the job's progress. They count the positions of the first stage or, if later stages have
	// a ProgressWeight too, units of that weight.
	WorkDone, WorkTotal model.Position
	// Counters sums the counters of the accepted attempts. The input counts come from the scanning stages, the
	// output counts from the last stage, and the custom counters from all stages.
	Counters *pb.Counters
	// FinishedMerges counts the finished merges. DiscardedAttempts counts the finished attempts that this leader has
	// discarded.
	FinishedMerges, DiscardedAttempts int64
	// SlotTime is the job's slot time.
	SlotTime model.SlotTime
	// MeanBatchRecords and MeanBatchTime are the mean record count and the mean duration of a batch in the scanning
	// stages, or in a later stage of calls if that takes longer. They are 0 until such a batch has finished.
	// For a stream, they are set by SetStreamBatches.
	MeanBatchRecords float64
	MeanBatchTime    model.Duration
	// MeanDelay is the mean time between the starts of the batches that read the input. It is valid only if HasMeanDelay
	// is true, which takes two such batches under this leader.
	MeanDelay    model.Duration
	HasMeanDelay bool
	// Elapsed is the time from the job's submission to its end, or to now. It excludes any time in which the job
	// had ended and was waiting for a retry.
	Elapsed model.Duration
	// WorkingTime is the part of Elapsed in which the job could work. It excludes pauses, the wait for the job's start
	// time, and time without a coordinator.
	WorkingTime model.Duration
	// BytesPerSecond is the speed at which the job reads its input; see MeasureSpeed.
	BytesPerSecond float64
	// IsWaiting means that a live job has no lease, and is not merely between two batches that its delay spaces out.
	IsWaiting bool
	// TimeLeft is the estimated time until the job ends, or negative if that is unknown. The estimate uses the
	// job's speed during its WorkingTime.
	TimeLeft model.Duration
	// StreamStatusText is the status text that a stream's worker has reported.
	StreamStatusText string
	// StreamStatus is the latest report of a stream, or nil.
	StreamStatus *pb.StreamStatus
	// Items is the job's progress in units that users know: files, invocations or records.
	Items ItemProgress
	// RetriedBatchError is the error of a batch that is being retried, if any.
	RetriedBatchError string
	// SpansFailover means that the job ran during a failover, so its retries and repeated records are lower bounds.
	SpansFailover bool

	// batchDelay is a live job's delay, and delayedBatches counts the finished batches to which that applies.
	batchDelay     model.Duration
	delayedBatches int64
}

// unknownTimeLeft is the value of JobStats.TimeLeft if there is no estimate.
const unknownTimeLeft model.Duration = -1

// ComputeJobStats counts what a job has done until now, according to its durable state and the work of its running
// batches, which is indexed by stage. The argument freezes has the outages that the durable state lacks.
func ComputeJobStats(j *state.Job, running map[int]RunningWork, freezes state.Outages, now model.Time) JobStats {
	if j.Phase.HasEnded() {
		now = j.EndedAt
	}
	s := JobStats{
		Counters: &pb.Counters{},
		SlotTime: j.SlotTime,
		Elapsed:  now.Sub(j.SubmittedAt) - j.TimeAwaitingRetry,
		TimeLeft: unknownTimeLeft,
	}
	s.WorkingTime = max(s.Elapsed-idleTime(j, freezes, now), 0)
	if j.Plan == nil {
		return s
	}
	if !j.Phase.HasEnded() {
		s.batchDelay = j.Settings.GetBatchDelay().AsDuration()
	}

	stages := j.Stages[1:] // stage 0 plans the job
	for i, stage := range stages {
		totals := stage.CumulativeTotals()
		if !j.Plan.Stages[i].Commits {
			s.FinishedBatches += totals.BatchCount
		}
		if s.batchDelay > 0 && model.ReadsJobInput(j.Plan, j.Plan.Stages[i]) {
			s.delayedBatches += totals.BatchCount
		}
		s.FinishedMerges += totals.MergeCount
		s.Counters.RecordsSkipped += totals.Counters.GetRecordsSkipped()
		s.Counters.RecordsRepeated += totals.Counters.GetRecordsRepeated()
		model.AddCustomCounters(s.Counters, totals.Counters.GetCustom())
		s.Counters.Notes = note.MergeAttemptNotes(s.Counters.Notes, note.ForClients(totals.Counters.GetNotes())...)
	}

	// Intermediate data is not counted: the output is that of the last stage, and the input that of the scans.
	last := outputStage(j, stages)
	s.Counters.RecordsOut = last.Counters.GetRecordsOut()
	s.Counters.BytesOut = last.Counters.GetBytesOut()
	s.Counters.FilesOut = last.Counters.GetFilesOut()
	for _, stage := range j.ScanStages() {
		totals := stage.CumulativeTotals()
		s.Counters.RecordsIn += totals.Counters.GetRecordsIn()
		s.Counters.BytesIn += totals.Counters.GetBytesIn()
		s.MeanBatchTime += totals.TotalBatchTime
	}

	if n := j.ScanBatchCount(); n > 0 {
		s.MeanBatchRecords = float64(s.Counters.RecordsIn) / float64(n)
		s.MeanBatchTime /= model.Duration(n)
	}
	if j.Settings.GetIsStream() { // the durable state counts a stream's checkpoints, and knows nothing about its batches
		s.SetStreamBatches(nil)
	}

	if !j.Plan.Stages[0].Cut.GetSerial() { // a stream has no total, so it has no progress or remaining time
		s.estimateProgress(j, running)
	}
	return s
}

// idleTime returns for how long a job could not work, because of its user's wish or for lack of a coordinator.
func idleTime(j *state.Job, freezes state.Outages, now model.Time) model.Duration {
	var batchTime model.Duration // the mean time of a batch in the slowest stage
	for _, stage := range j.Stages {
		batchTime = max(batchTime, stage.TotalBatchTime/model.Duration(max(stage.BatchCount, 1)))
	}
	return j.HeldTimeUntil(now) + j.Outages.IdleTime(batchTime) + freezes.IdleTime(batchTime)
}

// SetStreamBatches replaces the statistics of a stream's batches with those that its driver has reported, if any.
func (s *JobStats) SetStreamBatches(batches *workpb.StreamBatches) {
	s.MeanBatchRecords = float64(batches.GetRecords())
	s.MeanBatchTime = batches.GetTime().AsDuration()
	s.MeanDelay = batches.GetDelay().AsDuration()
	s.HasMeanDelay = batches.GetDelay() != nil
}

// outputStage returns the stage that writes the job's output, which is the last stage before any commit stages.
func outputStage(j *state.Job, stages []*state.Stage) *state.Stage {
	n := len(stages) - 1
	for n > 0 && j.Plan.Stages[n].Commits {
		n--
	}
	return stages[n]
}

// ExtrapolateRunTime estimates how long further work will take. The argument is the amount of that work, as a multiple
// of the work done so far.
func (s *JobStats) ExtrapolateRunTime(multiple float64) model.Duration {
	return scaleDuration(s.pacedTimeSince(&ProgressMark{}), multiple)
}

// scaleDuration multiplies a duration, and keeps the result from becoming negative or overflowing.
func scaleDuration(d model.Duration, factor float64) model.Duration {
	return model.Duration(min(float64(max(d, 0))*factor, 1<<62))
}
