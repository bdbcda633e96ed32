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
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/catalog"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/planner/script"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Each read of a PostgreSQL table would see a different snapshot, so exactly one batch reads the table. If the
// table's only reader is a query that reads nothing else, the query runs in that batch. Otherwise the batch copies
// the rows, and later stages divide the copy.

// listDatabase is like listTables, but for a table in PostgreSQL.
func (p *planner) listDatabase(ctx context.Context, t *workpb.Table) error {
	if p.spec.GetFollow() != nil {
		return processor.Fatal("a stream can't join a table in PostgreSQL: save it to a file with a second job, since a stream reloads a joined file when it changes")
	}
	table, err := source.OpenDatabase(ctx, t.GetSource(), p.source)
	if err != nil {
		return err
	}
	defer table.Close()
	t.Files = &workpb.Plan{Fragments: []*workpb.Fragment{source.DatabaseFragment(ctx, table)}}
	return nil
}

// readDatabase is like readSource, but for a table in PostgreSQL.
func (p *planner) readDatabase(ctx context.Context) (err error) {
	if err := p.checkDatabaseOptions(); err != nil {
		return err
	}
	p.database, err = source.OpenDatabase(ctx, p.spec.GetSource(), p.source)
	if err != nil {
		return err
	}
	defer p.database.Close()
	p.plan.Format = pb.Format_FORMAT_ARROW
	p.plan.Columns = p.database.Columns()
	p.plan.Fragments = []*workpb.Fragment{source.DatabaseFragment(ctx, p.database)}
	p.sniffed = &source.Sniffed{Format: p.plan.Format, Columns: p.plan.Columns}
	p.columns = p.plan.Columns
	switch {
	case p.increment != nil:
		p.wantedRows().Cursor, err = p.nextCursor(ctx)
	case p.database.Cursor != "":
		p.source.Note(planDetail("the cursor only counts for the input of --incremental, so all rows are read"))
	}
	return err
}

// wantedRows returns the part of the plan that says which rows and columns to read from the source's PostgreSQL
// table.
func (p *planner) wantedRows() *workpb.PostgresRead { return p.plan.GetFragments()[0].GetPostgres() }

// checkDatabaseOptions refuses options that make sense only for files, if the source is a PostgreSQL table.
func (p *planner) checkDatabaseOptions() error {
	switch src := p.spec.GetSource(); {
	case src.GetFormat() != pb.Format_FORMAT_UNSPECIFIED, src.GetCompression() != pb.Compression_COMPRESSION_UNSPECIFIED, src.GetFilename():
		return processor.Fatal("a table in PostgreSQL has no format, compression or file name: leave that option out; --output-format is for the result")
	case src.GetTypes() != "":
		return processor.Fatal("the columns of a table in PostgreSQL have their own types: leave out --types, and use CAST in a query")
	case p.graph != nil && (jobspec.GivesPaths(p.spec) || p.hasFilePerInput() || p.hasPlaceholder("{dir}")):
		return processor.Fatal("a table in PostgreSQL has no files, so a job can't use their paths or names: " +
			"let the program read the rows from standard input, or add --each-line and name a column, as in {id}")
	}
	return nil
}

// copyDatabases adds a stage for each PostgreSQL table that must be copied. Queries then read the copies.
func (b *builder) copyDatabases(ctx context.Context) error {
	if b.database != nil && !b.queriesDirectly() {
		b.name = "read"
		b.sourceCopy = b.copyRows(b.scanInput())
	}
	for i, t := range b.tables {
		if !jobspec.ReadsPostgres(t.GetSource()) {
			continue
		}
		if err := b.openSQL(ctx); err != nil {
			return err
		}
		stage := b.sourceCopy
		if !b.isSource(t) {
			b.name = "read"
			stage = b.copyRows(b.scanTable(t))
			b.copiedTables = append(b.copiedTables, t)
		}
		b.tables[i] = &workpb.Table{Name: t.GetName(), Columns: t.GetColumns(), OfStages: true}
		b.stored[sqlname.Fold(t.GetName())] = stored{[]uint32{stage}, estimate(t.GetFiles().GetFragments())}
	}
	b.namedStage = len(b.stages)
	return nil
}

// isSource reports whether the planner has chosen this table as the job's source. That happens if the job names no
// input of its own.
func (p *planner) isSource(t *workpb.Table) bool { return t.GetName() == p.plan.GetTable().GetName() }

// hasOneReader reports whether only one stage reads the source.
func (p *planner) hasOneReader() bool {
	return p.graph.source.readers == 1 && !slices.ContainsFunc(p.tables, p.isSource)
}

// queriesDirectly reports whether the source's only reader is a query that may run in one batch.
func (b *builder) queriesDirectly() bool {
	needsBatches := !jobspec.MaxBadOf(b.spec).None() || !b.cut().GetRule().IsLate() || b.large() == 0
	first := b.graph.stages[0]
	readsOnlySource := slices.Equal(first.reads, []*node{b.graph.source}) && first.stage.GetSql() != ""
	return b.hasOneReader() && readsOnlySource && !needsBatches
}

// copiesDatabase reports whether a query returns the source's PostgreSQL table unchanged, and so doesn't need
// DuckDB.
func (b *builder) copiesDatabase(d *derive.Derivation) bool {
	readsTable := b.database != nil && b.flow.source
	if !readsTable || !d.OnlySelects || !sameColumns(d.ResultColumns, b.columns) {
		return false
	}
	mayChange := func(f arrow.Field) bool { return format.HasMarks(f) || arrow.IsNested(f.Type.ID()) }
	return !slices.ContainsFunc(format.SchemaOf(b.columns).Fields(), mayChange)
}

