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
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// minPrewarmSourceBytes is the size from which a source is large enough to give batches to several slots.
const minPrewarmSourceBytes = 16 << 20

// addQuery adds the stages of a query.
func (b *stageBuilder) addQuery(ctx context.Context, s *pb.Stage) error {
	tables := b.queryRelations(&sqlsplit.SplitPlan{WholeQuery: s.GetSql()})
	isSingleBatch := b.singleBatchReasonBySize(tables) != ""
	if b.lastOutput.isUnreadSource && b.source.inferred.CheckParsable() == nil {
		if err := b.ensureSQLEngine(ctx); err != nil {
			return err
		}
		if b.deps.PrewarmDuckDB != nil && !isSingleBatch && source.TotalBytes(b.plan.GetFragments()) > minPrewarmSourceBytes {
			b.deps.PrewarmDuckDB()
		}
	}
	b.frameOutputForQuery()
	if err := b.resolveColumns(ctx); err != nil {
		return err
	}
	if b.lastOutput.isProgramCSVOrJSON() {
		b.addDecodeStep(b.lastOutput.columns)
	}
	exchanges := b.deps.ClusterSlots > 0 && totalRelationBytes(tables) > largeTableBytes
	d, err := b.analyzeQuery(ctx, s.GetSql(), (isSingleBatch || exchanges) && b.spec.GetFollow() == nil)
	if err != nil {
		return b.annotateQueryError(s, b.addSchemaHintToError(ctx, s.GetSql(), err))
	}
	whole := &workpb.SqlStep{Query: d.WholeQuery, Columns: d.BatchColumns, Tables: b.tablesReadBy(s.GetSql())}
	if err := b.sqlEngine.CheckParamRounding(ctx, whole, s.GetSql(), b.spec.GetParams()); err != nil {
		return b.annotateQueryError(s, err)
	}
	d, b.queryTraits = b.withFieldMetadata(ctx, d), d.Traits
	defer func() { b.queryTraits = sqlsplit.Traits{} }()
	b.trackJoinReordering(d.Traits)
	if err := b.recordColumnUsage(ctx, s.GetSql()); err != nil {
		return err
	}
	b.pushDownFilters(ctx, s.GetSql(), d)
	// Don't skip files if each file gets its own answer, or if the source has another reader.
	if b.lastOutput.isUnreadSource && d.FileCondition != "" && !d.ReadsBatchTable && b.graph.source.readerCount == 1 {
		if err := b.pruneSourceFiles(ctx, d); err != nil {
			return err
		}
	}
	if err := b.confirmTablePruning(ctx, s.GetSql()); err != nil {
		return err
	}
	for _, name := range d.VolatileFunctions {
		b.addNote(note.NewPlanDetail("stage " + b.stageName + ": " + name + "() is evaluated again for each batch and each retry"))
	}
	b.warnIfRowsGoStale(ctx, d, d.WholeQuery, d.BatchColumns, b.inputNode.stableColumns)
	if len(b.lastOutput.windowColumns) > 0 && !d.ReadsBatchTable {
		return b.addPerWindowQuery(ctx, s, d)
	}
	if b.spec.GetFollow() != nil && d.Kind != sqlsplit.PerBatch {
		defer b.freezeCurrentTime()
		if added, err := b.tryAddStreamDistinct(ctx, s, d); added || err != nil {
			return err
		}
		return b.addStreamAggregation(ctx, s, d)
	}
	b.node.queryAnalysis = d
	defer b.recordPassThrough(d.AsUpstreamStage())
	if b.incremental != nil {
		return b.addIncrementalQuery(ctx, d)
	}
	if added, err := b.tryAddPipelinedQuery(ctx, d); added || err != nil {
		return err
	}
	if added, err := b.tryAddRowWiseQuery(ctx, d); added || err != nil {
		return err
	}
	return b.addBoundedQuery(ctx, d)
}

