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
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file adds a SQL query to the plan. addQuery proceeds in these steps:
//
//  1. Prepare the input, so that its columns are known, and check the uses of doubtful ones (doubtful_columns.go).
//  2. Analyze the query. The resulting sqlsplit.SplitPlan says how the query could be divided.
//  3. Push the query's columns and filters down to the inputs.
//  4. Add the steps. Streams (stream.go), incremental jobs (incremental_aggregate.go) and inputs with unknown columns
//     (undeclared_columns.go) have special cases. All other queries get a queryStrategy (query_strategy.go).
//
// One query may become several steps. Each of them must receive the query's sqlsplit.Traits, so that, for example, they
// all see the same current time.

// minPrewarmSourceBytes is the size from which a source is large enough to give batches to several slots.
const minPrewarmSourceBytes = 16 << 20

// noQueryTraits is for a step that implements no part of a user's query.
var noQueryTraits sqlsplit.Traits

// addQuery adds the stages of a query.
func (b *stageBuilder) addQuery(ctx context.Context, s *pb.Stage) error {
	query := s.GetSql()
	isStream := b.spec.GetFollow() != nil
	tables := b.queryRelations(&sqlsplit.SplitPlan{WholeQuery: query})
	expectsSingleBatch := b.singleBatchReasonBySize(tables) != ""
	if err := b.prepareQueryInput(ctx, expectsSingleBatch); err != nil {
		return err
	}

	b.recordQueryOfProgramOutput(query)
	query, suspectedColumns, err := b.traceQueryDoubts(ctx, query)
	if err != nil {
		return err
	}
	s = &pb.Stage{Processor: &pb.Stage_Sql{Sql: query}}

	// Deriving partial aggregates takes time, so postpone it if the sizes suggest another strategy.
	expectsShuffle := b.deps.ClusterSlots > 0 && totalRelationBytes(tables) > largeTableBytes
	deferPartials := (expectsSingleBatch || expectsShuffle) && !isStream
	split, err := b.analyzeQuery(ctx, query, deferPartials)
	if err != nil {
		return b.annotateQueryError(s, b.addSchemaHintToError(ctx, query, err))
	}
	if err := b.recordValueUses(suspectedColumns, alwaysComputed); err != nil {
		return err
	}
	whole := &workpb.SqlStep{Query: split.WholeQuery, Columns: split.BatchColumns, Tables: b.tablesReadBy(query)}
	if err := b.sqlEngine.CheckParams(ctx, whole, query, b.spec.GetParams()); err != nil {
		return b.annotateQueryError(s, err)
	}
	split = b.withFieldMetadata(ctx, split)
	b.trackJoinReordering(split)

	if err := b.checkQueryReadsNoLostIndex(ctx, query, split); err != nil {
		return err
	}
	if err := b.narrowQueryInputs(ctx, query, split); err != nil {
		return err
	}
	for _, name := range split.VolatileFunctions {
		b.addNote(note.NewPlanDetail("stage " + b.stageName + ": " + name + "() is evaluated again for each batch and each retry"))
	}
	if isStream {
		if err := b.checkStreamQuery(ctx, split); err != nil {
			return err
		}
	}

	if len(b.lastOutput.windowColumns) > 0 && !split.ReadsBatchTable {
		return b.addPerWindowQuery(ctx, s, split)
	}
	if isStream && split.Kind != sqlsplit.PerBatch {
		return b.addStatefulStreamQuery(ctx, s, split)
	}
	b.node.queryAnalysis = split
	if err := b.addBatchQuery(ctx, split); err != nil {
		return err
	}
	b.recordPassThrough(split.AsUpstreamStage())
	return nil
}