// readOnce makes a stage that scans a PostgreSQL table run as a single batch.
func readOnce(stage *workpb.StagePlan) {
	stage.Cut = &workpb.Cut{Rule: workpb.CutRule_CUT_RULE_ONE}
	stage.Reason = protocol.OneBatchLabel + "its connections to PostgreSQL share one snapshot"
}

// copyRows makes the current stage copy the table that it scans, and ends the stage. It returns the stage's
// number.
func (b *builder) copyRows(stage *workpb.StagePlan) uint32 {
	readOnce(stage)
	b.read(b.flow.columns)
	b.end()
	return uint32(len(b.stages))
}

// beginOverDatabase begins a stage that reads the source's PostgreSQL table, or its copy.
func (b *builder) beginOverDatabase() {
	if b.sourceCopy > 0 {
		b.beginOverCopy(b.sourceCopy, b.columns)
	} else {
		readOnce(b.scanInput())
	}
}

// beginOverCopy begins a stage that reads the rows which an earlier stage has copied from PostgreSQL, with one
// position per row.
func (b *builder) beginOverCopy(stage uint32, columns []*workpb.Column) {
	read := &workpb.Read{Stages: []uint32{stage}, Mode: workpb.ReadMode_READ_MODE_FORWARD}
	b.begin(&workpb.StagePlan{Input: workpb.StageInput_STAGE_INPUT_RECORDS, Cut: b.cut(), Reads: []*workpb.Read{read}}, records(columns))
	// Hide the batch boundaries, so that a program gets the whole table at once, unless the job sets a batch size.
	b.spreadAnswer = b.cut().GetRule().IsLate()
}

// databases returns the planners of the PostgreSQL tables that the job reads.
func (b *builder) databases() (all []*planner) {
	if b.database != nil {
		all = append(all, b.planner)
	}
	for _, t := range b.copiedTables {
		all = append(all, b.described[t])
	}
	return all
}

// selectFromDatabases pushes the current query's columns and filters down to PostgreSQL. It does so only for
// tables that nothing else reads.
func (b *builder) selectFromDatabases(ctx context.Context, d *derive.Derivation) {
	readers := slices.DeleteFunc(b.databases(), func(of *planner) bool {
		if of == b.planner {
			return b.input != b.graph.source || !b.hasOneReader()
		}
		only := b.onlyReaderOf(catalog.Named(b.tables, of.tableName)[0])
		return only == "" || only != b.last.stage.GetSql()
	})
	if len(readers) == 0 || len(d.Before) > 0 {
		return
	}
	scans, _ := b.scansOf(ctx, d)
	for _, of := range readers {
		// Push nothing down if Rows is nil, which means that the table's scan wasn't found in the query's plan.
		if selection := b.selectionOf(of, scans, d); selection.GetRows() != nil {
			if !jobspec.MaxBadOf(b.spec).None() { // read all columns, because a dead letter shows its whole record
				selection.Columns = format.NamesOf(of.columns)
			}
			of.wantedRows().Selection = selection
		}
	}
}

// finishDatabases adds notes that say which rows and columns the job reads from its PostgreSQL tables. Call it
// after all stages have been added.
func (b *builder) finishDatabases() error {
	for _, of := range b.databases() {
		wanted := of.wantedRows()
		of.source.Note(planDetail("PostgreSQL runs " + protocol.Clip(of.database.Explain(wanted), 1000)))
		for i, c := range of.columns {
			isRead := wanted.GetSelection() == nil || slices.Contains(wanted.GetSelection().GetColumns(), c.GetName())
			if change := of.database.ChangeOf(i); isRead && change != "" {
				b.addNote(note.ChangedOnRead.New("column", c.GetName(), "change", change))
			}
		}
	}
	if b.database == nil {
		return nil
	}
	if cursor := b.wantedRows().GetCursor(); cursor != nil && !cursor.GetSerial() && len(b.carried) > 0 {
		return processor.Fatal("a row can come again when its %s changes or repeats, and would then count twice: "+
			"copy the rows into a table with a key, and combine them there", cursor.GetColumn())
	}
	return nil
}

// textColumnHint returns a hint if a query names a PostgreSQL column that is read as text. Otherwise it returns
// "".
func (b *builder) textColumnHint(query string) string {
	for _, of := range b.databases() {
		for i, c := range of.columns {
			change := of.database.ChangeOf(i)
			if change != "" && script.Mentions(query, func(word string) bool { return sqlname.Equal(word, c.GetName()) }) {
				return fmt.Sprintf("\nThe column %q %s", c.GetName(), change)
			}
		}
	}
	return ""
}

// withoutDatabases returns the side tables of a program or a function, without the PostgreSQL tables. A program
// can't get such a table, because each worker would see its own snapshot. If no query reads the PostgreSQL table
// either, it must have been meant for the program, so withoutDatabases fails.
func (b *builder) withoutDatabases(named []*workpb.Table) (files []*workpb.Table, _ error) {
	for _, t := range named {
		switch {
		case !jobspec.ReadsPostgres(t.GetSource()):
			files = append(files, t)
		case !slices.Contains(b.copiedTables, t) && !b.isSource(t):
			return nil, processor.Fatal("the table %s is in PostgreSQL, so a program or a function can't get it beside its input: "+
				"join it in a query before that step, or save it to a file first", t.GetName())
		}
	}
	return files, nil
}
