package planner

import (
	"fmt"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The steps of one stage can each have their own rate and timeout. But the coordinator counts and retries whole
// batches, so a step with a different concurrency or different retries gets its own stage.

// limits returns the steps' limits to plan with. If the job records the limits of an earlier plan, these take
// precedence over the spec's.
func (p *planner) limits() jobspec.StepLimits {
	if planned := p.job.GetPlannedStepLimits(); len(planned) > 0 {
		return planned
	}
	return jobspec.AllLimits(p.spec)
}

// admitsLimits reports whether the steps of the current stage have the same concurrency and retries as the user's
// stage that is being added.
func (b *builder) admitsLimits() bool {
	all := b.limits()
	own := all.OfStep(&workpb.Step{JobStage: b.numberOf(b.last.stage)})
	return !slices.ContainsFunc(jobspec.UsersSteps(b.current.GetSteps()), func(step *workpb.Step) bool {
		other := all.OfStep(step)
		return other.GetConcurrency() != own.GetConcurrency() || !jobspec.SameRetries(other, own)
	})
}

// separateLimits begins a new stage if the next step's concurrency or retries differ from those of the current
// stage. But a new stage has different batch boundaries. So if the result depends on the boundaries, the steps
// stay together, and checkLimits deals with the conflict.
func (b *builder) separateLimits() {
	switch {
	case b.admitsLimits(), b.spec.GetFollow() != nil, b.keepsItems():
	case b.isOneBatch():
		b.current.Name = b.input.name
		b.end()
	case b.isPiped(b.last.stage), b.isPiped(b.next):
	default:
		b.current.Name = b.input.name
		b.begin(b.partitioned(b.forwarded()), b.flow)
		b.spreadAnswer = true
	}
}

// isPiped reports whether s is a program that reads the batches of the previous stage. The stage s may be nil.
func (b *builder) isPiped(s *pb.Stage) bool {
	return s.GetCommand() != "" && jobspec.InvocationsOf(b.spec, s) == jobspec.InvocationsPerBatch && jobspec.Forwards(s.GetExchange())
}

// checkLimits refuses a plan in which a step's limits can't be enforced.
func (p *planner) checkLimits(stages []*workpb.StagePlan) error {
	if conflict := p.limits().Conflict(stages); conflict != "" {
		return processor.Fatal("%s: set it for both, or before the first step. Steps work together "+
			"if a program reads their output on standard input, with --output-name or {out}, and in a stream", conflict)
	}
	if i := slices.IndexFunc(stages, p.limits().Uneven); i >= 0 && p.deps.FleetSlots > 0 {
		p.addNote(note.SharedConcurrency.New("stage", stages[i].GetName(), "most", fmt.Sprint(p.limits().OfBatches(stages[i]).GetConcurrency())))
	}
	return nil
}
