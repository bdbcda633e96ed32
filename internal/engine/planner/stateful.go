package planner

import (
	"cmp"
	"slices"
	"strings"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A function with `state_by` needs all records of a key, in their order, in one place. In a stream that is the driver,
// and otherwise a stage with a single batch.

// prepareState brings all records to one place, if a function has state.
func (b *builder) prepareState(step *workpb.PythonStep) error {
	switch {
	case !jobspec.HasState(step.GetOptions()):
	case step.GetAsync():
		return processor.Fatal("stage %s: a function with state can't be async, because the calls for a key must not overlap: "+
			"do the waiting in another function before or after it", b.name)
	case b.joinedIn != "":
		return processor.Fatal("stage %s: a join or a subquery can change the order of a key's records, which a function with state "+
			"relies on: join after the function, or end the query with ORDER BY (in a stream, over batch in place of input)", b.joinedIn)
	case b.spec.GetFollow() == nil:
		b.collect(protocol.OneBatchLabel + "the function keeps a state for each key")
	}
	return nil
}

// checkOnlyState refuses a stream that has a function with state, and groups or a DISTINCT too. These need a replay
// after a crash, which would call the function again.
func (b *builder) checkOnlyState() error {
	if stateKey(b.spec) != "" && (b.groups != nil || b.distinct != nil) {
		return processor.Fatal("a stream that has a function with state can't also have GROUP BY, a window or DISTINCT: " +
			"do that in the function, or in a second stream that reads this one's output")
	}
	return nil
}

// divideAtState assigns a stream's function with state, and the steps after it, to the driver.
func divideAtState(stage *workpb.StagePlan, step *workpb.StreamStep) {
	at := slices.IndexFunc(step.GetRows(), func(s *workpb.Step) bool { return jobspec.HasState(s.GetPython().GetOptions()) })
	if at >= 0 {
		step.Stateful = step.GetRows()[at:]
		step.Rows = step.GetRows()[:at]
		stage.Reason = "records are processed as they come, with the state of their key"
	}
}

// stateKey returns the columns by which a stream keeps states, or "" if it has no function with state.
func stateKey(spec *pb.JobSpec) string {
	for _, s := range jobspec.Stages(spec) {
		if o := s.GetPythonOptions(); jobspec.HasState(o) {
			return strings.Join(o.GetStateBy(), ",")
		}
	}
	return ""
}

// checkStateKey refuses a stream that would lose the states of the job that it continues or replaces. Any other
// change keeps them.
func (p *planner) checkStateKey() error {
	const entry = "the key of the states"
	key := stateKey(p.spec)
	earlier := ""
	for _, s := range p.job.GetPlan().GetStages() {
		for _, step := range jobspec.UsersSteps(s.GetSteps()) {
			earlier = cmp.Or(earlier, strings.Join(step.GetPython().GetOptions().GetStateBy(), ","))
		}
	}
	if d := p.bookmark; d != nil {
		earlier = cmp.Or(earlier, d.Head.GetDefinition()[entry])
		if key != "" {
			d.Definition[entry] = key
		}
	}
	switch {
	case earlier == "":
	case key != earlier:
		return processor.Fatal("the stream has states for the key %s, which this job would lose: keep --state-by %[1]s, "+
			"or start a new stream with its own output", earlier)
	case p.isUpdate() && p.spec.GetSource().GetSince() != nil:
		return processor.Fatal("an update keeps the function's states, so it can't read the input again: leave out --since")
	}
	return nil
}
