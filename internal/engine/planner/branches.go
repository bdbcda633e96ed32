package planner

import (
	"cmp"
	"context"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file walks the job's graph (graph.go), and adds each of the user's stages to the plan.
//
// A stage passes its output straight to the next stage if nothing else reads it. Otherwise the output is stored as
// a table, and each stage that reads this table begins a new branch of the plan. For example, if stages b and c both
// read stage a, then a is stored, and b and c each begin a branch that scans the stored table.

// nodeOutput describes the records of a node that has been planned.
type nodeOutput struct {
	// estimatedBytes is the estimated size.
	estimatedBytes int64
	// textFormat is the format in which programs get the records. It is unspecified if the records were never text.
	textFormat pb.Format
	// storedColumns is nil until the output has been stored as a table.
	storedColumns []*workpb.Column
	// isSingleBatch means that a single batch produces all records.
	isSingleBatch bool
	// hidesBatchBoundaries has the same meaning as in stageBuilder.
	hidesBatchBoundaries bool
	// doubtfulColumns are the columns of a stage's records that hold the text of an input's doubtful column.
	doubtfulColumns []doubtfulCopy
	// tracedNames are columns of the stage's records that sqlsplit.UnknownColumn doesn't stand for.
	tracedNames []string
	// programOutput is set for a query whose input comes from the undeclared columns of a program.
	programOutput *workpb.Printed
}

// storedTableName returns the name of the table in which a stage's output is stored.
func (n *jobNode) storedTableName() string { return cmp.Or(n.stage.GetName(), "__stage "+n.name) }

// storedTableReader is a dummy SQL stage that stands for the readers of an output that is stored as a table. Like a
// query, those readers need records with their true types.
var storedTableReader = &pb.Stage{Processor: &pb.Stage_Sql{Sql: sql.IdentityQuery}}

// These constants estimate the size of the result of a merge that runs as one batch. The estimate is
// 1/mergeReductionFactor of the input's size, but at most maxMergeEstimateBytes.
const (
	mergeReductionFactor  = 10
	maxMergeEstimateBytes = 1 << 20
)

// addNodes adds a list of the user's stages to the plan. finalReader is the stage that reads the output of the list's
// last stage, or nil if the sink reads that output.
func (b *stageBuilder) addNodes(ctx context.Context, nodes []*jobNode, finalReader *pb.Stage) error {
	for i, n := range nodes {
		next := finalReader
		if i+1 < len(nodes) {
			next = storedTableReader
			successor := nodes[i+1]
			isOnlyReader := n.readerCount == 1 && slices.Contains(successor.inputCandidates, n)
			if isOnlyReader && successor.loopBody == nil {
				next = successor.stage
			}
		}

		stageCountBefore := len(b.stages)
		if err := b.addNode(ctx, n, next); err != nil {
			return err
		}
		if n.loopBody != nil {
			b.stagesBeforeAggregation = len(b.stages)
		} else if b.combinesItems(n) {
			b.stagesBeforeAggregation = stageCountBefore
		}
	}
	return nil
}

// addNode adds the steps of one of the user's stages. The argument next is the stage that reads its output.
func (b *stageBuilder) addNode(ctx context.Context, n *jobNode, next *pb.Stage) error {
	if err := b.setInputCoverage(n); err != nil {
		return err
	}

	// The largest candidate is divided into batches, and the stage reads the others as tables.
	in := slices.MaxFunc(n.inputCandidates, func(x, y *jobNode) int { return cmp.Compare(b.estimateNodeBytes(x), b.estimateNodeBytes(y)) })
	if err := b.switchInputTo(ctx, in, n); err != nil {
		return err
	}

	b.node = n
	b.inputNode = in
	b.nextUserStage = next
	if err := b.checkUserCodeReadsNoLostIndex(ctx); err != nil {
		return err
	}
	b.pruneContentForUserCode(n.stage)
	if err := b.decodeSchemaMessages(ctx, n.stage); err != nil {
		return err
	}
	switch n.stage.GetExchange() {
	case pb.Exchange_EXCHANGE_COLLECT:
		b.collectIntoOneBatch(protocol.SingleBatchReasonPrefix + "all outputs of the previous stage are collected")
	case pb.Exchange_EXCHANGE_SORT:
		if err := b.addLineSort(ctx); err != nil {
			return err
		}
	}

	// A program or a function replaces all values, unless it is a Python step that keeps its records. So no
	// earlier column passes through it.
	if n.stage.GetSql() == "" && !jobspec.PassesRecordsThrough(n.stage.GetPythonOptions()) {
		b.passThroughs = nil
		b.passThroughStepIndexes = nil
	}

	if n.stage.GetRepeat() != nil {
		n.estimatedBytes = b.estimateNodeBytes(in)
		return b.addLoop(ctx, n)
	}
	if err := b.addNodeProcessor(ctx, n); err != nil {
		return err
	}
	b.addTableChangeChecks(n.stage)

	n.estimatedBytes = b.estimateNodeBytes(in)
	if b.isSingleBatchStage() && n.isAggregateOrLimit() {
		n.estimatedBytes = min(n.estimatedBytes/mergeReductionFactor, maxMergeEstimateBytes)
	} else if n.stage.GetPythonOptions().GetSplits() {
		n.estimatedBytes = max(n.estimatedBytes, assumedSplitOutputBytes)
	}
	return nil
}

// addNodeProcessor adds the steps that run the current node's query, program or function.
func (b *stageBuilder) addNodeProcessor(ctx context.Context, n *jobNode) error {
	switch s := n.stage; {
	case n.readsInputByName:
		query, err := b.catalog.ReplaceTableWithInput(ctx, s.GetSql(), b.inputNode.name)
		if err != nil {
			return err
		}
		return b.addQuery(ctx, &pb.Stage{Processor: &pb.Stage_Sql{Sql: query}})
	case s.GetSql() != "":
		hadLines := b.lastOutput.isSourceLines || b.lastOutput.isUnreadSource && b.lastOutput.format == pb.Format_FORMAT_LINES
		if err := b.addQuery(ctx, s); err != nil {
			return err
		}
		b.lastOutput.isSourceLines = hadLines && b.selectsAllColumns(ctx, s)
		return nil
	case s.GetCommand() != "":
		return b.addCommand(ctx, s)
	case s.GetPython() != "":
		if err := b.addPythonFunction(ctx, s); err != nil {
			return err
		}
		return b.tracePythonDoubts(s.GetPythonOptions())
	default:
		return b.addGoFunction(ctx, s)
	}
}

// estimateNodeBytes estimates the size of a node.
func (b *stageBuilder) estimateNodeBytes(n *jobNode) int64 {
	switch {
	case n.table != nil:
		return estimateDecodedBytes(n.table.GetFiles().GetFragments())
	case n.stage != nil:
		return n.estimatedBytes
	}
	return estimateDecodedBytes(b.plan.GetFragments())
}

// switchInputTo prepares the builder for the next node, reader, by making b.lastOutput describe the output of its input
// node. If that needs a new branch, switchInputTo first stores the output of the last node.
func (b *stageBuilder) switchInputTo(ctx context.Context, in, reader *jobNode) error {
	switch last := b.node; {
	case last.storedColumns != nil: // the last output is already stored
	case last == b.graph.source && (b.source.traits.IsNonRepeatable || len(b.stages) > 0):
		// There is no output to store. The stages so far only copy inputs; see addInputCopyStages.
	case in == last && (last.readerCount == 1 || last.stage == nil): // the reader continues the current branch
		b.stageName = reader.name
		return nil
	case last.stage != nil:
		if err := b.materializeNode(ctx, last); err != nil {
			return err
		}
	}
	b.stageName = reader.name
	return b.beginBranch(ctx, in, reader.stage)
}

// beginBranch begins a stage that reads the source, a table, or the stored output of an earlier stage. The argument
// reader is the user's stage that needs this input, or nil for the sink.
func (b *stageBuilder) beginBranch(ctx context.Context, in *jobNode, reader *pb.Stage) error {
	text := in.textFormat
	switch {
	case in == b.graph.source && b.source.traits.IsNonRepeatable:
		b.beginSnapshotScan()
		return nil
	case in == b.graph.source:
		b.beginSourceScan()
		return nil
	case b.tableInputsByName[in.table.GetName()].isConnectorOnly():
		b.beginCopyScan(b.storedTablesByName[sqlname.FoldCase(in.name)].writerStages[0], in.table.GetColumns())
	case in.table != nil:
		b.beginTableScan(in.table)
		if b.lastOutput.isText() {
			text = b.lastOutput.format
		}
	default:
		stored := b.storedTablesByName[sqlname.FoldCase(in.storedTableName())]
		read := &workpb.StageRead{Stages: slices.Clone(stored.writerStages), Mode: workpb.ReadMode_READ_MODE_FORWARD}
		b.beginStage(b.newPartitionedStage(read), arrowOutput(in.storedColumns))

		// A shuffle would not help if one batch wrote the output, and it is small or there is only one machine.
		isSmall := in.estimatedBytes < b.shuffleThresholdBytes()
		isOneMachine := b.deps.ClusterSlots == 0 && b.shuffleThresholdBytes() > 0
		if in.isSingleBatch && (isSmall || isOneMachine) {
			b.collectIntoOneBatch("")
		}
		b.hidesBatchBoundaries = in.hidesBatchBoundaries
	}

	// A query reads its input itself. Any other reader needs a step that produces the records.
	if reader.GetSql() != "" {
		return nil
	}
	if err := b.addIdentityQuery(reader.GetRepeat() != nil); err != nil {
		return err
	}
	// Lines stay lines. CSV and JSON are restored only for a program or the sink.
	readerWantsText := reader == nil || reader.GetCommand() != ""
	if text == pb.Format_FORMAT_LINES || text != pb.Format_FORMAT_UNSPECIFIED && readerWantsText {
		b.addEncodeStep(stepOutput{format: text, columns: b.lastOutput.columns}, true)
	}
	return nil
}

// addIdentityQuery adds a query that passes on all records unchanged. Set isForQuery if other queries will read the
// records. Leave it false if a program, a function or the sink will read them.
func (b *stageBuilder) addIdentityQuery(isForQuery bool) (err error) {
	step := &workpb.SqlStep{Columns: b.lastOutput.columns, Query: sql.IdentityQuery, Result: b.lastOutput.columns}
	logicalColumns := step.Result
	if isForQuery {
		step.Query, logicalColumns, step.Result, err = sqlsplit.CastToWireTypes(sql.IdentityQuery, step.Columns)
		if err != nil {
			return processor.Fatal("stage %s: its input can't be stored for later queries: %v", b.stageName, err)
		}
	}
	b.addSQLStep(step, noQueryTraits, arrowOutput(logicalColumns))
	return nil
}

// materializeNode ends the current branch, and stores its output as a table, so that later stages can read node n.
func (b *stageBuilder) materializeNode(ctx context.Context, n *jobNode) error {
	b.stageName = n.name
	if b.lastOutput.isText() {
		n.textFormat = b.lastOutput.format
	}
	if err := b.resolveColumns(ctx); err != nil {
		return rewriteFailureMessage(err, func(message string) string { return "stage " + n.name + ": " + message })
	}

	if len(b.lastOutput.columns) == 0 {
		return processor.Fatal("stage %s is kept as a table for later stages, so its columns must be known: "+
			"declare them (columns: id BIGINT, name VARCHAR), list the values of a PIVOT, or add --command-output lines to an earlier program", n.name)
	}

	if err := b.convertToRecords(ctx, nil); err != nil {
		return err
	}
	if len(b.currentStage.GetSteps()) == 0 {
		if err := b.addIdentityQuery(true); err != nil {
			return err
		}
	}

	for _, c := range b.lastOutput.columns {
		n.storedColumns = append(n.storedColumns, &workpb.Column{Name: c.GetName(), Type: c.GetType(), Form: c.GetForm()})
	}
	n.isSingleBatch = b.isSingleBatchStage()
	n.hidesBatchBoundaries = b.hidesBatchBoundaries

	b.endStage()
	stored := storedTable{writerStages: []uint32{uint32(len(b.stages))}, estimatedBytes: n.estimatedBytes}
	return b.registerStoredTable(ctx, n.storedTableName(), n.storedColumns, stored)
}
