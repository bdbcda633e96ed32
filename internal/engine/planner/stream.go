package planner

import (
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/logicalplan"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream is planned as an ordinary job over a sample of its first records. The resulting stages are then folded into
// a single workpb.StreamStep, whose lists of steps the stream's driver and executors run:
//
//   - Rows turn input into rows, and compute each row's event time and window.
//   - Partial and Combine reduce those rows to the stream's state.
//   - Merge computes the results from the state, when a window closes or a group changes.
//
// A stream that only filters or transforms records has just Rows. A DISTINCT (stream_distinct.go) and a function with
// state (stateful_function.go) move some of these steps to the driver.

// maxCheckpoints is how many checkpoints a stream may have.
const maxCheckpoints = 1 << 40

// timeAndWindowColumns returns the last two columns of a windowed query's rows: the record's time, and the start of the
// record's window. It chooses names that don't clash with the other columns.
func timeAndWindowColumns(others []*workpb.Column) (time, window *workpb.Column) {
	names := textreader.DeduplicateNames(append(format.ColumnNames(others), "__time", "__window"))[len(others):]
	return &workpb.Column{Name: names[0], Type: "BIGINT"}, &workpb.Column{Name: names[1], Type: "BIGINT"}
}

// planStream plans a stream. It plans an ordinary job over the first records, and puts that job's steps into one
// StreamStep.
func (p *planner) planStream(ctx context.Context) (err error) {
	follower, err := p.openStreamSource(ctx)
	if err != nil {
		return err
	}
	if p.newStreamColumns != nil {
		return p.replanStreamWithNewColumns(ctx)
	}
	if err := p.loadPreviousStreamPlan(ctx); err != nil {
		return err
	}

	start, err := p.deps.SampleStreamStart(ctx, p.spec, p.newSampleHooks(ctx, follower))
	if err != nil {
		return err
	}
	defer os.RemoveAll(filepath.Dir(start.SamplePath))
	rename := strings.NewReplacer(start.SamplePath, start.InputName).Replace // messages must not name the temporary file
	defer func() { err = rewriteFailureMessage(classifyError(err), rename) }()
	if p.spec.GetSource().GetStdin() && len(start.Sample) == 0 {
		defer func() { err = rewriteFailureMessage(classifyError(err), explainUnknownColumns) }()
	}

	options := connector.FollowOptions{StopsAtCurrentEnd: p.deps.IsDryRun}
	listing, err := follower.ListForStream(ctx, p.listRequest(p.source), options, start.Sample)
	if err != nil {
		return p.wrapAsStreamOutage(err)
	}
	if err := source.CheckFollowable(start.InputName, start.Sample); err != nil && listing.MessageSample == nil {
		return err
	}
	reading := p.chooseSampleReading(ctx, listing, start)
	if err := p.applySampleReading(start, reading); err != nil {
		return err
	}
	p.readsAppendedInput = start.IsAppended // only now, because the trials for a reading rely on source.types naming only sampled columns
	start.rejectsPreamble = reading.linesBeforeHeader > 0
	if p.source.traits.HasMessageSchemas {
		err = p.inferFromMessageSchemas(ctx, listing)
	} else {
		err = p.inferFromStreamSample(ctx, listing, start.SamplePath, rename)
	}
	if err != nil {
		return err
	}

	if err := p.inspectOutputFolder(ctx); err != nil {
		return err
	}
	return p.buildStreamPlan(ctx, start)
}

// explainUnknownColumns adds the cause to an error about a query's columns, for an input that has ended without a record.
func explainUnknownColumns(message string) string {
	if !strings.Contains(message, "Binder Error") {
		return message
	}
	return message + "\nThe input ended before its first record, so its columns are unknown: " +
		"to allow that, declare them with source.format and source.types (--format and --types)"
}

// openStreamSource returns the source of a stream, and fails if a stream can't read it.
func (p *planner) openStreamSource(ctx context.Context) (connector.StreamSource, error) {
	src := p.spec.GetSource()
	if p.deps.SampleStreamStart == nil && p.newStreamColumns == nil {
		return nil, processor.Ineligible("this worker can't follow an input")
	}
	if src.GetFormat() == pb.Format_FORMAT_WEBDATASET {
		return nil, processor.Fatal("a stream can't read WebDataset: to read only new shards, use --incremental in place of --follow")
	}

	inputs := []*input{p.source}
	for _, entry := range src.GetFiles() {
		// Ignore errors here. The stream reports any other problem with its input later.
		if one, err := p.openInput(ctx, "", &pb.Source{Files: []string{entry}, Folder: src.GetFolder(), Format: src.GetFormat()}, p.deps.Uploads); err == nil {
			inputs = append(inputs, one)
		}
	}
	for _, in := range inputs {
		if _, follows := in.Source.(connector.StreamSource); !follows {
			return nil, processor.Fatal("%s is a table, which a stream can't follow: to read only its new rows, "+
				"run the job with --incremental in place of --follow, as from cron", in.traits.DisplayName)
		}
	}

	p.applyStreamMaxBadDefault()
	return p.source.Source.(connector.StreamSource), checkSingleByteNewline(src)
}

// inferFromMessageSchemas infers the schema of a stream of messages whose columns come from their schemas.
func (p *planner) inferFromMessageSchemas(ctx context.Context, listing *connector.Listing) error {
	if len(listing.Columns) == 0 && len(p.previousPlan.GetColumns()) == 0 && p.spec.GetSource().GetTypes() == "" {
		// With this class, the stream waits and tries again instead of failing.
		class := pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE
		if p.isPlanOnly || p.deps.IsDryRun {
			class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
		}
		return processor.Fail(class, "%s has no message yet, and the registry has no schema for it", p.source.traits.DisplayName)
	}
	return p.source.inferSchema(ctx, p.sourceInferenceRequest(p.listRequest(p.source)), listing, p.plan)
}

// buildStreamPlan makes a stream's plan, once the format and the columns of its source are known.
func (p *planner) buildStreamPlan(ctx context.Context, start *StreamStart) error {
	if err := p.inferTableSchemas(ctx); err != nil {
		return err
	}
	b, err := p.buildStages(ctx)
	if err != nil {
		return err
	}

	for _, check := range []func() error{
		b.checkStatefulNotGrouped, p.pinStateKeyColumns, b.checkStreamOptions, b.checkAlertOptions,
		func() error { return b.keepOrderForSink(ctx) }, p.checkUnusedOptions,
	} {
		if err := check(); err != nil {
			return err
		}
	}
	resultFormat, err := b.prepareStreamResult(ctx)
	if err != nil {
		return err
	}

	stage := b.buildStreamStage()
	if err := p.checkLimitsEnforceable([]*workpb.StagePlan{stage}); err != nil {
		return err
	}
	step := stage.Steps[0].GetStream()
	if err := b.checkUnorderedStream(step); err != nil {
		return err
	}

	step.Folders = p.source.inferred.PartitionColumns()
	step.Start = start.PositionsByFragment
	step.RejectsPreamble = start.rejectsPreamble
	step.AwaitedFiles = start.AwaitedFiles
	if !start.WindowCutoff.IsZero() {
		step.Since = new(start.WindowCutoff.UnixMicro())
	}
	p.plan.Stages = []*workpb.StagePlan{stage}
	p.plan.ResultColumns = b.lastOutput.columns
	p.plan.ResultFormat = resultFormat
	p.plan.Fragments = []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: maxCheckpoints, Records: -1}}
	if p.queryParseErr != nil {
		return p.queryParseErr
	}
	return p.commitStreamBookmark(ctx, step)
}

