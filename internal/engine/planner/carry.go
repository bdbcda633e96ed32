package planner

import (
	"context"
	"fmt"
	"slices"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// coverage says whether a node's records represent all input of an incremental job, or only the input that is new
// in this run. Any stage may read records that represent all input. A stage may read records of only the new input
// in two cases: it is known to process each record or batch independently, or its state is carried over from run
// to run.
type coverage int

const (
	// noInput means that the records don't depend on an incremental input. It applies to side tables, to stages
	// that read only side tables, and to all nodes of a job that isn't incremental.
	noInput coverage = iota
	// newInput means that the records come from this run's input. They are added to the records of earlier runs.
	newInput
	// allInput means that the records are computed from the totals of all runs. They replace the records of
	// earlier runs.
	allInput
)

// cover sets a stage's coverage (new input, all input or none), based on the nodes that the stage reads. If one of
// those nodes has the new records, it becomes the stage's input, even if it is not the largest.
func (b *builder) cover(n *node) error {
	if b.increment == nil {
		return nil
	}
	var ofInput []*node
	for _, read := range n.reads {
		if read.table != nil && read.name == b.plan.GetTable().GetName() {
			return combinesRuns(n, "it reads the input again, as a table")
		} else if read.covers != noInput {
			ofInput = append(ofInput, read)
			n.covers = read.covers
		}
	}
	if len(ofInput) == 1 && slices.Contains(n.inputs, ofInput[0]) {
		n.inputs = ofInput
	}
	if !slices.ContainsFunc(ofInput, func(read *node) bool { return read.covers == newInput }) {
		return nil
	}
	function, _ := b.function(n.stage.GetFunction()) // zero for a stage without a Go function
	switch {
	case len(ofInput) > 1:
		return combinesRuns(n, "it reads the input more than once")
	case n.inputs[0] != ofInput[0]:
		return combinesRuns(n, "it reads the stage "+ofInput[0].name+" as a table")
	case n.stage.GetRepeat() != nil || b.inRound:
		return combinesRuns(n, "each round of a repeat needs all records")
	case !jobspec.Forwards(n.stage.GetExchange()):
		return combinesRuns(n, "its exchange is "+jobspec.ShortName(n.stage.GetExchange()))
	case function.Keyed:
		return combinesRuns(n, "its function reduces values by key")
	}
	return nil
}

func combinesRuns(n *node, reason string) error {
	way := "write FROM batch"
	if n.stage.GetSql() == "" || !jobspec.Forwards(n.stage.GetExchange()) {
		way = "use a plain stage, such as a query FROM batch,"
	}
	return processor.Refuse(note.CombinesRuns.New("stage", n.name, "reason", reason, "way", way))
}

// addIncremental adds a query of an incremental job.
func (b *builder) addIncremental(ctx context.Context, d *derive.Derivation) (err error) {
	n := b.last
	n.clock, err = d.ClockUse(ctx, b.queries, b.input.clock.Columns)
	if err != nil {
		return err
	}
	if n.covers != newInput {
		n.lasting = derive.Lasting(ctx, b.queries, d.Whole, d.BatchColumns, b.input.lasting)
		return b.addDerived(ctx, d)
	}
	if d.Kind == derive.Direct || b.ignoresOrder() && d.OnlySorts(ctx, b.queries) {
		if err := n.checkClockConditions(); err != nil {
			return err
		}
		return b.addDerived(ctx, d)
	}
	c, reason, err := d.Carried(ctx, b.queries)
	switch {
	case err != nil:
		return err
	case c == nil:
		return combinesRuns(n, reason)
	case c.HasTotals():
		n.covers, n.lasting = allInput, c.Lasting(ctx, b.queries)
	}
	return b.addCarried(ctx, d, c)
}

// checkClockConditions refuses a stage that selects new records by the current time, either itself or by joining a
// stage that does. The records' input would count as done, so a record that qualifies later would never be added.
func (n *node) checkClockConditions() error {
	for _, stage := range append(n.ancestors(), n) {
		if stage.clock.Condition {
			return processor.Refuse(note.ClockCondition.New("stage", stage.name))
		}
	}
	return nil
}

// ignoresOrder reports whether the order of the current stage's records is irrelevant. That is the case if they go
// to a database's table without a key. With a key, order matters, because the last row wins.
func (b *builder) ignoresOrder() bool {
	return b.next == nil && b.writes.Commit == endpoint.Rows && len(b.tableKey()) == 0
}

// tableKey returns the columns by which rows replace earlier ones in a database's table.
func (p *planner) tableKey() []string {
	if p.writes.Commit != endpoint.Rows {
		return nil
	}
	return p.writes.Key
}

// addCarried adds a query whose state is carried over from run to run. It adds the query's partial aggregation,
// and a stage that combines the partial results with the state of earlier runs. Two more stages read the combined
// result: the first stores the next state, and the second computes the answer.
func (b *builder) addCarried(ctx context.Context, d *derive.Derivation, c *derive.Carried) error {
	part := fmt.Sprint(carriedPart, len(b.carried)+1)
	earlier, err := b.continueState(ctx, d, c)
	if err != nil {
		return err
	}
	update, next, err := c.Update(ctx, b.queries, earlier)
	if err != nil {
		return err
	}
	addOverState := func(query string, result []*workpb.Column) *workpb.StagePlan {
		table := &workpb.Table{Name: derive.Earlier, Columns: earlier, OfStages: true}
		step := &workpb.SqlStep{Query: query, Columns: c.Columns, Result: result, Tables: []*workpb.Table{table}}
		saved := &workpb.SavedTable{Name: derive.Earlier, Objects: b.bookmark.Objects(part)}
		return b.add(&workpb.Step{Processor: &workpb.Step_Sql{Sql: step}, Saved: saved}, "sql", records(result))
	}

	b.leaveCrowdedStage()
	b.repeat(bytesOf(b.relations(d)[1:]))
	explain(b.addSQL(&workpb.SqlStep{Query: c.Partial, Columns: d.BatchColumns, Result: c.Columns}, records(c.Columns)), "each batch gives a partial result")
	b.mergeable(c.Combine, nil)
	b.end()
	explain(addOverState(update, c.Columns), protocol.OneBatchLabel+"the partial results are combined with the state of earlier runs")
	updated := uint32(len(b.stages))

	b.begin(collecting(updated), records(c.Columns))
	if next != "" {
		addOverState(next, c.Stored)
	}
	save := &workpb.Step{Processor: &workpb.Step_Save{Save: &workpb.SaveStep{Part: part}}}
	explain(b.add(save, "", flow{}), protocol.OneBatchLabel+"the state is stored for the next run")

	b.begin(collecting(updated), records(c.Columns))
	return b.answer(c.Merge, c.Columns, d, protocol.OneBatchLabel+"the combined results give the answer")
}

// collecting returns a stage without steps that reads all outputs of the given stage in one batch.
func collecting(stage uint32) *workpb.StagePlan {
	return &workpb.StagePlan{
		Input: workpb.StageInput_STAGE_INPUT_COLLECT, Cut: &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE},
		Reads: []*workpb.StageRead{{Stages: []uint32{stage}, Mode: workpb.ReadMode_READ_MODE_ALL}},
	}
}

