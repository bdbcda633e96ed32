package placement

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
)

// A job's progress is the share of its slot time that it has already spent. The planner can only guess how that time is
// divided among the stages, and may be wrong by orders of magnitude: a sort of 2,000 lines takes milliseconds, whereas
// the function after it may take a second for each line. The guess for a stage is therefore replaced by a measurement
// as soon as there is one.

// RunningWork is what the running batches of a stage have done so far.
type RunningWork struct {
	Batches   int
	Positions float64 // an estimate of the positions that they have processed
	Records   int64
	// Time is the total running time of those batches that have processed any positions.
	Time model.Duration
}

// stageEstimate is the estimated size of a stage, and how much of it is done.
type stageEstimate struct {
	// size is the slot time of the whole stage, in seconds. If no stage of the job has been measured, it is the stage's
	// ProgressWeight.
	size         float64
	fractionDone float64
	isMeasured   bool
}

// estimateStages returns an estimate for each of a job's stages, indexed like Job.Stages. Planning has no size.
func estimateStages(j *state.Job, running map[int]RunningWork) []stageEstimate {
	estimates := make([]stageEstimate, len(j.Stages))
	var measuredSeconds, measuredWeight float64
	for n := 1; n < len(j.Stages); n++ {
		estimates[n] = measureStage(j, n, running[n])
		if estimates[n].isMeasured {
			measuredSeconds += estimates[n].size
			measuredWeight += float64(j.Stages[n].ProgressWeight)
		}
	}

	// Convert the planned weights of the other stages to seconds.
	secondsPerWeight := 1.0
	if measuredWeight > 0 {
		secondsPerWeight = measuredSeconds / measuredWeight
	}
	for n := 1; n < len(j.Stages); n++ {
		if !estimates[n].isMeasured {
			estimates[n].size = secondsPerWeight * float64(j.Stages[n].ProgressWeight)
		}
	}

	// A stage of calls that follows a collecting stage, such as a small sort, was planned with almost no weight. Without
	// this correction, the job would seem to be done until the first call returns.
	if n, ok := unmeasuredCallStage(j, estimates); ok {
		estimates[n].size = max(estimates[n].size, state.UserCodeWeightFactor*measuredSeconds)
	}
	return estimates
}

// measureStage extrapolates a stage's slot time from its finished batches, or else from its running batches.
func measureStage(j *state.Job, n int, running RunningWork) stageEstimate {
	stage := j.Stages[n]
	if stage.IsComplete() {
		return stageEstimate{size: stage.TotalBatchTime.Seconds(), fractionDone: 1, isMeasured: stage.TotalBatchTime > 0}
	}

	expected := max(j.ExpectedPositionCount(n), 1)
	done := float64(stage.DoneRanges.PositionCount)
	e := stageEstimate{fractionDone: min((done+running.Positions)/expected, 1)}
	switch {
	case done > 0:
		e.size = stage.TotalBatchTime.Seconds() * expected / done
	case running.Positions > 0:
		e.size = running.Time.Seconds() * expected / running.Positions
	}
	e.isMeasured = e.size > 0
	return e
}

// unmeasuredCallStage returns the job's current stage, and reports whether that stage calls the user's code on the
// records of earlier stages and has not been measured yet.
func unmeasuredCallStage(j *state.Job, estimates []stageEstimate) (int, bool) {
	n, stage := j.FirstIncompleteStage()
	return n, stage != nil && model.ReadsUpstreamRecords(j.StagePlan(n)) && !estimates[n].isMeasured
}

// estimateProgress sets the job's progress and its time left, and makes the batch figures describe its slowest stage.
func (s *JobStats) estimateProgress(j *state.Job, running map[int]RunningWork) {
	estimates := estimateStages(j, running)
	var done, total float64
	for n, e := range estimates {
		done += e.size * e.fractionDone
		total += e.size
		s.WorkTotal += model.Position(j.Stages[n].ProgressWeight)
	}

	if first := j.Stages[1]; s.WorkTotal == model.Position(first.ProgressWeight) {
		s.WorkTotal = first.PositionCount
		s.WorkDone = min(first.DoneRanges.PositionCount+model.Position(running[1].Positions), s.WorkTotal)
		done, total = float64(s.WorkDone), float64(s.WorkTotal)
	} else if total > 0 {
		s.WorkDone = model.Position(float64(s.WorkTotal) * (done / total))
	}

	_, awaitsFirstCall := unmeasuredCallStage(j, estimates)
	switch {
	case j.Phase.HasEnded():
		s.TimeLeft = 0
	case done > 0 && !awaitsFirstCall:
		s.TimeLeft = s.estimateTimeLeft(j, (total-done)/done, estimates, running)
	}
	s.describeSlowestCallStage(j, estimates)
}