// withFieldMetadata returns a derivation in which the result columns keep the properties that DuckDB's types can't
// express, such as a tensor's shape. This applies only to input columns that the query passes through unchanged.
func (b *stageBuilder) withFieldMetadata(ctx context.Context, d *sqlsplit.SplitPlan) *sqlsplit.SplitPlan {
	step := &workpb.SqlStep{Query: d.WholeQuery, Columns: slices.Clone(d.BatchColumns), Tables: b.tablesReadBy(d.WholeQuery), Result: d.ResultColumns}
	// Use the current input's columns. The derivation may come from the cache, and its columns may have other
	// forms.
	copy(step.Columns, b.lastOutput.columns)
	if len(d.ResultColumns) == 0 || !sql.ReadsFieldMetadata(step) {
		return d
	}
	annotated := *d
	shown := false
	annotated.ResultColumns, shown = b.sqlEngine.InferFieldMetadata(ctx, step)
	if !shown {
		b.addNote(note.LostForms.New())
	}
	return &annotated
}

// addBoundedQuery adds a query over a finite input. It chooses one of four ways to run the query: with exchanges, on
// each batch separately, as partial queries and a merge, or as one batch.
func (b *stageBuilder) addBoundedQuery(ctx context.Context, d *sqlsplit.SplitPlan) error {
	if d.ReadsBatchTable {
		b.collectDistributedResult()
	}
	if d.LeadingRowLimit == nil && !d.ReadsBatchTable {
		b.splitOversubscribedStage()
	}
	tables := b.queryRelations(d)
	stages, reason, err := b.planDistributedQuery(ctx, d, tables)
	switch {
	case err != nil:
		return err
	case len(stages) > 0:
		return b.addDistributedQuery(ctx, d, stages, tables[0])
	case b.isIdentityQuery(d):
		b.addDecodeStep(b.source.columns)
		return nil
	case b.isSingleBatchStage():
		return b.addResultQuery(d.WholeQuery, d.BatchColumns, d, "")
	case d.Kind == sqlsplit.PerBatch:
		if d.ReadsBatchTable {
			b.exposeBatchBoundaries(boundariesAffectResult)
		}
		b.amortizeBroadcastCost(totalRelationBytes(tables[1:]))
		return b.addResultQuery(d.WholeQuery, d.BatchColumns, d, d.Reason)
	case b.singleBatchReasonBySize(tables) == "":
		if d, err = d.WithPartials(ctx, b.sqlEngine); err != nil {
			return err
		}
	}
	if d.Kind == sqlsplit.OneBatch {
		b.pushLimitIntoCalls(d)
		b.collectIntoOneBatch("")
		return b.addResultQuery(d.WholeQuery, d.BatchColumns, d, cmp.Or(reason, d.Reason))
	}
	whole := d.WholeQuery
	reason = b.singleBatchReason(ctx, d, tables)
	if reason == "" {
		b.amortizeBroadcastCost(totalRelationBytes(tables[1:]))
		return b.addPartialAndMerge(d)
	} else if tables[0].EstimatedBytes > minInputBytesForSampling {
		whole = d.MaterializedQuery()
	}
	b.collectIntoOneBatch("")
	return b.addResultQuery(whole, d.BatchColumns, d, reason)
}

// resolveColumns finds the columns of the current records, so that a query can be planned over them. The columns stay
// unknown if they can't be determined before the job runs.
func (b *stageBuilder) resolveColumns(ctx context.Context) error {
	switch {
	case b.lastOutput.isUnreadSource && b.source.inferred.CheckParsable() != nil:
		return b.source.inferred.CheckParsable()
	case b.lastOutput.isUnreadSource:
		if err := b.inferSourceColumnTypes(ctx); err != nil {
			return err
		}
		b.lastOutput.columns = slices.Concat(b.source.columns, b.virtualColumns)
	case b.lastOutput.programText != nil:
		return b.resolveProgramColumns(ctx)
	case b.lastOutput.format == pb.Format_FORMAT_LINES:
		b.lastOutput.columns = format.LineColumns()[:1]
		return b.checkUndeclaredOutputFormat("--columns")
	case len(b.lastOutput.columns) > 0:
	case b.spec.GetFollow() != nil && !b.isSingleBatchStage():
		return errStreamNeedsColumns("a query or an output with types needs the columns of the program or function before it, which a stream can't infer")
	case b.lastOutput.isProgramCSVOrJSON():
		return processor.Fatal("the columns of a program's %s output must be known before it runs, for an incremental job's query or a kept table: declare them, %s",
			strings.ToUpper(jobspec.EnumShortName(b.lastOutput.format)), declareColumnsHint)
	}
	return nil
}

