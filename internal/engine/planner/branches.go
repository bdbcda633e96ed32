package planner

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stage passes its output straight to the next stage if nothing else reads it. Otherwise the output is stored as
// a table, and each stage that reads this table begins a new branch of the plan.

// output describes the records of a node that has been planned.
type output struct {
	// bytes is the estimated size.
	bytes int64
	// text is the format in which programs get the records. It is unspecified if the records were never text.
	text pb.Format
	// columns is nil until the output has been stored as a table.
	columns []*workpb.Column
	// oneBatch means that a single batch produces all records. The field spreadAnswer has the same meaning as in
	// builder.
	oneBatch, spreadAnswer bool
}

// storedName returns the name of the table in which a stage's output is stored.
func (n *node) storedName() string { return cmp.Or(n.stage.GetName(), "__stage "+n.name) }

// asTable is a dummy SQL stage that stands for the readers of an output that is stored as a table. Like a query,
// those readers need records with their true types.
var asTable = &pb.Stage{Processor: &pb.Stage_Sql{Sql: sql.Table}}

// These constants estimate the size of the result of a merge that runs as one batch. The estimate is
// 1/mergeShrinks of the input's size, but at most mergedBytes.
const (
	mergeShrinks = 10
	mergedBytes  = 1 << 20
)

// addNodes adds a list of the user's stages to the plan. The argument after is the stage that reads the output of
// the list's last stage, or nil if the sink reads that output.
func (b *builder) addNodes(ctx context.Context, nodes []*node, after *pb.Stage) error {
	for i, n := range nodes {
		next := after
		if i+1 < len(nodes) {
			next = asTable
			if f := nodes[i+1]; n.readers == 1 && slices.Contains(f.inputs, n) && f.round == nil {
				next = f.stage
			}
		}
		earlier := len(b.stages)
		if err := b.addNode(ctx, n, next); err != nil {
			return err
		}
		if n.round != nil {
			b.combined = len(b.stages)
		} else if b.combines(n) {
			b.combined = earlier
		}
	}
	return nil
}

// addNode adds the steps of one of the user's stages. The argument next is the stage that reads its output.
func (b *builder) addNode(ctx context.Context, n *node, next *pb.Stage) (err error) {
	if err := b.cover(n); err != nil {
		return err
	}
	in := slices.MaxFunc(n.inputs, func(x, y *node) int { return cmp.Compare(b.sizeOf(x), b.sizeOf(y)) })
	if err := b.turnTo(ctx, in, n); err != nil {
		return err
	}
	b.last = n
	b.input = in
	b.next = next
	b.dropUnusedContent(n.stage)
	if err := b.decodeSchemas(ctx, n.stage); err != nil {
		return err
	}
	switch n.stage.GetExchange() {
	case pb.Exchange_EXCHANGE_COLLECT:
		b.collect(protocol.OneBatchLabel + "all outputs of the previous stage are collected")
	case pb.Exchange_EXCHANGE_SORT:
		if err := b.sortLines(ctx); err != nil {
			return err
		}
	}
	// A program or a function replaces all values, unless it is a Python step that keeps its records. So no
	// earlier column passes through it.
	if n.stage.GetSql() == "" && !jobspec.KeepsRecords(n.stage.GetPythonOptions()) {
		b.passages = nil
		b.passageSteps = nil
	}
	switch s := n.stage; {
	case s.GetRepeat() != nil:
		n.bytes = b.sizeOf(in)
		return b.addRepeat(ctx, n)
	case n.byName:
		var query string
		if query, err = b.catalog.AsInput(ctx, s.GetSql(), in.name); err == nil {
			err = b.addQuery(ctx, &pb.Stage{Processor: &pb.Stage_Sql{Sql: query}})
		}
	case s.GetSql() != "":
		hadLines := b.flow.lines || b.flow.source && b.flow.format == pb.Format_FORMAT_LINES
		err = b.addQuery(ctx, s)
		b.flow.lines = err == nil && hadLines && b.passesAll(ctx, s)
	case s.GetCommand() != "":
		err = b.addCommand(ctx, s)
	case s.GetPython() != "":
		err = b.addPython(ctx, s)
	default:
		err = b.addFunction(ctx, s)
	}
	b.watchLaterTables(n.stage)
	n.bytes = b.sizeOf(in)
	if b.isOneBatch() && n.merges() {
		n.bytes = min(n.bytes/mergeShrinks, mergedBytes)
	} else if n.stage.GetPythonOptions().GetSplits() {
		n.bytes = max(n.bytes, splitsBytes)
	}
	return err
}