// prepareQueryInput resolves the columns of the current output, and decodes it if it is a program's CSV or JSON. For a
// large source, it also starts a DuckDB instance for the batches, so that this overlaps with planning.
func (b *stageBuilder) prepareQueryInput(ctx context.Context, expectsSingleBatch bool) error {
	if b.lastOutput.isUnreadSource && b.source.inferred.CheckParsable() == nil {
		if err := b.ensureSQLEngine(ctx); err != nil {
			return err
		}
		if b.deps.PrewarmDuckDB != nil && !expectsSingleBatch && source.TotalBytes(b.plan.GetFragments()) > minPrewarmSourceBytes {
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
	return b.forgetMadeUpColumns(ctx)
}

// narrowQueryInputs removes the columns, rows and files that a query doesn't need from its inputs.
func (b *stageBuilder) narrowQueryInputs(ctx context.Context, query string, split *sqlsplit.SplitPlan) error {
	if err := b.recordColumnUsage(ctx, query, split.Traits); err != nil {
		return err
	}
	b.pushDownFilters(ctx, query, split)
	// Don't skip files if each file gets its own result, or if the source has another reader.
	isOnlySourceReader := b.lastOutput.isUnreadSource && b.graph.source.readerCount == 1
	if isOnlySourceReader && split.FileCondition != "" && !split.ReadsBatchTable {
		if err := b.pruneSourceFiles(ctx, split); err != nil {
			return err
		}
	}
	return b.confirmTablePruning(ctx, query)
}

// addBatchQuery adds a query whose input is finite: the input of a finite job, or one batch of a stream.
func (b *stageBuilder) addBatchQuery(ctx context.Context, split *sqlsplit.SplitPlan) error {
	if b.incremental != nil {
		return b.addIncrementalQuery(ctx, split)
	}
	// These two cases apply only if the input's columns are unknown until the job runs.
	if added, err := b.tryAddPipelinedQuery(ctx, split); added || err != nil {
		return err
	}
	if added, err := b.tryAddRowWiseQuery(ctx, split); added || err != nil {
		return err
	}
	return b.chooseAndApplyStrategy(ctx, split)
}

// withFieldMetadata returns an analysis in which the result columns keep the properties that DuckDB's types can't
// express, such as a tensor's shape. This applies only to input columns that the query passes through unchanged.
func (b *stageBuilder) withFieldMetadata(ctx context.Context, split *sqlsplit.SplitPlan) *sqlsplit.SplitPlan {
	step := &workpb.SqlStep{
		Query: split.WholeQuery, Columns: slices.Clone(split.BatchColumns),
		Tables: b.tablesReadBy(split.WholeQuery), Result: split.ResultColumns,
	}
	// Use the current input's columns, because the analysis may have been cached for columns with other metadata.
	copy(step.Columns, b.lastOutput.columns)
	if len(split.ResultColumns) == 0 || !sql.ReadsFieldMetadata(step) {
		return split
	}

	columns, isPreserved := b.sqlEngine.InferFieldMetadata(ctx, step)
	if !isPreserved {
		b.addNote(note.LostForms.New())
	}
	annotated := *split
	annotated.ResultColumns = columns
	return &annotated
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
	case len(b.lastOutput.columns) > 0: // already known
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

// checksUnknownFields reports whether the reader must look for JSON fields that were not in the sample. In a finite
// job, such a field makes its record bad. A stream only reports such fields in a note, because it is bound to meet
// some. A stream reports new columns in CSV headers in the same way.
func (b *stageBuilder) checksUnknownFields() bool {
	isJSON := b.plan.GetFormat() == pb.Format_FORMAT_JSON
	if b.spec.GetFollow() != nil {
		producersSendHeaders := b.job.GetSpec().GetSource().GetStdin() && b.plan.GetCsv().GetHeader()
		return b.lastOutput.isUnreadSource && (isJSON || producersSendHeaders || b.source.inferred.StreamsCSVByHeader())
	}
	return b.lastOutput.isUnreadSource && isJSON && !b.source.inferred.IsFullySampled()
}

// recordColumnUsage finds which columns and JSON objects of a text source a query uses, because that decides which
// records are bad. If the query reads all fields of a JSON object, an unknown field in that object makes the record
// bad. A column that the query ignores may hold any value. That stays true even if a stream converts the column, or if
// a batch is stored to be scanned again.
func (b *stageBuilder) recordColumnUsage(ctx context.Context, query string, traits sqlsplit.Traits) (err error) {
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

	// Column.Empty marks a column whose sample had no values. Keep that mark only if something reads the column.
	hasEmpty := slices.ContainsFunc(b.plan.GetColumns(), (*workpb.Column).GetEmpty)
	if !hasEmpty && !traits.MayRescanInput {
		return nil
	}
	unread, err := sqlsplit.UnreadColumns(ctx, b.sqlEngine, query, in)
	for _, c := range b.plan.GetColumns() {
		c.Empty = c.GetEmpty() && (!slices.Contains(unread, c.GetName()) || b.graph.source.readerCount > 1)
	}
	if traits.MayRescanInput {
		b.lastOutput.unusedColumns = unread
	}
	return err
}

// isReadableAsRecords reports whether the current output can go to a step that reads records, without a conversion.
// That is true for the lines of files, and for Arrow with the same columns in all files.
func (b *stageBuilder) isReadableAsRecords() bool {
	switch b.lastOutput.format {
	case pb.Format_FORMAT_LINES:
		return b.lastOutput.isUnreadSource
	case pb.Format_FORMAT_ARROW:
		return !b.needsSQLToMergeFiles()
	}
	return false
}

// needsSQLToMergeFiles reports whether the current output is files that only a query can turn into one table, because
// their columns differ or come from their paths.
func (b *stageBuilder) needsSQLToMergeFiles() bool {
	return b.lastOutput.isUnreadSource && (b.plan.GetMixed() || b.source.inferred.HasPathColumns())
}

// convertToRecords adds the steps that convert the current output to records, for a step or a sink that needs them. The
// function targetType returns the type to convert a column to. If it is nil, the columns keep their own types.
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
	case !b.deps.hasSQL() && b.decoderSuffices(targetType):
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

	// The text reader is cheaper than DuckDB, so use a query only for what the reader can't do.
	readerSuffices := b.lastOutput.isText() && textReaderSupportsTypes(b.lastOutput.format, columns)
	if readerSuffices || !b.lastOutput.isUnreadSource {
		b.addDecodeStep(columns)
	}
	if readerSuffices {
		return nil
	}
	return b.addConversionQuery(ctx, columns, noQueryTraits)
}

// decoderSuffices reports whether a worker without SQL can use the records of a binary format's own decoder. It can't if
// a column must be converted to text, because the result would then depend on which worker planned the job: DuckDB
// writes the double 100 as 100.0, for example. A build that could never have SQL uses its own formatting.
func (b *stageBuilder) decoderSuffices(targetType func(*workpb.Column) string) bool {
	if b.lastOutput.isText() || b.needsSQLToMergeFiles() {
		return false
	}
	if targetType == nil || !b.deps.DisableSQL || !b.lastOutput.isUnreadSource {
		return true
	}
	return !b.needsSQLToFormatColumns(targetType)
}

// needsSQLToFormatColumns reports whether a column of the source becomes text that only DuckDB is sure to spell right.
func (b *stageBuilder) needsSQLToFormatColumns(targetType func(*workpb.Column) string) bool {
	return slices.ContainsFunc(b.plan.GetColumns(), func(c *workpb.Column) bool {
		hasOneSpelling := c.GetType() == "BOOLEAN" || sqltype.IsInteger(c.GetType())
		return targetType(c) != c.GetType() && !hasOneSpelling
	})
}

// textReaderSupportsTypes reports whether the text reader can produce all columns in their final types. The reader
// can't do that for rare types, such as UUID, which it leaves as text for DuckDB to cast.
func textReaderSupportsTypes(f pb.Format, columns []*workpb.Column) bool {
	decoder, err := format.ReadRequest{Columns: columns}.NewDecoder(processor.Input{Format: f, Columns: columns})
	return err == nil && decoder.ProducesRequestedTypes()
}

// addDecodeStep adds the step that converts text to records without DuckDB.
func (b *stageBuilder) addDecodeStep(columns []*workpb.Column) {
	step := &workpb.ReadStep{Columns: columns, Program: !b.lastOutput.isUnreadSource}
	if b.checksUnknownFields() {
		step.Members = append(format.ColumnNames(columns), "") // "" stands for the top-level object
	}
	b.addStep(&workpb.Step{Processor: &workpb.Step_Read{Read: step}}, "", arrowOutput(columns))
}

// addConversionQuery adds a query that converts the current output to records of these columns. The traits are those of
// the user's query for which the conversion is made, if any.
func (b *stageBuilder) addConversionQuery(ctx context.Context, columns []*workpb.Column, traits sqlsplit.Traits) error {
	if err := b.ensureSQLEngine(ctx); err != nil {
		return err
	}
	if err := b.recordColumnUsage(ctx, sql.IdentityQuery, traits); err != nil {
		return err
	}
	b.addSQLStep(&workpb.SqlStep{Query: sql.IdentityQuery, Columns: columns, Result: columns}, traits, arrowOutput(columns))
	return nil
}

// analyzeQuery analyzes a query over the output of the steps so far, and returns how the query can be split. If
// deferPartials is set, it postpones splitting aggregates into partial queries and a merge.
func (b *stageBuilder) analyzeQuery(ctx context.Context, query string, deferPartials bool) (*sqlsplit.SplitPlan, error) {
	if err := b.ensureSQLEngine(ctx); err != nil {
		return nil, err
	}
	table := b.currentInputTable()
	table.IsStream = b.spec.GetFollow() != nil
	table.IsIncremental = b.node.coverage == coversNewInput
	table.UpstreamStages = b.passThroughs
	table.DeferPartials = deferPartials && !table.IsIncremental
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

// annotateQueryError adds hints to the error of a query, and the stage's name if the job has several stages.
func (b *stageBuilder) annotateQueryError(s *pb.Stage, err error) error {
	if refused, ok := errors.AsType[*sqlsplit.QueryError](err); ok {
		if len(refused.Advice) > 0 {
			return b.errNeedsBoundedInput(refused)
		}
		hint := b.queryErrorHint(refused.Message)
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

// queryErrorHint returns advice on the likely cause of one of DuckDB's errors, or "".
func (b *stageBuilder) queryErrorHint(message string) string {
	isStream := b.spec.GetFollow() != nil
	followsJSON := isStream && b.lastOutput.isUnreadSource && b.lastOutput.format == pb.Format_FORMAT_JSON
	followsCSVByHeader := isStream && b.lastOutput.isUnreadSource && b.source.inferred.StreamsCSVByHeader()
	emptyTable := slices.IndexFunc(b.inferredTables(), func(in *input) bool { return in.inferred.HasNoValues() })
	switch {
	case emptyTable >= 0 && strings.Contains(message, "Binder Error"):
		name := b.inferredTables()[emptyTable].tableName
		return "\nThe table " + name + " " + emptyTableAdvice(name)
	case b.incremental != nil && b.source.isInferred() && b.source.inferred.HasNoValues() && strings.Contains(message, "Binder Error"):
		return "\nThe input has no values yet, so its types are unknown: declare them, as in --types 'price DOUBLE' (source.types)"
	case b.readsProgramLines() && strings.Contains(message, "Referenced column"):
		return "\nThis query gets the program's output as lines. If that is JSON or CSV, declare its columns, " + declareColumnsHint
	case numberAsTimePattern.MatchString(message):
		return "\nThe time is a number: write epoch_ms(ts) for milliseconds since 1970, or to_timestamp(ts) for seconds"
	case (followsJSON || followsCSVByHeader) && unknownColumnPattern.MatchString(message):
		return "\nThe columns come from the first records: declare a field that they lack, as in --types 'paid DOUBLE' (source.types)"
	case followsJSON && strings.Contains(message, "Could not find key"):
		return "\nThe fields come from the first records: declare the object with all fields that you need, " +
			"as in --types 'user STRUCT(id BIGINT, name VARCHAR)' (source.types)"
	case isStream && strings.Contains(message, "VARCHAR)"):
		return "\nThe type was inferred from the first records: declare it, as in --types 'ts TIMESTAMP' (source.types)"
	}
	return ""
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

// addResultQuery adds the step that computes a query's final result from a table with the given columns. If another
// query reads that result, the step casts it to types that Arrow carries without loss.
func (b *stageBuilder) addResultQuery(query string, columns []*workpb.Column, split *sqlsplit.SplitPlan, reason string) (err error) {
	step := &workpb.SqlStep{Columns: columns, Before: split.SetupStatements, Query: query, Result: split.ResultColumns}
	logicalColumns := step.Result
	if b.nextIsQuery() && len(split.ResultColumns) > 0 {
		step.Query, logicalColumns, step.Result, err = sqlsplit.CastToWireTypes(query, split.ResultColumns)
		if err != nil {
			return processor.Fatal("stage %s: its result can't be passed to the next query: %v", b.stageName, err)
		}
	}
	step.OnlySelects = split.OnlySelectsColumns && step.GetQuery() == split.WholeQuery
	b.unifySchemaPerBatch()
	appendStageReason(b.addSQLStep(step, split.Traits, arrowOutput(logicalColumns)), reason)
	return nil
}

// addSQLStep adds a query's step to the current stage, together with the tables that the query names.
func (b *stageBuilder) addSQLStep(step *workpb.SqlStep, traits sqlsplit.Traits, out stepOutput) *workpb.StagePlan {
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
	b.applyQueryTraits(step, traits)
	b.trackJoinStep(step, traits)
	return b.addStep(&workpb.Step{Processor: &workpb.Step_Sql{Sql: step}}, "sql", out)
}

// applyQueryTraits copies the traits of the user's query to a step that implements a part of that query.
func (b *stageBuilder) applyQueryTraits(step *workpb.SqlStep, traits sqlsplit.Traits) {
	step.Recursive = traits.IsRecursive
	step.SetsSeed = traits.SetsRandomSeed
	if traits.IsVolatile {
		b.volatileQueries = append(b.volatileQueries, step)
	}
	if traits.ReadsClock {
		step.NowUnixMicros = b.pinQueryTime()
		b.stepsUsingCurrentTime = append(b.stepsUsingCurrentTime, step)
	}
}

// pinQueryTime returns the time that the job's queries see as the current time, in microseconds since 1970. The first
// call fixes it.
func (p *planner) pinQueryTime() int64 {
	p.queryTimeMicros = cmp.Or(p.queryTimeMicros, time.Now().UnixMicro())
	return p.queryTimeMicros
}