func errStreamNeedsColumns(reason string) error {
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.StreamNeedsColumns.New("reason", reason))
}

const declareColumnsHint = "as in --columns 'id BIGINT, name VARCHAR' (in a job file, add to the stage: columns: id BIGINT, name VARCHAR)"

// checksUnknownFields reports whether the reader must look for JSON fields that were not in the sample. In a finite job,
// such a field makes its record bad. A stream only reports such fields in a note, because it is bound to meet
// some. A stream reports new columns in CSV headers in the same way.
func (b *stageBuilder) checksUnknownFields() bool {
	isJSON := b.plan.GetFormat() == pb.Format_FORMAT_JSON
	if b.spec.GetFollow() != nil {
		return b.lastOutput.isUnreadSource && (isJSON || b.source.inferred.StreamsCSVByHeader())
	}
	return b.lastOutput.isUnreadSource && isJSON && !b.source.inferred.IsFullySampled()
}

// recordColumnUsage finds which columns and JSON objects of a text source a query uses, because that decides which records
// are bad. If the query reads all fields of a JSON object, an unknown field in that object makes the record bad. A
// column that the query ignores may hold any value. That stays true even if a stream converts the column, or if a
// batch is stored to be scanned again.
func (b *stageBuilder) recordColumnUsage(ctx context.Context, query string) (err error) {
	if b.canPruneContentColumn() {
		return b.pruneContentForQuery(ctx, query)
	}
	if !b.lastOutput.isUnreadSource || !b.lastOutput.isText() {
		return nil
	}
	in := b.sourceInputTable(b.lastOutput.columns)
	if b.checksUnknownFields() {
		b.lastOutput.checkedJSONObjects, err = sqlsplit.ColumnsReadInFull(ctx, b.sqlEngine, query, in)
		if err != nil {
			return err
		}
	}
	if hasEmpty := slices.ContainsFunc(b.plan.GetColumns(), (*workpb.Column).GetEmpty); !hasEmpty && !b.queryTraits.MayRescanInput {
		return nil
	}
	unread, err := sqlsplit.UnreadColumns(ctx, b.sqlEngine, query, in)
	for _, c := range b.plan.GetColumns() {
		c.Empty = c.GetEmpty() && (!slices.Contains(unread, c.GetName()) || b.graph.source.readerCount > 1)
	}
	if b.queryTraits.MayRescanInput {
		b.lastOutput.unusedColumns = unread
	}
	return err
}

// isReadableAsRecords reports whether the current output can go to a step that reads records, without a conversion. That is
// true for the lines of files, and for Arrow with the same columns in all files.
func (b *stageBuilder) isReadableAsRecords() bool {
	switch b.lastOutput.format {
	case pb.Format_FORMAT_LINES:
		return b.lastOutput.isUnreadSource
	case pb.Format_FORMAT_ARROW:
		return !b.needsSQLToMergeFiles()
	}
	return false
}

// needsSQLToMergeFiles reports whether the current output is files that only a query can turn into one table, because their
// columns differ or come from their paths.
func (b *stageBuilder) needsSQLToMergeFiles() bool {
	return b.lastOutput.isUnreadSource && (b.plan.GetMixed() || b.source.inferred.HasPathColumns())
}

