package planner

import (
	"cmp"
	"context"
	"errors"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// warmBytes is the size from which a source is large enough to give batches to several slots.
const warmBytes = 16 << 20

// addQuery adds the stages of a query.
func (b *builder) addQuery(ctx context.Context, s *pb.Stage) error {
	tables := b.relations(&derive.Derivation{Whole: s.GetSql()})
	oneQuery := b.whyOneQueryBySize(tables) != ""
	if b.flow.source && b.source.described.Packed() == nil {
		if err := b.startSQL(ctx); err != nil {
			return err
		}
		if b.deps.Warm != nil && !oneQuery && source.TotalBytes(b.plan.GetFragments()) > warmBytes {
			b.deps.Warm()
		}
	}
	b.offerPrinted()
	if err := b.queryable(ctx); err != nil {
		return err
	}
	if b.flow.isProgramTable() {
		b.read(b.flow.columns)
	}
	exchanges := b.deps.FleetSlots > 0 && bytesOf(tables) > largeBytes
	d, err := b.derive(ctx, s.GetSql(), (oneQuery || exchanges) && b.spec.GetFollow() == nil)
	if err != nil {
		return b.queryError(s, b.explainRefusal(ctx, s.GetSql(), err))
	}
	whole := &workpb.SqlStep{Query: d.Whole, Columns: d.BatchColumns, Tables: b.tablesIn(s.GetSql())}
	if err := b.queries.CheckParams(ctx, whole, s.GetSql(), b.spec.GetParams()); err != nil {
		return b.queryError(s, err)
	}
	d, b.traits = b.withForms(ctx, d), d.Traits
	defer func() { b.traits = derive.Traits{} }()
	b.trackOrder(d.Traits)
	if err := b.findReads(ctx, s.GetSql()); err != nil {
		return err
	}
	b.pushFilters(ctx, s.GetSql(), d)
	// Don't skip files if each file gets its own answer, or if the source has another reader.
	if b.flow.source && d.FileCondition != "" && !d.PerMicroBatch && b.graph.source.readers == 1 {
		if err := b.leaveOut(ctx, d); err != nil {
			return err
		}
	}
	if err := b.leaveOutOfTables(ctx, s.GetSql()); err != nil {
		return err
	}
	for _, name := range d.PerBatch {
		b.addNote(note.Detail("stage " + b.name + ": " + name + "() is evaluated again for each batch and each retry"))
	}
	b.checkFilter(ctx, d, d.Whole, d.BatchColumns, b.input.lasting)
	if len(b.flow.window) > 0 && !d.PerMicroBatch {
		return b.addWithin(ctx, s, d)
	}
	if b.spec.GetFollow() != nil && d.Kind != derive.Direct {
		defer b.stopClocks()
		if added, err := b.addDistinct(ctx, s, d); added || err != nil {
			return err
		}
		return b.addEndless(ctx, s, d)
	}
	b.last.derived = d
	defer b.addPassage(d.Passage())
	if b.increment != nil {
		return b.addIncremental(ctx, d)
	}
	if added, err := b.addFlowing(ctx, d); added || err != nil {
		return err
	}
	if added, err := b.addRowByRow(ctx, d); added || err != nil {
		return err
	}
	return b.addDerived(ctx, d)
}

// withForms returns a derivation in which the result columns keep the properties that DuckDB's types can't
// express, such as a tensor's shape. This applies only to input columns that the query passes through unchanged.
func (b *builder) withForms(ctx context.Context, d *derive.Derivation) *derive.Derivation {
	step := &workpb.SqlStep{Query: d.Whole, Columns: slices.Clone(d.BatchColumns), Tables: b.tablesIn(d.Whole), Result: d.ResultColumns}
	// Use the current input's columns. The derivation may come from the cache, and its columns may have other
	// forms.
	copy(step.Columns, b.flow.columns)
	if len(d.ResultColumns) == 0 || !sql.ReadsForms(step) {
		return d
	}
	formed := *d
	shown := false
	formed.ResultColumns, shown = b.queries.WithForms(ctx, step)
	if !shown {
		b.addNote(note.LostForms.New())
	}
	return &formed
}

// addDerived adds a query over a finite input. It chooses one of four ways to run the query: with exchanges, on
// each batch separately, as partial queries and a merge, or as one batch.
func (b *builder) addDerived(ctx context.Context, d *derive.Derivation) error {
	if d.PerMicroBatch {
		b.gather()
	}
	if d.PrefixLimit == nil && !d.PerMicroBatch {
		b.leaveCrowdedStage()
	}
	tables := b.relations(d)
	stages, reason, err := b.spread(ctx, d, tables)
	switch {
	case err != nil:
		return err
	case len(stages) > 0:
		return b.addSpread(ctx, d, stages, tables[0])
	case b.selectsAllRecords(d):
		b.read(b.source.columns)
		return nil
	case b.isOneBatch():
		return b.answer(d.Whole, d.BatchColumns, d, "")
	case d.Kind == derive.Direct:
		if d.PerMicroBatch {
			b.reveal(boundsMatter)
		}
		b.repeat(bytesOf(tables[1:]))
		return b.answer(d.Whole, d.BatchColumns, d, d.Reason)
	case b.whyOneQueryBySize(tables) == "":
		if d, err = d.WithPartials(ctx, b.queries); err != nil {
			return err
		}
	}
	if d.Kind == derive.One {
		b.limitCalls(d)
		b.collect("")
		return b.answer(d.Whole, d.BatchColumns, d, cmp.Or(reason, d.Reason))
	}
	whole := d.Whole
	reason = b.whyOneQuery(ctx, d, tables)
	if reason == "" {
		b.repeat(bytesOf(tables[1:]))
		return b.addSplit(d)
	} else if tables[0].Bytes > trialBytes {
		whole = d.Materialized()
	}
	b.collect("")
	return b.answer(whole, d.BatchColumns, d, reason)
}

// queryable finds the columns of the current records, so that a query can be planned over them. The columns stay
// unknown if they can't be determined before the job runs.
func (b *builder) queryable(ctx context.Context) error {
	switch {
	case b.flow.source && b.source.described.Packed() != nil:
		return b.source.described.Packed()
	case b.flow.source:
		if err := b.typeSource(ctx); err != nil {
			return err
		}
		b.flow.columns = slices.Concat(b.source.columns, b.beside)
	case b.flow.printed != nil:
		return b.settlePrinted(ctx)
	case b.flow.format == pb.Format_FORMAT_LINES:
		b.flow.columns = format.LineColumns()[:1]
		return b.checkLines("--columns")
	case len(b.flow.columns) > 0:
	case b.spec.GetFollow() != nil && !b.isOneBatch():
		return errStreamNeedsColumns("a query or an output with types needs the columns of the program or function before it, which a stream can't infer")
	case b.flow.isProgramTable():
		return processor.Fatal("the columns of a program's %s output must be known before it runs, for an incremental job's query or a kept table: declare them, %s",
			strings.ToUpper(jobspec.ShortName(b.flow.format)), columnsHint)
	}
	return nil
}

func errStreamNeedsColumns(reason string) error {
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.StreamNeedsColumns.New("reason", reason))
}

