package planner

import (
	"context"
	"iter"
	"slices"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// If a Python function's result columns are not declared, they are known only after the function's last call has
// ended. A query that follows normally waits until then. In the meantime, only the values that the query uses are
// stored. But a query that processes each row independently doesn't wait if that would hold up a later function,
// or keep a LIMIT from stopping the calls.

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
			previous = n
			if !follows || !jobspec.Forwards(n.stage.GetExchange()) || !yield(n) {
				return
			}
		}
	}
}

// addFlowing adds a query over a function's undeclared results, if the query should run without waiting for all
// results. Otherwise it only drops the values that the query won't use, and returns false.
func (b *builder) addFlowing(ctx context.Context, d *derive.Derivation) (added bool, err error) {
	if !b.flow.raw || d.Kind != derive.One || b.isOneBatch() {
		return false, nil
	}
	if b.last.flowing == nil && !b.findFlowing(ctx) {
		b.blankUnused(ctx)
		return false, nil
	}
	mayBePaid := b.isCrowded() || b.hasRate() || slices.ContainsFunc(b.current.GetSteps(), b.storesResults)
	// The calls may cost money, so run the query in a new stage. A failure of the query then doesn't repeat them.
	if mayBePaid && b.mayStoreInput(caller{}) {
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
	steps := map[*node]*workpb.SqlStep{}
	var usages []*derive.Usage
	var inOrder []*workpb.SqlStep
	leads := false
	for n := range b.chain() {
		usage := derive.UsageOf(ctx, b.queries, n.stage.GetSql())
		if usage == nil {
			leads = n.stage.GetPython() != "" && len(n.stage.GetPythonOptions().GetGroupBy()) == 0
			break
		}
		// A query must wait if it reads struct members or ambiguous names, because a single record batch may lack
		// them.
		leads = usage.TakesFirst
		if leads || usage.ReadsMembers || usage.ReadsAmbiguous {
			break
		}
		steps[n] = &workpb.SqlStep{RowByRow: true, Names: usage.Names}
		usages = append(usages, usage)
		inOrder = append(inOrder, steps[n])
	}
	// A query also names the columns that it passes on for later queries to read. Otherwise a filter could hide a
	// column's second type from them, and their answer would differ from that of queries that wait.
	for i := len(inOrder) - 2; i >= 0; i-- {
		inOrder[i].Names = usages[i].WithPassed(inOrder[i+1].GetNames())
	}
	for n, step := range steps {
		if leads {
			// Ignore the error. It is reported when the stage is added.
			step.Query, _ = derive.RowByRow(ctx, b.queries, n.stage.GetSql())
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

// blankUnused adds a step that replaces a column's values by NULL, if the next queries neither read that column
// nor pass it on.
func (b *builder) blankUnused(ctx context.Context) {
	if step := b.unusedBy(ctx, b.chain()); step.GetOthers() || len(step.GetNames()) > 0 {
		b.add(&workpb.Step{Processor: &workpb.Step_Blank{Blank: step}}, "", b.flow)
	}
}

// runsRowByRow reports whether a stage begins with a query that runs over undeclared results without waiting for
// all of them.
func runsRowByRow(s *workpb.StagePlan) bool {
	return len(s.GetSteps()) > 0 && s.GetSteps()[0].GetSql().GetRowByRow() && s.GetCut().GetRule().IsLate()
}

// uniteInBatches is like uniteAll, but for a large input on several machines. In other cases it does nothing. One
// batch determines the common columns, and then many batches convert the records in parallel.
func (b *builder) uniteInBatches() {
	keepsBatches := b.keepsItems() || b.increment != nil
	if !b.flow.varies || !b.exchangesValues() || keepsBatches {
		return
	}
	results := b.forwarded()
	in := b.flow
	step := func(how *workpb.UniteStep) *workpb.Step {
		return &workpb.Step{Processor: &workpb.Step_Unite{Unite: how}}
	}
	b.end()
	explain(b.add(step(&workpb.UniteStep{OnlySchema: true}), "", records(nil)), protocol.OneBatchLabel+"the columns of all batches are found (`columns` declares them)")
	schema := &workpb.StageRead{Stages: []uint32{uint32(len(b.stages))}, Mode: workpb.ReadMode_READ_MODE_ALL, Table: "__columns"}
	b.begin(b.partitioned(results, schema), in)
	b.add(step(&workpb.UniteStep{ReadsSchema: true}), "", records(nil))
}
