package planner

import (
	"context"
	"fmt"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlscript"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file handles inputs that only their connector can read, such as a database's table (connector.LayoutRecords).
// A stage can scan such an input, but a query can't open it as it does a table of files. So one stage copies the
// table, and queries read the copy.
//
// If an input is non-repeatable (connector.Traits.IsNonRepeatable), each read could see other rows, so exactly one
// batch reads it. If its only reader is a query that reads nothing else, the query runs in that batch. Otherwise the
// batch copies the rows, and later stages divide the copy.

// addInputCopyStages adds a stage for each input that must be copied.
func (b *stageBuilder) addInputCopyStages() {
	if b.source.traits.IsNonRepeatable && !b.canQuerySourceWithoutCopy() {
		b.stageName = "read"
		b.sourceCopyStage = b.finishCopyStage(b.source, b.beginSourceScan())
	}

	for i, t := range b.tables {
		in := b.tableInputsByName[t.GetName()]
		if !in.isConnectorOnly() {
			continue
		}
		stage := b.sourceCopyStage
		if !b.isSourceTable(t) || stage == 0 {
			b.stageName = "read"
			stage = b.finishCopyStage(in, b.beginTableScan(t))
			b.copiedTables = append(b.copiedTables, t)
		}
		b.tables[i] = &workpb.Table{Name: t.GetName(), Columns: t.GetColumns(), OfStages: true}
		b.storedTablesByName[sqlname.FoldCase(t.GetName())] = storedTable{
			writerStages: []uint32{stage}, estimatedBytes: estimateDecodedBytes(t.GetFiles().GetFragments()),
		}
	}
	b.namedOutputStageIndex = len(b.stages)
}

// isSourceTable reports whether the planner has chosen this table as the job's source. That happens if the job names no
// input of its own.
func (p *planner) isSourceTable(t *workpb.Table) bool {
	return t.GetName() == p.plan.GetTable().GetName()
}

// canQuerySourceWithoutCopy reports whether the source's only reader is a query that may run in one batch.
func (b *stageBuilder) canQuerySourceWithoutCopy() bool {
	allowsBadRecords := !jobspec.JobBadRecordLimit(b.spec).AllowsNone()
	needsBatches := allowsBadRecords || !b.batchingPolicy().GetRule().IsLate() || b.shuffleThresholdBytes() == 0
	first := b.graph.stages[0]
	readsOnlySource := slices.Equal(first.dependencies, []*jobNode{b.graph.source}) && first.stage.GetSql() != ""
	hasOneReader := b.graph.source.readerCount == 1 && !slices.ContainsFunc(b.tables, b.isSourceTable)
	return hasOneReader && readsOnlySource && !needsBatches
}

// isIdentityQuery reports whether a query returns the source's records unchanged, and so doesn't need DuckDB.
func (b *stageBuilder) isIdentityQuery(split *sqlsplit.SplitPlan) bool {
	readsTable := b.source.isConnectorOnly() && b.lastOutput.isUnreadSource
	if !readsTable || !split.OnlySelectsColumns || !sameColumns(split.ResultColumns, b.source.columns) {
		return false
	}
	mayChange := func(f arrow.Field) bool { return format.HasTypeTags(f) || arrow.IsNested(f.Type.ID()) }
	return !slices.ContainsFunc(format.ToArrowSchema(b.source.columns).Fields(), mayChange)
}

// scanInOneBatch makes a stage that scans an input run as a single batch.
func scanInOneBatch(in *input, stage *workpb.StagePlan) {
	stage.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}
	stage.Reason = protocol.SingleBatchReasonPrefix + "its connections to " + in.connector.Name + " share one snapshot"
}

// finishCopyStage makes the current stage copy the table that it scans, and ends the stage. It returns the stage's
// number.
func (b *stageBuilder) finishCopyStage(in *input, stage *workpb.StagePlan) uint32 {
	if in.traits.IsNonRepeatable {
		scanInOneBatch(in, stage)
	}
	b.addDecodeStep(b.lastOutput.columns)
	b.endStage()
	return uint32(len(b.stages))
}

// beginSnapshotScan begins a stage that reads a non-repeatable source, or its copy.
func (b *stageBuilder) beginSnapshotScan() {
	if b.sourceCopyStage > 0 {
		b.beginCopyScan(b.sourceCopyStage, b.source.columns)
	} else {
		scanInOneBatch(b.source, b.beginSourceScan())
	}
}