// checkSingleByteNewline refuses an encoding in which a stream can't find the ends of lines.
func checkSingleByteNewline(src *pb.Source) error {
	if text, err := source.NewUTF8Reader(strings.NewReader("\n"), src); err == nil {
		if line, err := io.ReadAll(text); err != nil || string(line) != "\n" {
			return processor.Fatal("text in %s can't be followed, because its newline has several bytes: pipe it through iconv -f %[1]s -t utf-8", src.GetEncoding())
		}
	}
	return nil
}

// inferFromStreamSample infers a stream's schema from the temporary file that holds its first records, which replaces
// the job's source. The listing comes from connector.StreamSource.ListForStream, and rename replaces the file's path in
// notes.
func (p *planner) inferFromStreamSample(ctx context.Context, start *connector.Listing, path string, rename func(string) string) error {
	src := p.spec.GetSource()
	p.makeSpecMutable()
	p.spec.Source = &pb.Source{
		Files:            []string{path},
		Format:           src.GetFormat(),
		Csv:              src.GetCsv(),
		MaxRecordBytes:   src.MaxRecordBytes,
		Encoding:         src.GetEncoding(),
		Types:            src.GetTypes(),
		RecordStart:      src.GetRecordStart(),
		AllText:          src.GetAllText(),
		IgnoreErrors:     src.GetIgnoreErrors(),
		HivePartitioning: src.HivePartitioning,
		Filename:         src.GetFilename(),
	}
	if len(start.PartitionPaths) == 0 { // don't derive columns from the folders above the sample file
		p.spec.Source.HivePartitioning = new(false)
	}

	in := p.source
	in.options = p.spec.GetSource()
	in.fileAccess = source.Options{Threads: p.deps.Threads, OnNote: func(n *pb.Note) {
		note.ReplaceFileNames(rename, n)
		p.addNote(n)
	}}
	in.fileAccess.PreferLinesFormat = start.MessageSample != nil // messages have no header, so don't look for one
	in.fileAccess.KeepsOwnBytes = start.MessageSample != nil     // one message with a NUL byte says nothing about the others
	r := p.sourceInferenceRequest(p.listRequest(in))
	r.MayHaveSeveralHeaders = len(src.GetFiles()) > 0 && start.MessageSample == nil || p.readsAppendedInput

	fragments, err := source.ListWithoutStats(ctx, in.options, r.FileOptions)
	if err != nil {
		return err
	}
	listing := &connector.Listing{
		Fragments:       fragments,
		PartitionPaths:  start.PartitionPaths,
		MessageSample:   start.MessageSample,
		IsRecordPerFile: jobspec.PassesPathsToProgram(p.spec),
	}
	if err := in.inferSchema(ctx, r, listing, p.plan); err != nil {
		return err
	}

	if p.plan.GetDocuments() {
		return processor.Fatal("only JSON with one record per line can be followed: pipe it through jq -c")
	}
	if f := p.plan.GetFormat(); formats.Lookup(f).IsBinary() {
		return processor.Fatal("only lines, CSV or JSON lines can be followed, but the input is %s: remove `follow` (--follow)", jobspec.EnumShortName(f))
	}
	return nil
}