// convertToRecords adds the steps that convert the current output to records, for a step or a sink that needs them. The
// function wanted returns the type to convert a column to. If wanted is nil, the columns keep their own types.
func (b *stageBuilder) convertToRecords(ctx context.Context, targetType func(*workpb.Column) string) error {
	switch {
	case b.lastOutput.isUnreadSource && b.source.inferred.CheckParsable() != nil:
		return b.source.inferred.CheckParsable()
	case b.lastOutput.programText != nil:
		return b.parseProgramOutput(ctx, false)
	case b.lastOutput.needsSchemaUnification():
		if err := b.resolveColumns(ctx); err != nil {
			return err
		}
		b.unifySchemaAcrossBatches()
		return nil
	case b.lastOutput.hasPerBatchSchema:
		b.unifySchemaPerBatch()
		return nil
	case b.isReadableAsRecords():
		return nil
	case !b.deps.hasSQL() && !b.lastOutput.isText() && !b.needsSQLToMergeFiles(): // the format's own decoder gives the records
		return nil
	}
	if err := b.resolveColumns(ctx); err != nil {
		return err
	}
	columns := make([]*workpb.Column, len(b.lastOutput.columns))
	for i, c := range b.lastOutput.columns {
		columns[i] = proto.CloneOf(c)
		if targetType != nil {
			columns[i].Type = targetType(c)
		}
	}
	exact := b.lastOutput.isText() && textReaderSupportsTypes(b.lastOutput.format, columns)
	if exact || !b.lastOutput.isUnreadSource {
		b.addDecodeStep(columns)
	}
	if exact {
		return nil
	}
	return b.addConversionQuery(ctx, columns)
}

// textReaderSupportsTypes reports whether the text reader can produce all columns in their final types. The reader can't do
// that for rare types, such as UUID, which it leaves as text for DuckDB to cast.
func textReaderSupportsTypes(f pb.Format, columns []*workpb.Column) bool {
	decoder, err := format.ReadRequest{Columns: columns}.NewDecoder(processor.Input{Format: f, Columns: columns})
	return err == nil && decoder.ProducesRequestedTypes()
}

// addDecodeStep adds the step that converts text to records without DuckDB.
func (b *stageBuilder) addDecodeStep(columns []*workpb.Column) {
	step := &workpb.ReadStep{Columns: columns, Program: !b.lastOutput.isUnreadSource}
	if b.checksUnknownFields() {
		step.Members = append(format.ColumnNames(columns), "")
	}
	b.addStep(&workpb.Step{Processor: &workpb.Step_Read{Read: step}}, "", arrowOutput(columns))
}

// addConversionQuery adds a query that converts the flow to records of these columns.
func (b *stageBuilder) addConversionQuery(ctx context.Context, columns []*workpb.Column) error {
	if err := b.ensureSQLEngine(ctx); err != nil {
		return err
	}
	if err := b.recordColumnUsage(ctx, sql.IdentityQuery); err != nil {
		return err
	}
	b.addSQLStep(&workpb.SqlStep{Query: sql.IdentityQuery, Columns: columns, Result: columns}, arrowOutput(columns))
	return nil
}

// analyzeQuery analyzes a query over the output of the steps so far, and returns how the query can be split. If
// noPartials is set, it postpones splitting aggregates into partial queries and a merge.
func (b *stageBuilder) analyzeQuery(ctx context.Context, query string, noPartials bool) (*sqlsplit.SplitPlan, error) {
	if err := b.ensureSQLEngine(ctx); err != nil {
		return nil, err
	}
	table := b.currentInputTable()
	table.IsStream = b.spec.GetFollow() != nil
	table.IsIncremental = b.node.coverage == coversNewInput
	table.UpstreamStages = b.passThroughs
	table.DeferPartials = noPartials && !table.IsIncremental
	return b.deps.QueryAnalysisCache.Split(ctx, b.sqlEngine, query, table)
}

// currentInputTable describes the output of the steps so far as a query's input table.
func (b *stageBuilder) currentInputTable() sqlsplit.Input {
	if b.lastOutput.isUnreadSource {
		return b.sourceInputTable(b.lastOutput.columns)
	}
	return b.queryInputTable(b.lastOutput.columns)
}

