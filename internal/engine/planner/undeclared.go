package planner

import (
	"context"
	"iter"
	"slices"

	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/protocol"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// The columns of a Python function's undeclared results are known only after its last call has ended. A following
// query waits for that, and meanwhile only the values that it uses are stored. But a query that processes each row
// independently doesn't wait if waiting would hold up a later function, or keep a LIMIT from stopping the calls.

// chain yields the stage that is being added, and then the following stages. It continues as long as each stage
// reads only its predecessor, and is that predecessor's only reader.
func (b *builder) chain() iter.Seq[*node] {
	return b.chainAt(slices.Index(b.graph.stages, b.last), b.input)
}

// chainAt is like chain, but starts at the stage with the given index. That stage must read the node previous.
func (b *builder) chainAt(at int, previous *node) iter.Seq[*node] {
	return func(yield func(*node) bool) {
		for i := at; at >= 0 && i < len(b.graph.stages); i++ {
			n := b.graph.stages[i]
			follows := previous.readers == 1 && slices.Equal(n.reads, []*node{previous}) && !n.byName
			if previous = n; !follows || !jobspec.Forwards(n.stage.GetExchange()) || !yield(n) {
				return
			}
		}
	}
}

// addFlowing adds a query over undeclared results if the query should not wait for all of them. Otherwise it
// prepares for the wait.
func (b *builder) addFlowing(ctx context.Context, d *derive.Derivation) (added bool, err error) {
	if !b.flow.raw || d.Kind != derive.One || b.isOneBatch() {
		return false, nil
	}
	if b.last.flowing == nil && !b.findFlowing(ctx) {
		b.blankUnused(ctx)
		return false, nil
	}
	mayBePaid := b.isCrowded() || b.hasRate() || slices.ContainsFunc(b.current.GetSteps(), b.storesResults)
	if mayBePaid && b.mayStoreInput(caller{}) { // the query's failure must not repeat the calls
		if err := b.beginOverRecords(); err != nil {
			return false, err
		}
	}
	b.last.derived = &derive.Derivation{Kind: derive.Direct, Whole: b.last.flowing.GetQuery(), Traits: d.Traits}
	b.addSQL(b.last.flowing, b.flow)
	return true, nil
}

// findFlowing reports whether the next queries process each row independently, and lead to a function or a LIMIT.
// If so, it sets node.flowing for each of these queries.
func (b *builder) findFlowing(ctx context.Context) bool {
	steps, leads := map[*node]*workpb.SqlStep{}, false
	for n := range b.chain() {
		usage := derive.UsageOf(ctx, b.queries, n.stage.GetSql())
		if usage == nil {
			leads = n.stage.GetPython() != "" && len(n.stage.GetPythonOptions().GetGroupBy()) == 0
			break
		}
		// A query that reads members or ambiguous names must wait, because a single record batch may lack them.
		if leads = usage.TakesFirst; leads || usage.ReadsMembers || usage.ReadsAmbiguous {
			break
		}
		steps[n] = &workpb.SqlStep{RowByRow: true, Names: usage.Names}
	}
	for n, step := range steps {
		if leads {
			step.Query, _ = derive.RowByRow(ctx, b.queries, n.stage.GetSql()) // adding the stage reports the error
			leads = step.GetQuery() != ""
		}
	}
	if !leads {
		return false
	}
	for n, step := range steps {
		n.flowing = step
	}
	return len(steps) > 0
}

// blankUnused drops the values that the next queries neither read nor pass on.
func (b *builder) blankUnused(ctx context.Context) {
	if step := b.unusedBy(ctx, b.chain()); step.GetOthers() || len(step.GetNames()) > 0 {
		b.add(&workpb.Step{Processor: &workpb.Step_Blank{Blank: step}}, "", b.flow)
	}
}

// runsRowByRow reports whether a stage begins with a query that doesn't wait.
func runsRowByRow(s *workpb.StagePlan) bool {
	return len(s.GetSteps()) > 0 && s.GetSteps()[0].GetSql().GetRowByRow() && s.GetCut().GetRule().IsLate()
}

// uniteInBatches is like uniteAll, for a large input on several machines. In other cases it does nothing. A single
// batch only determines the columns, and many batches then convert the records.
func (b *builder) uniteInBatches() {
	keepsBatches := b.keepsItems() || b.increment != nil
	if !b.flow.varies || !b.exchangesValues() || keepsBatches {
		return
	}
	results, in := b.forwarded(), b.flow
	step := func(how *workpb.UniteStep) *workpb.Step {
		return &workpb.Step{Processor: &workpb.Step_Unite{Unite: how}}
	}
	b.end()
	explain(b.add(step(&workpb.UniteStep{OnlySchema: true}), "", records(nil)), protocol.OneBatchLabel+"the columns of all batches are found (`columns` declares them)")
	schema := &workpb.Read{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_ALL, Table: "__columns"}
	b.begin(b.partitioned(results, schema), in)
	b.add(step(&workpb.UniteStep{ReadsSchema: true}), "", records(nil))
}