// applyStreamMaxBadDefault applies a stream's default for max_bad, which allows any number of bad records.
func (p *planner) applyStreamMaxBadDefault() {
	if p.spec.GetLimits().GetMaxBad() == nil {
		p.makeSpecMutable()
		proto.Merge(p.spec, &pb.JobSpec{Limits: &pb.Limits{MaxBad: jobspec.NewBadRecordPercentLimit(100)}})
	}
}

// checkStreamOptions refuses stream options that have no effect on the stream's queries.
func (b *stageBuilder) checkStreamOptions() error {
	const needsWindow = "the job's follow.%s can only be used with a time window: leave it out, or %s"
	remedy := "GROUP BY time_bucket(INTERVAL '1 minute', ts)"
	if b.distinct != nil && b.grouping == nil {
		remedy = "name the records' time for DISTINCT, as in ORDER BY ts"
	}
	switch follow := b.spec.GetFollow(); {
	case follow.GetKeepLate() && follow.GetDropLate():
		return processor.Fatal("the job's follow.keep_late and follow.drop_late contradict each other: leave one out")
	case b.grouping == nil && follow.GetResults() != pb.Results_RESULTS_UNSPECIFIED:
		return processor.Fatal("the job's follow.results can only be used with a query that groups records: leave it out")
	case b.window != nil, b.distinct != nil && b.distinct.Window != nil: // the remaining options apply to the window
	case follow.GetLate() != nil:
		return processor.Fatal(needsWindow, "late", remedy)
	case follow.GetIdle() != nil:
		return processor.Fatal(needsWindow, "idle", remedy)
	case follow.GetKeepLate():
		return processor.Fatal(needsWindow, "keep_late", remedy)
	}
	return nil
}