// queryInputTable describes a query's input to package sqlsplit.
func (p *planner) queryInputTable(columns []*workpb.Column) sqlsplit.Input {
	table := sqlsplit.Input{Columns: columns}
	for _, t := range p.tables {
		table.OtherTables = append(table.OtherTables, t.GetName())
	}
	return table
}

// sourceInputTable is like queryInputTable, but for a query that reads the source's files.
func (p *planner) sourceInputTable(columns []*workpb.Column) sqlsplit.Input {
	return p.sourceTableWithPartitions(columns, p.source.partitionColumns)
}

// sourceTableWithPartitions is like sourceInputTable, given the columns that come from folders.
func (p *planner) sourceTableWithPartitions(columns, folders []*workpb.Column) sqlsplit.Input {
	table := p.queryInputTable(columns)
	table.IsAbsent = p.hasEmptySource()
	table.VirtualColumns = p.source.inferred.VirtualColumns()
	table.PerFileColumns = append(format.ColumnNames(slices.Concat(folders, p.source.fileListingColumns())), "filename")
	return table
}

// numberAsTimePattern matches DuckDB's error for a window over a number instead of a time.
var numberAsTimePattern = regexp.MustCompile(`argument types '(time_bucket|date_trunc)\([^']*, (BIGINT|INTEGER|DOUBLE)\)'`)

func (b *stageBuilder) annotateQueryError(s *pb.Stage, err error) error {
	if refused, ok := errors.AsType[*sqlsplit.QueryError](err); ok && len(refused.Advice) > 0 {
		return b.errNeedsBoundedInput(refused)
	} else if ok {
		hint := ""
		if b.spec.GetFollow() != nil && strings.Contains(refused.Message, "VARCHAR)") {
			hint = "\nThe type was inferred from the first records: declare it, as in --types 'ts TIMESTAMP' (source.types)"
		}
		followsJSON := b.spec.GetFollow() != nil && b.lastOutput.isUnreadSource && b.lastOutput.format == pb.Format_FORMAT_JSON
		if followsJSON && unknownColumnPattern.MatchString(refused.Message) {
			hint = "\nThe columns come from the first records: declare a field that they lack, as in --types 'paid DOUBLE' (source.types)"
		}
		if numberAsTimePattern.MatchString(refused.Message) {
			hint = "\nThe time is a number: write epoch_ms(ts) for milliseconds since 1970, or to_timestamp(ts) for seconds"
		}
		if b.readsProgramLines() && strings.Contains(refused.Message, "Referenced column") {
			hint = "\nThis query gets the program's output as lines. If that is JSON or CSV, declare its columns, " + declareColumnsHint
		}
		if strings.Contains(refused.Message, "VARCHAR") {
			hint += b.textColumnHint(s.GetSql())
		}
		err = processor.Fatal("%s%s", refused.Message, hint)
	}
	if known, ok := errors.AsType[*processor.Failure](err); ok && len(jobspec.FlattenedStages(b.spec)) > 1 {
		return processor.Fatal("stage %s: %s", b.stageName, known.Error())
	}
	return err
}

// errNeedsBoundedInput returns the failure for a query that a stream can't run.
func (b *stageBuilder) errNeedsBoundedInput(refused *sqlsplit.QueryError) error {
	reason := refused.Message
	if len(jobspec.FlattenedStages(b.spec)) > 1 {
		reason = "stage " + b.stageName + ": " + reason
	}
	cause := note.NeedsWholeInput.New("reason", reason, "advice", strings.Join(refused.Advice, note.LineBreak))
	return processor.FailWithNote(pb.OutcomeClass_OUTCOME_CLASS_FATAL, cause)
}

