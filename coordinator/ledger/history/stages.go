package history

import (
	"cmp"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A pb.JobDetail has at most maxShownStages stages. Each stage shows at most maxShownSteps steps and maxShownReads
// inputs.
const maxShownStages, maxShownSteps, maxShownReads = 100, 16, 32

// stageHistory holds the measurements of one stage that are not part of the job's durable state.
type stageHistory struct {
	hasBegun                     bool
	firstStartedAt, lastActiveAt model.Time
	slotTime                     time.Duration
	stepTimes                    []time.Duration
	badRecordPositions           batching.PositionSet // the positions of its bad records
	earlierAttempts              attemptSummariesByRange
}

// getOrAddStage returns the history of stage n for modification. The pointer is valid until a later stage is added.
func (h *History) getOrAddStage(n int) *stageHistory {
	for len(h.stages) <= n {
		// A new entry starts with the slot time that the stage has used under earlier leaders.
		h.stages = append(h.stages, stageHistory{slotTime: h.job.Stages[len(h.stages)].CumulativeTotals().TotalBatchTime})
	}
	return &h.stages[n]
}

// stageHistoryOrDefault returns a copy of a stage's history, without adding an entry for a stage that has not begun.
func (h *History) stageHistoryOrDefault(n int) stageHistory {
	if n < len(h.stages) {
		return h.stages[n]
	}
	return stageHistory{slotTime: h.job.Stages[n].CumulativeTotals().TotalBatchTime}
}

// addStepTimes adds the time that a finished batch has spent in each step.
func (s *stageHistory) addStepTimes(p *workpb.StagePlan, o *workpb.Outcome) {
	for i, took := range o.StepTimes[:min(len(o.StepTimes), len(p.Steps), maxShownSteps)] {
		if i == len(s.stepTimes) {
			s.stepTimes = append(s.stepTimes, 0)
		}
		s.stepTimes[i] += max(took.AsDuration(), 0)
	}
}

// stagesToShow returns the indexes of the stages to show, in ascending order. If there are more than maxShownStages, it
// prefers the open stages, and then the slowest stages.
func (h *History) stagesToShow() []int {
	var first, others []int
	open := h.job.OpenStages()
	for n := 1; n < len(h.job.Stages); n++ {
		if slices.Contains(open, n) {
			first = append(first, n)
		} else {
			others = append(others, n)
		}
	}

	slices.SortStableFunc(others, func(a, b int) int {
		return cmp.Compare(h.stageHistoryOrDefault(b).slotTime, h.stageHistoryOrDefault(a).slotTime)
	})
	all := append(first, others...)
	return slices.Sorted(slices.Values(all[:min(len(all), maxShownStages)]))
}

// buildStageStats returns the statistics of the stages to show.
func (h *History) buildStageStats(running []RunningAttempt, now model.Time) (list []*pb.StageStats) {
	for _, n := range h.stagesToShow() {
		durable := h.job.Stages[n]
		stats := &pb.StageStats{
			Index:    uint32(n),
			Name:     stageDisplayName(h.job.Plan, n),
			Reads:    upstreamStages(h.job.Plan, n),
			Done:     durable.IsComplete(),
			Batches:  durable.CumulativeTotals().BatchCount,
			Counters: model.AddCounters(nil, durable.CumulativeTotals().Counters),
		}
		if stats.Counters != nil {
			// The job's status already has the totals of these.
			stats.Counters.Custom = nil
			stats.Counters.Notes = nil
		}

		// Add the running attempts to a copy, because the history counts an attempt only when it ends.
		measured := h.stageHistoryOrDefault(n)
		for _, attempt := range running {
			if attempt.stage == n {
				stats.Running++
				measured.slotTime += now.Sub(attempt.startedAt) * time.Duration(attempt.slots)
				measured.lastActiveAt = now
			}
		}
		stats.SlotTime = durationpb.New(measured.slotTime)
		stats.Elapsed = model.DurationOrNil(measured.lastActiveAt.Sub(measured.firstStartedAt))

		steps := h.job.StagePlan(n).Steps
		for i, step := range steps[:min(len(steps), maxShownSteps)] {
			stats.Steps = append(stats.Steps, &pb.StepStats{Name: truncateName(stepDisplayName(step))})
			if i < len(measured.stepTimes) {
				stats.Steps[i].Time = durationpb.New(measured.stepTimes[i])
			}
		}
		list = append(list, stats)
	}
	return list
}

// upstreamStages returns the numbers of the stages whose outputs stage n reads, without duplicates.
func upstreamStages(p *workpb.Plan, n int) (stages []uint32) {
	for _, r := range model.StageReads(p, n) {
		stages = append(stages, r.Stages...)
	}
	slices.Sort(stages)
	stages = slices.Compact(stages)
	return stages[max(len(stages)-maxShownReads, 0):]
}