// checkAlertOptions refuses the options for alerts if the job sends every row as an alert, because they would have no
// effect.
func (b *stageBuilder) checkAlertOptions() error {
	closesWindows := b.grouping != nil && b.grouping.Window != nil && b.spec.GetFollow().GetResults() != pb.Results_RESULTS_CHANGES
	if b.sinkTraits.DelaysOrRepeatsAlerts && !closesWindows {
		return processor.Fatal("sink.webhook.hold and repeat need alerts that end, but this stream sends each row: " +
			"leave them out, or GROUP BY time_bucket(INTERVAL '1 minute', ts) without --results changes")
	}
	return nil
}

// prepareStreamResult returns the format of a stream's results. If the last stage writes text, it adds steps that
// convert the text to records, unless the sink takes it unchanged.
func (b *stageBuilder) prepareStreamResult(ctx context.Context) (want pb.Format, err error) {
	python := lastOf(b.spec.GetStages()).GetPython() != ""
	sendsMessages := b.sinkTraits.CommitMode == connectorspec.SendMessages
	// A function's undeclared results are already JSON lines, so they can be sent as messages without conversion.
	sendsRecords := sendsMessages && !b.lastOutput.isText()
	// A Python function returns records and not text, so convert its results to a table.
	if python && (b.isSingleBatchStage() || len(b.lastOutput.columns) > 0 || sendsRecords) {
		err = b.convertToRecords(ctx, nil)
	} else {
		err = b.adaptProgramOutputToSink(ctx)
	}
	if err != nil {
		return 0, err
	}
	want, err = b.planResultFormat(ctx)
	if err != nil {
		return 0, err
	}
	// A client reads many small commits, each of which would need its own schema in Arrow.
	hasDefaultFormat := b.spec.GetSink().GetFormat() == pb.Format_FORMAT_UNSPECIFIED
	if want == pb.Format_FORMAT_ARROW && hasDefaultFormat && jobspec.ResultGoesToClient(b.spec.GetSink()) {
		want = pb.Format_FORMAT_JSON
	}
	b.adaptGoResultToSink(want)

	passesUnchanged := want == b.lastOutput.format && len(b.lastOutput.columns) == 0 || want == pb.Format_FORMAT_LINES && !python
	partitionBy := b.spec.GetSink().GetFiles().GetPartitionBy()
	sinkFindsKey := b.sinkTraits.CanReadKeyFromJSON && b.endsWithUndeclaredJSON()
	needsColumns := len(partitionBy) > 0 || b.sinkTraits.NeedsColumns && !sinkFindsKey
	if !passesUnchanged || needsColumns {
		if err := b.convertToRecords(ctx, nil); err != nil {
			return 0, err
		}
	}
	if len(partitionBy) > 0 && len(b.lastOutput.columns) > 0 {
		if _, err := sink.PartitionColumnIndexes(format.ColumnNames(b.lastOutput.columns), partitionBy); err != nil {
			return 0, err
		}
	}

	// Check the result's columns now only if the sink sends messages. An output table is checked at the first
	// commit instead, because a stream must be able to start while its database is down.
	if sendsMessages {
		return want, b.checkResultColumns(ctx)
	}
	return want, nil
}

// endsWithUndeclaredJSON reports whether the last step is a Python function that writes JSON lines, because it
// declares no columns and a stream can't infer them.
func (b *stageBuilder) endsWithUndeclaredJSON() bool {
	steps := b.currentStage.GetSteps()
	return len(steps) > 0 && lastOf(steps).GetPython().GetJson()
}

func lastOf[T any](list []T) T { return list[len(list)-1] }

