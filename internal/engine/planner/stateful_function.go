package planner

import (
	"cmp"
	"context"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A function with `state_by` keeps a state for each key, so one process must receive all records of a key, in order. In
// a stream that process is the driver, and in a finite job the function runs in a stage with a single batch.

// prepareStatefulFunction checks that a function with state can run here, and collects its input into one batch.
func (b *stageBuilder) prepareStatefulFunction(ctx context.Context, step *workpb.PythonStep) error {
	if !jobspec.HasKeyedState(step.GetOptions()) {
		return nil
	}

	unordered, err := b.restoreInputOrder(ctx)
	switch {
	case err != nil:
		return err
	case step.GetAsync():
		return processor.Fatal("stage %s: a function with state can't be async, because the calls for a key must not overlap: "+
			"do the waiting in another function before or after it", b.stageName)
	case unordered != "":
		return processor.Fatal("stage %s: a join or a subquery can change the order of a key's records, which a function with state "+
			"relies on: join after the function, or end the query with ORDER BY (in a stream, over batch in place of input)", unordered)
	case b.spec.GetFollow() == nil:
		b.collectIntoOneBatch(protocol.SingleBatchReasonPrefix + "the function keeps a state for each key")
	}
	return nil
}

// checkStatefulNotGrouped refuses a stream that has a function with state, and groups or a DISTINCT too. These need a
// replay after a crash, which would call the function again.
func (b *stageBuilder) checkStatefulNotGrouped() error {
	if stateKeyColumns(b.spec) != "" && (b.grouping != nil || b.distinct != nil) {
		return processor.Fatal("a stream that has a function with state can't also have GROUP BY, a window or DISTINCT: " +
			"do that in the function, or in a second stream that reads this one's output")
	}
	return nil
}

// splitAtStatefulFunction assigns a stream's function with state, and the steps after it, to the driver.
func splitAtStatefulFunction(stage *workpb.StagePlan, step *workpb.StreamStep) {
	at := slices.IndexFunc(step.GetRows(), func(s *workpb.Step) bool { return jobspec.HasKeyedState(s.GetPython().GetOptions()) })
	if at >= 0 {
		step.Stateful = step.GetRows()[at:]
		step.Rows = step.GetRows()[:at]
		stage.Reason = "records are processed as they come, with the state of their key"
	}
}

// stateKeyColumns returns the columns by which a stream keeps states, or "" if it has no function with state.
func stateKeyColumns(spec *pb.JobSpec) string {
	for _, s := range jobspec.FlattenedStages(spec) {
		if o := s.GetPythonOptions(); jobspec.HasKeyedState(o) {
			return strings.Join(o.GetStateBy(), ",")
		}
	}
	return ""
}

// pinStateKeyColumns refuses a stream that would lose the states of the job that it continues or replaces. Any other
// change keeps them.
func (p *planner) pinStateKeyColumns() error {
	const entry = "the key of the states"
	key := stateKeyColumns(p.spec)

	earlier := ""
	for _, s := range p.job.GetPlan().GetStages() {
		for _, step := range jobspec.UserCodeSteps(s.GetSteps()) {
			earlier = cmp.Or(earlier, strings.Join(step.GetPython().GetOptions().GetStateBy(), ","))
		}
	}
	if draft := p.bookmark; draft != nil {
		earlier = cmp.Or(earlier, draft.BaseCommit.GetDefinition()[entry])
		if key != "" {
			draft.Definition[entry] = key
		}
	}

	switch {
	case earlier == "": // there are no states to lose
	case key != earlier:
		return processor.Fatal("the stream has states for the key %s, which this job would lose: keep --state-by %[1]s, "+
			"or start a new stream with its own output", earlier)
	case p.isStreamUpdate() && p.spec.GetSource().GetSince() != nil:
		return processor.Fatal("an update keeps the function's states, so it can't read the input again: leave out --since")
	}
	return nil
}