const columnsHint = "as in --columns 'id BIGINT, name VARCHAR' (in a job file, add to the stage: columns: id BIGINT, name VARCHAR)"

// checksMembers reports whether the reader must look for JSON fields that were not in the sample. In a finite job,
// such a field makes its record bad. A stream only reports such fields in a note, because it is bound to meet
// some. A stream reports new columns in CSV headers in the same way.
func (b *builder) checksMembers() bool {
	isJSON := b.plan.GetFormat() == pb.Format_FORMAT_JSON
	if b.spec.GetFollow() != nil {
		return b.flow.source && (isJSON || b.source.described.FollowsHeaders())
	}
	return b.flow.source && isJSON && !b.source.described.Seen()
}

// findReads finds which columns and JSON objects of a text source a query uses, because that decides which records
// are bad. If the query reads all fields of a JSON object, an unknown field in that object makes the record bad. A
// column that the query ignores may hold any value. That stays true even if a stream converts the column, or if a
// batch is stored to be scanned again.
func (b *builder) findReads(ctx context.Context, query string) (err error) {
	if b.mayDropContent() {
		return b.dropUnreadContent(ctx, query)
	}
	if !b.flow.source || !b.flow.isText() {
		return nil
	}
	in := b.sourceTable(b.flow.columns)
	if b.checksMembers() {
		b.flow.members, err = derive.Members(ctx, b.queries, query, in)
		if err != nil {
			return err
		}
	}
	if hasEmpty := slices.ContainsFunc(b.plan.GetColumns(), (*workpb.Column).GetEmpty); !hasEmpty && !b.traits.Rescans {
		return nil
	}
	unread, err := derive.Unread(ctx, b.queries, query, in)
	for _, c := range b.plan.GetColumns() {
		c.Empty = c.GetEmpty() && (!slices.Contains(unread, c.GetName()) || b.graph.source.readers > 1)
	}
	if b.traits.Rescans {
		b.flow.unread = unread
	}
	return err
}