// buildStreamStage merges the steps of all stages into the single stage of a stream, and returns that stage.
func (b *stageBuilder) buildStreamStage() *workpb.StagePlan {
	first := b.stages[0]
	rest := b.stages[1:]
	step := &workpb.StreamStep{Rows: first.GetSteps(), Probe: b.eventTimeQuery, SourceTime: b.sourceTimeQuery}
	step.KeepsLate = b.window != nil && !b.spec.GetFollow().GetDropLate()
	stage := &workpb.StagePlan{
		Name: first.GetName(), Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
		Cut:    &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Seen: true, Serial: true},
		Steps:  []*workpb.Step{{Processor: &workpb.Step_Stream{Stream: step}}},
		Reason: "records are processed as they come",
	}

	// Only a grouping query ends the first stage.
	if len(rest) > 0 {
		step.Rows = first.GetSteps()[:b.stepsBeforeGrouping]
		step.Partial = first.GetSteps()[b.stepsBeforeGrouping:]
		step.Combine = first.GetCombine()
		step.Kept = b.stateColumns
		step.Keys = uint32(b.grouping.KeyColumnCount)
		step.Window = b.window
		step.Changes = b.spec.GetFollow().GetResults() == pb.Results_RESULTS_CHANGES ||
			b.window == nil && b.spec.GetFollow().GetResults() != pb.Results_RESULTS_FINAL
		stage.Reason = "a window's groups are emitted when the window closes"
		if step.Changes {
			stage.Reason = "groups are emitted whenever they change"
		}
	}

	b.splitStepsAtDistinct(stage, step)
	splitAtStatefulFunction(stage, step)
	for _, s := range b.stepsUsingCurrentTime {
		s.NowUnixMicros = sql.ClockAtQueryStart
	}

	for _, s := range b.stages {
		if s != first {
			step.Merge = append(step.Merge, s.GetSteps()...)
		}
		for _, name := range s.GetRequires() {
			requireProcessor(stage, name)
		}
	}
	return stage
}

// streamAnalysis holds the groups, the window and the DISTINCT that the builder has found in a stream's queries.
type streamAnalysis struct {
	grouping *sqlsplit.StreamGrouping
	window   *workpb.Window
	// stepsBeforeGrouping is the number of steps in the first stage that produce the rows for the grouping query.
	stepsBeforeGrouping int
	stateColumns        []*workpb.Column // the columns of the stream's state
	virtualColumns      []*workpb.Column // the virtual columns that the query reads

	passThroughs           []sqlsplit.UpstreamStage // the latest run of stages that pass column values through unchanged
	passThroughStepIndexes []int                    // the index of the step for each of the passThroughs
	// eventTimeQuery reads the records' time before any step can drop them. It is nil if no step drops records before
	// the time is computed.
	eventTimeQuery *workpb.TimeProbe
	// sourceTimeQuery finds the records of late rows in the source. It is nil if that is unnecessary or impossible.
	sourceTimeQuery *workpb.Step

	distinct *streamDistinct // nil without a DISTINCT
	// stepsUsingCurrentTime are the steps that read the current time, and that come after the last stage with state.
	stepsUsingCurrentTime []*workpb.SqlStep
}

// addStatefulStreamQuery adds a stream's DISTINCT or aggregation.
func (b *stageBuilder) addStatefulStreamQuery(ctx context.Context, s *pb.Stage, split *sqlsplit.SplitPlan) error {
	added, err := b.tryAddStreamDistinct(ctx, s, split)
	if err != nil {
		return err
	}
	if !added {
		if err := b.addStreamAggregation(ctx, s, split); err != nil {
			return err
		}
	}
	return b.freezeCurrentTime()
}

// addStreamAggregation adds a query that groups the records of a stream.
func (b *stageBuilder) addStreamAggregation(ctx context.Context, s *pb.Stage, split *sqlsplit.SplitPlan) error {
	keepsGroups := split.StreamGrouping != nil && (split.StreamGrouping.Window != nil || split.Kind != sqlsplit.OneBatch)
	if b.isSingleBatchStage() || !keepsGroups {
		return b.annotateQueryError(s, split.NotStreamableError(ctx, b.sqlEngine, b.isSingleBatchStage()))
	}

	var err error
	if b.lastOutput.isUnreadSource {
		if err := b.decodeStreamSource(ctx, s.GetSql(), split); err != nil {
			return err
		}
		if split, err = b.analyzeQuery(ctx, s.GetSql(), false); err != nil {
			return b.annotateQueryError(s, err)
		}
	} else if b.lastOutput.format != pb.Format_FORMAT_ARROW { // convert a program's text, because partials need records
		if err := b.addConversionQuery(ctx, b.lastOutput.columns, split.Traits); err != nil {
			return err
		}
	}
	if split, err = b.pruneWindowedColumns(ctx, split); err != nil {
		return err
	}

	b.grouping = split.StreamGrouping
	w := b.grouping.Window
	if err := b.checkGroupingAfterDistinct(w); err != nil {
		return err
	}
	if err := b.checkRowsStay(ctx, split, slices.Repeat([]logicalplan.Trend{logicalplan.Constant}, len(split.BatchColumns))); err != nil {
		return err
	}
	if w == nil {
		if b.spec.GetFollow().GetResults() == pb.Results_RESULTS_UNSPECIFIED {
			b.addNote(note.RunningTotals.New())
		}
		return b.addStreamStateSteps(split)
	}

	if w.Kind == workpb.WindowKind_WINDOW_KIND_SESSION && b.spec.GetFollow().GetResults() == pb.Results_RESULTS_CHANGES {
		return processor.Fatal("sessions can still merge while they are open, and a stream retracts no rows: leave out --results changes")
	}
	b.addGroupWindowColumns(windowToleratingBadTimes(split), split.Traits)
	if err := b.addStreamStateSteps(split); err != nil {
		return err
	}
	return b.propagateWindowColumns(w.KeyedQueryInfo)
}

