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
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/planner/script"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Only a scan can read an input with the layout connector.Records, and a step can't read it whole, as it does a table
// of files. So a stage copies such a table, and queries read the copy.
//
// Each read of an input that is connector.Traits.ReadOnce could see other rows, so exactly one batch reads it. If its
// only reader is a query that reads nothing else, the query runs in that batch. Otherwise the batch copies the rows,
// and later stages divide the copy.

// copyRecords adds a stage for each input that must be copied.
func (b *builder) copyRecords() {
	if b.source.traits.ReadOnce && !b.queriesDirectly() {
		b.name = "read"
		b.sourceCopy = b.copyRows(b.source, b.scanInput())
	}
	for i, t := range b.tables {
		in := b.inputs[t.GetName()]
		if !in.hasRecords() {
			continue
		}
		stage := b.sourceCopy
		if !b.isSource(t) || stage == 0 {
			b.name = "read"
			stage = b.copyRows(in, b.scanTable(t))
			b.copiedTables = append(b.copiedTables, t)
		}
		b.tables[i] = &workpb.Table{Name: t.GetName(), Columns: t.GetColumns(), OfStages: true}
		b.stored[sqlname.Fold(t.GetName())] = stored{[]uint32{stage}, estimate(t.GetFiles().GetFragments())}
	}
	b.namedStage = len(b.stages)
}

// isSource reports whether the planner has chosen this table as the job's source. That happens if the job names no
// input of its own.
func (p *planner) isSource(t *workpb.Table) bool { return t.GetName() == p.plan.GetTable().GetName() }

// queriesDirectly reports whether the source's only reader is a query that may run in one batch.
func (b *builder) queriesDirectly() bool {
	needsBatches := !jobspec.MaxBadOf(b.spec).None() || !b.cut().GetRule().IsLate() || b.large() == 0
	first := b.graph.stages[0]
	readsOnlySource := slices.Equal(first.reads, []*node{b.graph.source}) && first.stage.GetSql() != ""
	hasOneReader := b.graph.source.readers == 1 && !slices.ContainsFunc(b.tables, b.isSource)
	return hasOneReader && readsOnlySource && !needsBatches
}

// selectsAllRecords reports whether a query returns the source's records unchanged, and so doesn't need DuckDB.
func (b *builder) selectsAllRecords(d *derive.Derivation) bool {
	readsTable := b.source.hasRecords() && b.flow.source
	if !readsTable || !d.OnlySelects || !sameColumns(d.ResultColumns, b.source.columns) {
		return false
	}
	mayChange := func(f arrow.Field) bool { return format.HasMarks(f) || arrow.IsNested(f.Type.ID()) }
	return !slices.ContainsFunc(format.SchemaOf(b.source.columns).Fields(), mayChange)
}

// readOnce makes a stage that scans an input run as a single batch.
func readOnce(in *input, stage *workpb.StagePlan) {
	stage.Cut = &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_ONE}
	stage.Reason = protocol.OneBatchLabel + "its connections to " + in.connector.Name + " share one snapshot"
}

// copyRows makes the current stage copy the table that it scans, and ends the stage. It returns the stage's
// number.
func (b *builder) copyRows(in *input, stage *workpb.StagePlan) uint32 {
	if in.traits.ReadOnce {
		readOnce(in, stage)
	}
	b.read(b.flow.columns)
	b.end()
	return uint32(len(b.stages))
}

// beginOverSnapshot begins a stage that reads a source that is ReadOnce, or its copy.
func (b *builder) beginOverSnapshot() {
	if b.sourceCopy > 0 {
		b.beginOverCopy(b.sourceCopy, b.source.columns)
	} else {
		readOnce(b.source, b.scanInput())
	}
}