// checkTotalsSink fails unless the output lets this run's totals replace all totals of earlier runs.
func (b *builder) checkTotalsSink(to endpoint.Output) error {
	needsKey := func(problem string) error { return processor.Refuse(note.TotalsNeedKey.New("problem", problem)) }
	switch {
	case to.Commit == endpoint.Messages:
		return processor.Refuse(note.TotalsNeedStream.New())
	case to.Commit != endpoint.Rows:
		return nil
	case len(b.tableKey()) == 0:
		return needsKey("the output URL specifies no key: add &key= with the columns of the GROUP BY, or with a constant column if there is no GROUP BY")
	case b.last.lasting == nil:
		return needsKey("HAVING, LIMIT, an inner join or a program may drop a row that an earlier run wrote: do that step in the database")
	case b.changedQuery && b.hasTotals():
		return carriedDiffers("the job has changed, and rows with the earlier keys would stay in the table")
	}
	for i, c := range b.flow.columns {
		isKey := slices.ContainsFunc(b.tableKey(), func(name string) bool { return sqlname.Equal(name, c.GetName()) })
		if isKey && !b.last.lasting[i] {
			return needsKey(fmt.Sprintf("the column %.60q may change from run to run: make the columns of the GROUP BY the key", c.GetName()))
		}
	}
	return nil
}