// emitsGroupUpdates reports whether a stream writes its groups each time they change.
func (b *stageBuilder) emitsGroupUpdates() bool {
	results := b.spec.GetFollow().GetResults()
	return b.grouping != nil && (results == pb.Results_RESULTS_CHANGES || b.grouping.Window == nil && results != pb.Results_RESULTS_FINAL)
}

// addPerWindowQuery adds a stream's query whose input is all the rows of a window.
func (b *stageBuilder) addPerWindowQuery(ctx context.Context, s *pb.Stage, split *sqlsplit.SplitPlan) error {
	keyed, err := split.AnalyzePerWindow(ctx, b.sqlEngine, b.lastOutput.windowColumns)
	if err != nil {
		return b.annotateQueryError(s, err)
	}
	if err := b.addResultQuery(split.WholeQuery, split.BatchColumns, split, ""); err != nil {
		return err
	}
	// The input is already grouped, so any further grouping must wait for the window to close, as ranking does.
	keyed.DependsOnOtherGroups = keyed.GroupingCount > 0
	return b.propagateWindowColumns(keyed)
}

// propagateWindowColumns tells the next stage which column of a query's result is the window.
func (b *stageBuilder) propagateWindowColumns(keyed logicalplan.KeyedQueryInfo) error {
	if keyed.DependsOnOtherGroups && b.spec.GetFollow().GetResults() == pb.Results_RESULTS_CHANGES {
		return processor.Fatal("a window's rows can be ranked or grouped again only when it has closed: leave out --results changes")
	}
	for _, at := range keyed.KeyResultColumns {
		b.lastOutput.windowColumns = append(b.lastOutput.windowColumns, b.lastOutput.columns[at].GetName())
	}
	return nil
}

// keepsPartialAggregates reports whether a stream's query keeps partial aggregates as its state. If not, it keeps the
// records themselves.
func keepsPartialAggregates(split *sqlsplit.SplitPlan) bool {
	return split.Kind == sqlsplit.PartialMerge && (split.StreamGrouping.Window == nil || split.StreamGrouping.Window.PartialWindowStartExpr != "")
}

// addStreamStateSteps adds the steps that turn rows into a stream's state, and the steps that compute the results from
// that state.
func (b *stageBuilder) addStreamStateSteps(split *sqlsplit.SplitPlan) error {
	b.stepsBeforeGrouping = len(b.ensureStage().GetSteps())
	if keepsPartialAggregates(split) {
		b.stateColumns = split.PartialColumns
		return b.addPartialAndMerge(split)
	}
	_, window := timeAndWindowColumns(b.lastOutput.columns)
	b.window.Start = window.GetName()
	b.stateColumns = append(slices.Clone(b.lastOutput.columns), window)
	b.collectIntoOneBatch(split.Reason)
	return b.addResultQuery(split.WholeQuery, split.BatchColumns, split, split.Reason)
}