// estimateTimeLeft estimates the job's remaining time from its speed so far. workLeft is the remaining work, as a
// multiple of the work done.
func (s *JobStats) estimateTimeLeft(j *state.Job, workLeft float64, estimates []stageEstimate, running map[int]RunningWork) model.Duration {
	n, stage := j.FirstIncompleteStage()
	if n == 0 || stage == nil {
		return s.ExtrapolateRunTime(workLeft)
	}

	// A stage with a LIMIT ends as soon as it has produced enough records.
	if limit, produced := j.StagePlan(n).PrefixLimit, stage.DonePrefixRecords; limit != nil {
		if produced > 0 && produced < *limit {
			workLeft = min(workLeft, float64(*limit-produced)/float64(produced))
		}
		return s.ExtrapolateRunTime(workLeft)
	}

	// The earlier stages may have used many more slots than the current one, as a scan does before a function with -j 1.
	// The speed so far is then too optimistic, so also divide the stage's remaining time among its running batches.
	timeLeft := s.ExtrapolateRunTime(workLeft)
	if e, batches := estimates[n], running[n].Batches; n > 1 && e.isMeasured && batches > 0 && !j.IsPipelineProducer(n) {
		timeLeft = max(timeLeft, model.Duration(e.size*(1-e.fractionDone)/float64(batches)*float64(time.Second)))
	}
	return timeLeft
}

// ProgressMark is how far a job had come at some moment.
type ProgressMark struct {
	workingTime     model.Duration
	delayedBatches  int64
	items           ItemProgress
	bytes           int64
	fractionByStage []float64 // the fraction of each stage that was done
}

// MarkProgress returns how far a job has come.
func (v *JobView) MarkProgress(running map[int]RunningWork) *ProgressMark {
	s := &v.Stats
	mark := &ProgressMark{workingTime: s.WorkingTime, delayedBatches: s.delayedBatches, items: s.Items, bytes: s.Counters.BytesIn}
	for _, e := range estimateStages(v.Job, running) {
		mark.fractionByStage = append(mark.fractionByStage, e.fractionDone)
	}
	return mark
}

// EstimateTimeLeftSince estimates the remaining time from the job's speed since a mark, at which its pace was changed.
// It leaves the estimate alone for a stage with a LIMIT, which ends before its input does.
func (s *JobStats) EstimateTimeLeftSince(mark *ProgressMark, j *state.Job, running map[int]RunningWork) {
	current, stage := j.FirstIncompleteStage()
	if s.TimeLeft == unknownTimeLeft || stage == nil || current == 0 || j.StagePlan(current).PrefixLimit != nil {
		return
	}

	var gained, left float64
	for n, e := range estimateStages(j, running) {
		before := 0.0
		if n < len(mark.fractionByStage) {
			before = mark.fractionByStage[n]
		}
		gained += e.size * max(e.fractionDone-before, 0)
		left += e.size * (1 - e.fractionDone)
	}
	s.TimeLeft = unknownTimeLeft
	if gained > 0 {
		s.TimeLeft = scaleDuration(s.pacedTimeSince(mark), left/gained)
	}
}

// describeSlowestCallStage replaces the batch figures of the scanning stages with those of a later stage of calls, if
// that stage takes longer.
func (s *JobStats) describeSlowestCallStage(j *state.Job, estimates []stageEstimate) {
	var longest float64
	for n := range j.ScanStages() {
		longest += estimates[n].size
	}

	current, _ := j.FirstIncompleteStage()
	for n, e := range estimates {
		hasBegun := n <= current || e.isMeasured
		if !callsOnUpstreamOutput(j, n) || !hasBegun || e.size <= longest {
			continue
		}
		longest = e.size
		totals := j.Stages[n].CumulativeTotals()
		batches := max(totals.BatchCount, 1)
		s.MeanBatchRecords = float64(totals.Counters.GetRecordsIn()) / float64(batches)
		s.MeanBatchTime = totals.TotalBatchTime / model.Duration(batches)
	}
}

// callsOnUpstreamOutput reports whether a stage calls a program or function on the output of earlier stages.
func callsOnUpstreamOutput(j *state.Job, n int) bool {
	plan := j.StagePlan(n)
	return plan.GetCalls() != nil && !model.IsScanStage(plan)
}