// sizeOf estimates the size of a node.
func (b *builder) sizeOf(n *node) int64 {
	switch {
	case n.table != nil:
		return estimate(n.table.GetFiles().GetFragments())
	case n.stage != nil:
		return n.bytes
	}
	return estimate(b.plan.GetFragments())
}

// turnTo prepares the builder for the next node, reader, by making the output of its input node the current flow.
// If that needs a new branch, turnTo first stores the output of the last node.
func (b *builder) turnTo(ctx context.Context, in, reader *node) error {
	switch last := b.last; {
	case last.columns != nil: // the last output is already stored
	// There is no output to store. The stages so far only copy inputs; see copyRecords.
	case last == b.graph.source && (b.source.traits.ReadOnce || len(b.stages) > 0):
	case in == last && (last.readers == 1 || last.stage == nil):
		b.name = reader.name
		return nil
	case last.stage != nil:
		if err := b.keep(ctx, last); err != nil {
			return err
		}
	}
	b.name = reader.name
	return b.branch(ctx, in, reader.stage)
}

// branch begins a stage that reads the source, a table, or the stored output of an earlier stage. The argument
// reader is the user's stage that needs this input, or nil for the sink.
func (b *builder) branch(ctx context.Context, in *node, reader *pb.Stage) error {
	text := in.text
	switch {
	case in == b.graph.source && b.source.traits.ReadOnce:
		b.beginOverSnapshot()
		return nil
	case in == b.graph.source:
		b.scanInput()
		return nil
	case b.inputs[in.table.GetName()].hasRecords():
		b.beginOverCopy(b.stored[sqlname.Fold(in.name)].stages[0], in.table.GetColumns())
	case in.table != nil:
		b.scanTable(in.table)
		if b.flow.isText() {
			text = b.flow.format
		}
	default:
		read := &workpb.StageRead{
			Stages: slices.Clone(b.stored[sqlname.Fold(in.storedName())].stages), Mode: workpb.ReadMode_READ_MODE_FORWARD,
		}
		b.begin(b.partitioned(read), records(in.columns))
		// Read the output in one batch if one batch wrote it, and it is small or there is only one machine. An
		// exchange would not help then.
		if in.oneBatch && (in.bytes < b.large() || b.deps.FleetSlots == 0 && b.large() > 0) {
			b.collect("")
		}
		b.spreadAnswer = in.spreadAnswer
	}
	if reader.GetSql() != "" {
		return nil
	}
	if err := b.copyAll(reader.GetRepeat() != nil); err != nil {
		return err
	}
	if text == pb.Format_FORMAT_LINES || text != 0 && (reader == nil || reader.GetCommand() != "") {
		b.encode(flow{format: text, columns: b.flow.columns}, true)
	}
	return nil
}

// copyAll adds a query that passes on all records unchanged. Set carry if other queries will read the records.
// Leave it false if a program, a function or the sink will read them.
func (b *builder) copyAll(carry bool) (err error) {
	step := &workpb.SqlStep{Columns: b.flow.columns, Query: sql.Table, Result: b.flow.columns}
	seen := step.Result
	if carry {
		step.Query, seen, step.Result, err = derive.Carry(sql.Table, step.Columns)
		if err != nil {
			return processor.Fatal("stage %s: its input can't be kept: %v", b.name, err)
		}
	}
	b.addSQL(step, records(seen))
	return nil
}

// keep ends the current branch, and stores its output as a table, so that later stages can read node n.
func (b *builder) keep(ctx context.Context, n *node) error {
	b.name = n.name
	if b.flow.isText() {
		n.text = b.flow.format
	}
	if err := b.queryable(ctx); err != nil {
		return reword(err, func(message string) string { return "stage " + n.name + ": " + message })
	}
	if len(b.flow.columns) == 0 {
		return processor.Fatal("stage %s is kept as a table for later stages, so its columns must be known: "+
			"declare them (columns: id BIGINT, name VARCHAR), list the values of a PIVOT, or add --command-output lines to an earlier program", n.name)
	}
	err := b.table(ctx, nil)
	if err == nil && len(b.current.GetSteps()) == 0 {
		err = b.copyAll(true)
	}
	if err != nil {
		return err
	}
	for _, c := range b.flow.columns {
		n.columns = append(n.columns, &workpb.Column{Name: c.GetName(), Type: c.GetType(), Form: c.GetForm()})
	}
	n.oneBatch = b.isOneBatch()
	n.spreadAnswer = b.spreadAnswer
	b.end()
	return b.store(ctx, n.storedName(), n.columns, stored{[]uint32{uint32(len(b.stages))}, n.bytes})
}