// decodeStreamSource adds the steps that convert a stream's source to records. The records include any virtual columns,
// such as filename, that the query reads.
func (b *stageBuilder) decodeStreamSource(ctx context.Context, query string, split *sqlsplit.SplitPlan) (err error) {
	for _, c := range b.source.inferred.VirtualColumns() {
		if format.FindColumn(split.BatchColumns, c.GetName()) != nil && format.FindColumn(b.source.columns, c.GetName()) == nil {
			b.virtualColumns = append(b.virtualColumns, c)
		}
	}
	if err := b.resolveColumns(ctx); err != nil {
		return err
	}

	in := b.sourceInputTable(b.lastOutput.columns)
	if err := b.addConversionQuery(ctx, b.lastOutput.columns, split.Traits); err != nil {
		return err
	}
	// The step that was just added selects everything, so use the user's query to decide which columns are decoded, and
	// which JSON objects must be checked for unknown fields. With a window, pruneWindowedColumns does the former.
	step := lastOf(b.ensureStage().GetSteps()).GetSql()
	if split.StreamGrouping.Window == nil {
		step.Unread, err = sqlsplit.UnreadColumns(ctx, b.sqlEngine, query, in)
		if err != nil {
			return err
		}
	}
	if len(step.GetMembers()) > 0 {
		step.Members, err = sqlsplit.ColumnsReadInFull(ctx, b.sqlEngine, query, in)
	}
	return err
}

// pruneWindowedColumns drops the columns that a windowed query doesn't read. It keeps them if a late row would itself
// become the dead letter, because its record can't be found in the source.
func (b *stageBuilder) pruneWindowedColumns(ctx context.Context, split *sqlsplit.SplitPlan) (*sqlsplit.SplitPlan, error) {
	w := split.StreamGrouping.Window
	if w == nil {
		return split, nil
	}
	steps := b.ensureStage().GetSteps()
	readsSource := len(steps) == 1 && steps[0].GetSql().GetQuery() == sql.IdentityQuery
	if !readsSource && !b.isTimeInSource(w.TimeOrigin) && !b.spec.GetFollow().GetDropLate() {
		return split, nil
	}
	query := split.WholeQuery
	if keepsPartialAggregates(split) {
		query = split.PartialQuery
	}
	dropped, err := sqlsplit.DroppableColumns(ctx, b.sqlEngine, query, b.queryInputTable(split.BatchColumns))
	unread := func(c *workpb.Column) bool { return slices.Contains(dropped, c.GetName()) }
	narrow := *split // copy, because the analysis may be cached
	narrow.BatchColumns = slices.DeleteFunc(slices.Clone(split.BatchColumns), unread)
	b.lastOutput.columns = slices.DeleteFunc(slices.Clone(b.lastOutput.columns), unread)
	return &narrow, err
}

// addWindowColumns adds the timeAndWindowColumns to the rows. It extends the last step if that only converts the rows.
func (b *stageBuilder) addWindowColumns(w *sqlsplit.TimeWindow, traits sqlsplit.Traits) {
	b.window = &workpb.Window{Start: w.PartialWindowStartExpr, Of: w.StartOfTimeQuery, Kind: w.Kind}
	b.window.EarliestLocalTime = w.TimeOrigin.EarliestLocalTimeQuery
	if w.ReadsClock {
		b.window.NowUnixMicros = b.pinQueryTime()
	}
	b.eventTimeQuery = b.buildEventTimeQuery(w.TimeOrigin)
	b.sourceTimeQuery = nil
	if b.isTimeInSource(w.TimeOrigin) && !b.spec.GetFollow().GetDropLate() {
		b.sourceTimeQuery = b.newTimeQueryStep(w.TimeOrigin, w.TimeOrigin.TimeExpr)
	}
	timeExpr := w.EventTimeExpr
	if b.eventTimeQuery == nil && w.TimeOrigin.InstantExpr != "" {
		timeExpr = w.TimeOrigin.InstantExpr
	}

	time, window := timeAndWindowColumns(b.lastOutput.columns)
	query := fmt.Sprintf("SELECT %s, %s AS %s, %s AS %s FROM batch",
		duckdb.ColumnNamesSQL(b.lastOutput.columns), timeExpr, time.GetName(), w.RecordWindowStartExpr, window.GetName())
	timed := append(slices.Clone(b.lastOutput.columns), time, window)
	steps := b.ensureStage().GetSteps()
	if n := len(steps); n > 0 && steps[n-1].GetSql().GetQuery() == sql.IdentityQuery {
		steps[n-1].GetSql().Query = query
		steps[n-1].GetSql().Result = timed
		b.applyQueryTraits(steps[n-1].GetSql(), traits)
		return
	}
	b.addSQLStep(&workpb.SqlStep{Query: query, Columns: b.lastOutput.columns, Result: timed}, traits, b.lastOutput)
}
