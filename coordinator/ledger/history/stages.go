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

// A pb.JobDetail has at most maxStages stages. Each stage shows at most maxSteps steps and maxReads inputs.
const maxStages, maxSteps, maxReads = 100, 16, 32

// stage holds the measurements of one stage that are not part of the job's durable state.
type stage struct {
	begun       bool
	first, last model.Time
	slotTime    time.Duration
	steps       []time.Duration
	bad         batching.Set // the positions of its bad records
	histories   histories
}

func (c *History) stage(n int) *stage {
	for len(c.stages) <= n {
		// A new entry starts with the slot time that the stage has used under earlier leaders.
		c.stages = append(c.stages, stage{slotTime: c.job.Stages[len(c.stages)].Total().Elapsed})
	}
	return &c.stages[n]
}

// peek returns a copy of a stage's history.
func (c *History) peek(n int) stage {
	if n < len(c.stages) {
		return c.stages[n]
	}
	return stage{slotTime: c.job.Stages[n].Total().Elapsed}
}

func (s *stage) addSteps(p *workpb.StagePlan, o *workpb.Outcome) {
	for i, took := range o.StepTimes[:min(len(o.StepTimes), len(p.Steps), maxSteps)] {
		if i == len(s.steps) {
			s.steps = append(s.steps, 0)
		}
		s.steps[i] += max(took.AsDuration(), 0)
	}
}

// shownStages returns the indexes of the stages to show, in ascending order. If there are more than maxStages, it
// prefers the open stages, and then the slowest stages.
func (c *History) shownStages() []int {
	var first, others []int
	open := c.job.Open()
	for n := 1; n < len(c.job.Stages); n++ {
		if slices.Contains(open, n) {
			first = append(first, n)
		} else {
			others = append(others, n)
		}
	}
	slices.SortStableFunc(others, func(a, b int) int { return cmp.Compare(c.peek(b).slotTime, c.peek(a).slotTime) })
	all := append(first, others...)
	return slices.Sorted(slices.Values(all[:min(len(all), maxStages)]))
}

func (c *History) stageStats(running []Running, at model.Time) (list []*pb.StageStats) {
	for _, n := range c.shownStages() {
		g, s := c.job.Stages[n], c.peek(n)
		m := &pb.StageStats{
			Index:   uint32(n),
			Name:    stageName(c.job.Plan, n),
			Reads:   readStages(c.job.Plan, n),
			Done:    g.Complete(),
			Batches: g.Total().Batches,
		}
		m.Counters = model.Add(nil, g.Total().Sum)
		if m.Counters != nil {
			// the job's status already has their totals
			m.Counters.Custom = nil
			m.Counters.Notes = nil
		}
		for _, x := range running {
			if x.stage == n {
				m.Running++
				s.slotTime += at.Sub(x.began) * time.Duration(x.slots)
				s.last = at
			}
		}
		m.SlotTime = durationpb.New(s.slotTime)
		m.Elapsed = model.Limit(s.last.Sub(s.first))
		steps := c.job.StagePlan(n).Steps
		for i, step := range steps[:min(len(steps), maxSteps)] {
			m.Steps = append(m.Steps, &pb.StepStats{Name: shortName(stepName(step))})
			if i < len(s.steps) {
				m.Steps[i].Time = durationpb.New(s.steps[i])
			}
		}
		list = append(list, m)
	}
	return list
}

// readStages returns the numbers of the stages whose outputs stage n reads, without duplicates.
func readStages(p *workpb.Plan, n int) (stages []uint32) {
	for _, r := range model.Reads(p, n) {
		stages = append(stages, r.Stages...)
	}
	slices.Sort(stages)
	stages = slices.Compact(stages)
	return stages[max(len(stages)-maxReads, 0):]
}