// beginCopyScan begins a stage that reads the rows which an earlier stage has copied, with one position per row.
func (b *stageBuilder) beginCopyScan(stage uint32, columns []*workpb.Column) {
	read := &workpb.StageRead{Stages: []uint32{stage}, Mode: workpb.ReadMode_READ_MODE_FORWARD}
	b.beginStage(&workpb.StagePlan{
		Input: workpb.StageInput_STAGE_INPUT_RECORDS, Cut: b.batchingPolicy(), Reads: []*workpb.StageRead{read},
	}, arrowOutput(columns))
	// Hide the batch boundaries, so that a program gets the whole table at once, unless the job sets a batch size.
	b.hidesBatchBoundaries = b.batchingPolicy().GetRule().IsLate()
}

// reportConnectorScans adds notes that say which rows and columns the job reads through its connectors. Call it after
// all stages have been added. It fails if a row may be read again in a later run, and would then be aggregated twice.
func (b *stageBuilder) reportConnectorScans() error {
	for _, in := range b.scannedInputs() {
		if explainer, ok := in.Source.(connector.Explainer); ok {
			in.addNote(note.NewPlanDetail(explainer.Explain(in.scanPlan.GetFragments())))
		}
		for _, c := range in.columns {
			isRead := in.pushdown.GetRows() == nil || slices.Contains(in.pushdown.GetColumns(), c.GetName())
			if change := in.listing.TextFallbacksByColumn[c.GetName()]; isRead && change != "" {
				b.addNote(note.ChangedOnRead.New("column", c.GetName(), "change", change))
			}
		}
	}

	if column := b.source.listing.RowVersionColumn; column != "" && len(b.statefulQueries) > 0 {
		return processor.Fatal("a later run may read a row again when its %s changes or repeats, and would then count twice: "+
			"copy the rows into a table with a key, and combine them there", column)
	}
	return nil
}

// scannedInputs returns the source, and the tables that a stage copies.
func (b *stageBuilder) scannedInputs() []*input {
	all := []*input{b.source}
	for _, t := range b.copiedTables {
		all = append(all, b.tableInputsByName[t.GetName()])
	}
	return all
}

// textColumnHint returns a hint if a query names a column that is read as text instead of its own type. Otherwise it
// returns "".
func (b *stageBuilder) textColumnHint(query string) string {
	for _, in := range b.scannedInputs() {
		for _, c := range in.columns {
			change := in.listing.TextFallbacksByColumn[c.GetName()]
			if change != "" && sqlscript.AnyTokenMatches(query, func(word string) bool { return sqlname.Equal(word, c.GetName()) }) {
				return fmt.Sprintf("\nThe column %q %s", c.GetName(), change)
			}
		}
	}
	return ""
}

// fileBackedTables returns the side tables of a program or a function, without those that only a scan can read. If no
// query reads such a table either, it must have been meant for the program, so fileBackedTables fails.
func (b *stageBuilder) fileBackedTables(ctx context.Context, named []*workpb.Table) (files []*workpb.Table, _ error) {
	for _, t := range named {
		switch in, err := b.openTable(ctx, t); {
		case err != nil:
			return nil, err
		case !in.isConnectorOnly():
			files = append(files, t)
		case !slices.Contains(b.copiedTables, t) && !b.isSourceTable(t):
			return nil, processor.Fatal("the table %s is in %s, so a program or a function can't get it beside its input: "+
				"join it in a query before that step, or save it to a file first", t.GetName(), in.connector.Name)
		}
	}
	return files, nil
}

// decodeSchemaMessages converts a source of messages with schemas to records, if the next stage would otherwise get the
// source's JSON text unchanged. That text is internal. It must pass through the reader, which also detects bad
// messages.
func (b *stageBuilder) decodeSchemaMessages(ctx context.Context, s *pb.Stage) error {
	if !b.lastOutput.isUnreadSource || !b.source.traits.HasMessageSchemas || s.GetSql() != "" {
		return nil
	}
	if err := b.convertToRecords(ctx, nil); err != nil {
		return err
	}
	input := commandOptionsWithDefaults(s.GetCommandOptions(), pb.Format_FORMAT_JSON).GetInputFormat()
	readsText := s.GetCommand() != "" && !s.GetCommandOptions().GetEachLine()
	if readsText && (input == pb.Format_FORMAT_JSON || input == pb.Format_FORMAT_LINES) {
		b.addEncodeStep(stepOutput{format: pb.Format_FORMAT_JSON, columns: b.lastOutput.columns}, false)
	}
	return nil
}