// isRecords reports whether the current output can go to a step that reads records, without a conversion. That is
// true for the lines of files, and for Arrow with the same columns in all files.
func (b *builder) isRecords() bool {
	switch b.flow.format {
	case pb.Format_FORMAT_LINES:
		return b.flow.source
	case pb.Format_FORMAT_ARROW:
		return !b.needsQuery()
	}
	return false
}

// needsQuery reports whether the current output is files that only a query can turn into one table, because their
// columns differ or come from their paths.
func (b *builder) needsQuery() bool {
	return b.flow.source && (b.plan.GetMixed() || b.source.described.HasPathColumns())
}

// table adds the steps that convert the current output to records, for a step or a sink that needs them. The
// function wanted returns the type to convert a column to. If wanted is nil, the columns keep their own types.
func (b *builder) table(ctx context.Context, wanted func(*workpb.Column) string) error {
	switch {
	case b.flow.source && b.source.described.Packed() != nil:
		return b.source.described.Packed()
	case b.flow.printed != nil:
		return b.printedTable(ctx, false)
	case b.flow.ununited():
		if err := b.queryable(ctx); err != nil {
			return err
		}
		b.uniteAll()
		return nil
	case b.flow.varies:
		b.unite()
		return nil
	case b.isRecords():
		return nil
	case !b.deps.hasSQL() && !b.flow.isText() && !b.needsQuery(): // the format's own decoder gives the records
		return nil
	}
	if err := b.queryable(ctx); err != nil {
		return err
	}
	columns := make([]*workpb.Column, len(b.flow.columns))
	for i, c := range b.flow.columns {
		columns[i] = proto.CloneOf(c)
		if wanted != nil {
			columns[i].Type = wanted(c)
		}
	}
	exact := b.flow.isText() && readsExactly(b.flow.format, columns)
	if exact || !b.flow.source {
		b.read(columns)
	}
	if exact {
		return nil
	}
	return b.selectAll(ctx, columns)
}

// readsExactly reports whether the text reader can produce all columns in their final types. The reader can't do
// that for rare types, such as UUID, which it leaves as text for DuckDB to cast.
func readsExactly(f pb.Format, columns []*workpb.Column) bool {
	decoder, err := format.Request{Columns: columns}.Decoder(processor.Input{Format: f, Columns: columns})
	return err == nil && decoder.Exact()
}

// read adds the step that converts text to records without DuckDB.
func (b *builder) read(columns []*workpb.Column) {
	step := &workpb.ReadStep{Columns: columns, Program: !b.flow.source}
	if b.checksMembers() {
		step.Members = append(format.NamesOf(columns), "")
	}
	b.add(&workpb.Step{Processor: &workpb.Step_Read{Read: step}}, "", records(columns))
}