// addResultQuery adds a step that runs a query over a table with the given columns. It adapts the query's result to the
// step that reads it next, which may be another query.
func (b *stageBuilder) addResultQuery(query string, columns []*workpb.Column, d *sqlsplit.SplitPlan, reason string) (err error) {
	step := &workpb.SqlStep{Columns: columns, Before: d.SetupStatements, Query: query, Result: d.ResultColumns}
	seen := step.Result
	if b.nextIsQuery() && len(d.ResultColumns) > 0 {
		step.Query, seen, step.Result, err = sqlsplit.CastToWireTypes(query, d.ResultColumns)
		if err != nil {
			return processor.Fatal("stage %s: its answer can't be queried again: %v", b.stageName, err)
		}
	}
	step.OnlySelects = d.OnlySelectsColumns && step.GetQuery() == d.WholeQuery
	b.unifySchemaPerBatch()
	appendStageReason(b.addSQLStep(step, arrowOutput(seen)), reason)
	return nil
}

// addSQLStep adds a query's step to the current stage, together with the tables that the query names.
func (b *stageBuilder) addSQLStep(step *workpb.SqlStep, out stepOutput) *workpb.StagePlan {
	queries := []string{step.GetQuery()}
	for _, statement := range step.GetBefore() {
		queries = append(queries, sqlsplit.QueryInSetupStatement(statement))
	}
	for _, t := range b.tablesReadBy(queries...) {
		step.Tables = append(step.Tables, t)
		if t.GetOfStages() {
			b.addBroadcastRead(t.GetName())
		}
	}
	step.Members = b.lastOutput.checkedJSONObjects
	step.Unread = b.lastOutput.unusedColumns
	b.applyQueryTraits(step)
	return b.addStep(&workpb.Step{Processor: &workpb.Step_Sql{Sql: step}}, "sql", out)
}

// applyQueryTraits copies the traits of the user's query to a step that implements a part of that query.
func (b *stageBuilder) applyQueryTraits(step *workpb.SqlStep) {
	step.Recursive = b.queryTraits.IsRecursive
	step.SetsSeed = b.queryTraits.SetsRandomSeed
	if b.queryTraits.IsVolatile {
		b.volatileQueries = append(b.volatileQueries, step)
	}
	if b.queryTraits.ReadsClock {
		step.NowUnixMicros = b.pinQueryTime()
		b.stepsUsingCurrentTime = append(b.stepsUsingCurrentTime, step)
	}
}

// pinQueryTime returns the time that the job's queries see as the current time, in microseconds since 1970.
func (p *planner) pinQueryTime() int64 {
	p.queryTimeMicros = cmp.Or(p.queryTimeMicros, time.Now().UnixMicro())
	return p.queryTimeMicros
}

// addPartialAndMerge adds a query in two stages. The first computes partial results, and the second merges them.
func (b *stageBuilder) addPartialAndMerge(d *sqlsplit.SplitPlan) error {
	stage := b.addSQLStep(&workpb.SqlStep{Query: d.PartialQuery, Columns: d.BatchColumns, Result: d.PartialColumns}, arrowOutput(d.PartialColumns))
	appendStageReason(stage, d.Reason)
	b.setCombinerAndLimit(d.CombineQuery, d.LeadingRowLimit)
	b.endStage()
	return b.addResultQuery(d.MergeQuery, d.PartialColumns, d, protocol.SingleBatchReasonPrefix+"the partial results are merged")
}

// setCombinerAndLimit sets two optional properties of the current stage. The argument combine is the query that combines
// several of the stage's partial results into one. The argument enough is the number of rows after which the stage
// may stop.
func (b *stageBuilder) setCombinerAndLimit(combine string, rowLimit *int64) {
	if canStopEarly(b.currentStage) {
		b.currentStage.PrefixLimit = rowLimit
	}
	if combine != "" {
		step := &workpb.SqlStep{Query: combine, Columns: b.lastOutput.columns, Result: b.lastOutput.columns}
		b.applyQueryTraits(step)
		b.currentStage.Combine = &workpb.Step{Processor: &workpb.Step_Sql{Sql: step}}
	}
}