// beginOverCopy begins a stage that reads the rows which an earlier stage has copied, with one position per row.
func (b *builder) beginOverCopy(stage uint32, columns []*workpb.Column) {
	read := &workpb.StageRead{Stages: []uint32{stage}, Mode: workpb.ReadMode_READ_MODE_FORWARD}
	b.begin(&workpb.StagePlan{
		Input: workpb.StageInput_STAGE_INPUT_RECORDS, Cut: b.cut(), Reads: []*workpb.StageRead{read},
	}, records(columns))
	// Hide the batch boundaries, so that a program gets the whole table at once, unless the job sets a batch size.
	b.spreadAnswer = b.cut().GetRule().IsLate()
}

// explainScans adds notes that say which rows and columns the job reads through its connectors. Call it after all
// stages have been added.
func (b *builder) explainScans() error {
	for _, in := range b.scannedInputs() {
		if explainer, is := in.Source.(connector.Explainer); is {
			in.note(note.Detail(explainer.Explain(in.files.GetFragments())))
		}
		for _, c := range in.columns {
			isRead := in.selection.GetRows() == nil || slices.Contains(in.selection.GetColumns(), c.GetName())
			if change := in.listing.Changes[c.GetName()]; isRead && change != "" {
				b.addNote(note.ChangedOnRead.New("column", c.GetName(), "change", change))
			}
		}
	}
	if column := b.source.listing.RepeatsBy; column != "" && len(b.carried) > 0 {
		return processor.Fatal("a row can come again when its %s changes or repeats, and would then count twice: "+
			"copy the rows into a table with a key, and combine them there", column)
	}
	return nil
}

// scannedInputs returns the source, and the tables that a stage copies.
func (b *builder) scannedInputs() []*input {
	all := []*input{b.source}
	for _, t := range b.copiedTables {
		all = append(all, b.inputs[t.GetName()])
	}
	return all
}

// textColumnHint returns a hint if a query names a column that is read as text instead of its own type. Otherwise it
// returns "".
func (b *builder) textColumnHint(query string) string {
	for _, in := range b.scannedInputs() {
		for _, c := range in.columns {
			change := in.listing.Changes[c.GetName()]
			if change != "" && script.Mentions(query, func(word string) bool { return sqlname.Equal(word, c.GetName()) }) {
				return fmt.Sprintf("\nThe column %q %s", c.GetName(), change)
			}
		}
	}
	return ""
}

// withoutRecords returns the side tables of a program or a function, without those that only a scan can read. If no
// query reads such a table either, it must have been meant for the program, so withoutRecords fails.
func (b *builder) withoutRecords(ctx context.Context, named []*workpb.Table) (files []*workpb.Table, _ error) {
	for _, t := range named {
		switch in, err := b.openTable(ctx, t); {
		case err != nil:
			return nil, err
		case !in.hasRecords():
			files = append(files, t)
		case !slices.Contains(b.copiedTables, t) && !b.isSource(t):
			return nil, processor.Fatal("the table %s is in %s, so a program or a function can't get it beside its input: "+
				"join it in a query before that step, or save it to a file first", t.GetName(), in.connector.Name)
		}
	}
	return files, nil
}

// decodeSchemas converts a source of messages with schemas to records, if the next stage would otherwise get the
// source's JSON text unchanged. That text is internal. It must pass through the reader, which also detects bad
// messages.
func (b *builder) decodeSchemas(ctx context.Context, s *pb.Stage) error {
	if !b.flow.source || !b.source.traits.HasSchemas || s.GetSql() != "" {
		return nil
	}
	if err := b.table(ctx, nil); err != nil {
		return err
	}
	input := commandOptions(s.GetCommandOptions(), pb.Format_FORMAT_JSON).GetInputFormat()
	readsText := s.GetCommand() != "" && !s.GetCommandOptions().GetEachLine()
	if readsText && (input == pb.Format_FORMAT_JSON || input == pb.Format_FORMAT_LINES) {
		b.encode(flow{format: pb.Format_FORMAT_JSON, columns: b.flow.columns}, false)
	}
	return nil
}