// selectAll adds a query that converts the flow to records of these columns.
func (b *builder) selectAll(ctx context.Context, columns []*workpb.Column) error {
	if err := b.startSQL(ctx); err != nil {
		return err
	}
	if err := b.findReads(ctx, sql.Table); err != nil {
		return err
	}
	b.addSQL(&workpb.SqlStep{Query: sql.Table, Columns: columns, Result: columns}, records(columns))
	return nil
}

// derive analyzes a query over the output of the steps so far, and returns how the query can be split. If
// noPartials is set, it postpones splitting aggregates into partial queries and a merge.
func (b *builder) derive(ctx context.Context, query string, noPartials bool) (*derive.Derivation, error) {
	if err := b.startSQL(ctx); err != nil {
		return nil, err
	}
	table := b.flowTable()
	table.Endless = b.spec.GetFollow() != nil
	table.Grows = b.last.covers == newInput
	table.Earlier = b.passages
	table.NoPartials = noPartials && !table.Grows
	return b.deps.Derived.Derive(ctx, b.queries, query, table)
}

// flowTable describes the output of the steps so far as a query's input table.
func (b *builder) flowTable() derive.Table {
	if b.flow.source {
		return b.sourceTable(b.flow.columns)
	}
	return b.inputTable(b.flow.columns)
}

// inputTable describes a query's input to package derive.
func (p *planner) inputTable(columns []*workpb.Column) derive.Table {
	table := derive.Table{Columns: columns}
	for _, t := range p.tables {
		table.Others = append(table.Others, t.GetName())
	}
	return table
}

// sourceTable is like inputTable, but for a query that reads the source's files.
func (p *planner) sourceTable(columns []*workpb.Column) derive.Table {
	return p.sourceTableWith(columns, p.source.folders)
}

// sourceTableWith is like sourceTable, given the columns that come from folders.
func (p *planner) sourceTableWith(columns, folders []*workpb.Column) derive.Table {
	table := p.inputTable(columns)
	table.Absent = p.readsNothing()
	table.Virtual = p.source.described.Virtual()
	table.PerFile = append(format.NamesOf(slices.Concat(folders, p.source.listed())), "filename")
	return table
}

// numberAsTime matches DuckDB's error for a window over a number instead of a time.
var numberAsTime = regexp.MustCompile(`argument types '(time_bucket|date_trunc)\([^']*, (BIGINT|INTEGER|DOUBLE)\)'`)

func (b *builder) queryError(s *pb.Stage, err error) error {
	if refused, ok := errors.AsType[*derive.Refusal](err); ok && len(refused.Advice) > 0 {
		return b.needsWholeInput(refused)
	} else if ok {
		hint := ""
		if b.spec.GetFollow() != nil && strings.Contains(refused.Message, "VARCHAR)") {
			hint = "\nThe type was inferred from the first records: declare it, as in --types 'ts TIMESTAMP' (source.types)"
		}
		followsJSON := b.spec.GetFollow() != nil && b.flow.source && b.flow.format == pb.Format_FORMAT_JSON
		if followsJSON && missesColumn.MatchString(refused.Message) {
			hint = "\nThe columns come from the first records: declare a field that they lack, as in --types 'paid DOUBLE' (source.types)"
		}
		if numberAsTime.MatchString(refused.Message) {
			hint = "\nThe time is a number: write epoch_ms(ts) for milliseconds since 1970, or to_timestamp(ts) for seconds"
		}
		if b.readsProgramLines() && strings.Contains(refused.Message, "Referenced column") {
			hint = "\nThis query gets the program's output as lines. If that is JSON or CSV, declare its columns, " + columnsHint
		}
		if strings.Contains(refused.Message, "VARCHAR") {
			hint += b.textColumnHint(s.GetSql())
		}
		err = processor.Fatal("%s%s", refused.Message, hint)
	}
	if known, ok := errors.AsType[*processor.Failure](err); ok && len(jobspec.Stages(b.spec)) > 1 {
		return processor.Fatal("stage %s: %s", b.name, known.Error())
	}
	return err
}

// needsWholeInput returns the failure for a query that a stream can't run.
func (b *builder) needsWholeInput(refused *derive.Refusal) error {
	reason := refused.Message
	if len(jobspec.Stages(b.spec)) > 1 {
		reason = "stage " + b.name + ": " + reason
	}
	cause := note.NeedsWholeInput.New("reason", reason, "advice", strings.Join(refused.Advice, note.LineBreak))
	return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, cause)
}

// answer adds a step that runs a query over a table with the given columns. It adapts the query's result to the
// step that reads it next, which may be another query.
func (b *builder) answer(query string, columns []*workpb.Column, d *derive.Derivation, reason string) (err error) {
	step := &workpb.SqlStep{Columns: columns, Before: d.Before, Query: query, Result: d.ResultColumns}
	seen := step.Result
	if b.nextIsQuery() && len(d.ResultColumns) > 0 {
		step.Query, seen, step.Result, err = derive.Carry(query, d.ResultColumns)
		if err != nil {
			return processor.Fatal("stage %s: its answer can't be queried again: %v", b.name, err)
		}
	}
	step.OnlySelects = d.OnlySelects && step.GetQuery() == d.Whole
	b.unite()
	explain(b.addSQL(step, records(seen)), reason)
	return nil
}

// addSQL adds a query's step to the current stage, together with the tables that the query names.
func (b *builder) addSQL(step *workpb.SqlStep, out flow) *workpb.StagePlan {
	queries := []string{step.GetQuery()}
	for _, statement := range step.GetBefore() {
		queries = append(queries, derive.QueryIn(statement))
	}
	for _, t := range b.tablesIn(queries...) {
		step.Tables = append(step.Tables, t)
		if t.GetOfStages() {
			b.broadcast(t.GetName())
		}
	}
	step.Members = b.flow.members
	step.Unread = b.flow.unread
	b.setTraits(step)
	return b.add(&workpb.Step{Processor: &workpb.Step_Sql{Sql: step}}, "sql", out)
}

// setTraits copies the traits of the user's query to a step that implements a part of that query.
func (b *builder) setTraits(step *workpb.SqlStep) {
	step.Recursive = b.traits.Recursive
	step.SetsSeed = b.traits.SetsSeed
	if b.traits.Volatile {
		b.volatile = append(b.volatile, step)
	}
	if b.traits.ReadsClock {
		step.NowUnixMicros = b.clock()
		b.clocked = append(b.clocked, step)
	}
}

// clock returns the time that the job's queries see as the current time, in microseconds since 1970.
func (p *planner) clock() int64 {
	p.now = cmp.Or(p.now, time.Now().UnixMicro())
	return p.now
}

// addSplit adds a query in two stages. The first computes partial results, and the second merges them.
func (b *builder) addSplit(d *derive.Derivation) error {
	stage := b.addSQL(&workpb.SqlStep{Query: d.Partial, Columns: d.BatchColumns, Result: d.PartialColumns}, records(d.PartialColumns))
	explain(stage, d.Reason)
	b.mergeable(d.Combine, d.PrefixLimit)
	b.end()
	return b.answer(d.Merge, d.PartialColumns, d, protocol.OneBatchLabel+"the partial results are merged")
}

// mergeable sets two optional properties of the current stage. The argument combine is the query that combines
// several of the stage's partial results into one. The argument enough is the number of rows after which the stage
// may stop.
func (b *builder) mergeable(combine string, enough *int64) {
	if mayEndEarly(b.current) {
		b.current.PrefixLimit = enough
	}
	if combine != "" {
		step := &workpb.SqlStep{Query: combine, Columns: b.flow.columns, Result: b.flow.columns}
		b.setTraits(step)
		b.current.Combine = &workpb.Step{Processor: &workpb.Step_Sql{Sql: step}}
	}
}
