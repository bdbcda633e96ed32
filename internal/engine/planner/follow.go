package planner

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/endpoint"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/bound"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// checkpoints is how many checkpoints a stream may have.
const checkpoints = 1 << 40

// timeColumns returns the last two columns of a windowed query's rows: the record's time, and the start of the
// record's window. It chooses names that don't clash with the other columns.
func timeColumns(others []*workpb.Column) (time, window *workpb.Column) {
	names := reader.Distinct(append(format.NamesOf(others), "__time", "__window"))[len(others):]
	return &workpb.Column{Name: names[0], Type: "BIGINT"}, &workpb.Column{Name: names[1], Type: "BIGINT"}
}

// follow plans a stream. It plans an ordinary job over the first records, and puts that job's steps into one
// StreamStep.
func (p *planner) follow(ctx context.Context) (err error) {
	follower, err := p.follower(ctx)
	if err != nil {
		return err
	}
	if p.grown != nil {
		return p.followGrown(ctx)
	}
	if err := p.continueStream(ctx); err != nil {
		return err
	}
	start, err := p.deps.Begin(ctx, p.spec)
	if err != nil {
		return err
	}
	defer os.RemoveAll(filepath.Dir(start.Path))
	rename := strings.NewReplacer(start.Path, start.Name).Replace // messages must not name the temporary file
	defer func() { err = reword(failure(err), rename) }()
	l, err := follower.Start(ctx, p.request(p.source), connector.Following{Ends: p.deps.DryRun}, start.Sample)
	if err != nil {
		return p.asOutage(err)
	}
	if p.source.traits.HasSchemas {
		err = p.describeSchemas(ctx, l)
	} else {
		err = p.describeSample(ctx, l, start.Path, rename)
	}
	if err != nil {
		return err
	}
	if err := p.look(ctx); err != nil {
		return err
	}
	return p.planStream(ctx, start)
}

// follower returns the source of a stream, and fails if a stream can't read it.
func (p *planner) follower(ctx context.Context) (connector.Follower, error) {
	of := p.spec.GetSource()
	if p.deps.Begin == nil {
		return nil, processor.Ineligible("this worker can't follow an input")
	}
	if of.GetFormat() == pb.Format_FORMAT_WEBDATASET {
		return nil, processor.Fatal("a stream can't read WebDataset: to read only new shards, use --incremental in place of --follow")
	}
	inputs := []*input{p.source}
	for _, entry := range of.GetFiles() {
		// Ignore errors here. The stream reports any other problem with its input later.
		if one, err := p.open(ctx, "", &pb.Source{Files: []string{entry}, Folder: of.GetFolder(), Format: of.GetFormat()}, p.deps.Uploads); err == nil {
			inputs = append(inputs, one)
		}
	}
	for _, in := range inputs {
		if _, follows := in.Source.(connector.Follower); !follows {
			return nil, processor.Fatal("%s is a table, which a stream can't follow: to read only its new rows, "+
				"run the job with --incremental in place of --follow, as from cron", in.traits.Name)
		}
	}
	p.allowBadRecords()
	return p.source.Source.(connector.Follower), checkNewline(of)
}

// describeSchemas describes a stream of messages whose columns come from their schemas.
func (p *planner) describeSchemas(ctx context.Context, l *connector.Listing) error {
	if len(l.Columns) == 0 && len(p.before.GetColumns()) == 0 && p.spec.GetSource().GetTypes() == "" {
		// With this class, the stream waits and tries again instead of failing.
		class := pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE
		if p.planOnly || p.deps.DryRun {
			class = pb.OutcomeClass_OUTCOME_CLASS_FATAL
		}
		return processor.Fail(class, "%s has no message yet, and the registry has no schema for it", p.source.traits.Name)
	}
	return p.source.describe(ctx, p.sourceRequest(p.request(p.source)), l, p.plan)
}

// Grow replans a running stream that has no state, after the stream's schemas have gained columns. It returns the
// stream's new step, and has no side effects. The columns may come from another worker, so they are not trusted.
func Grow(ctx context.Context, job *workpb.JobContext, columns []*workpb.Column, deps Deps) (*workpb.StreamStep, error) {
	for _, c := range columns {
		if !derive.IsTypeName(c.GetType()) {
			return nil, processor.Forged("%.200q is not a column type", c.GetType())
		}
	}
	if job.GetSpec().GetFollow() == nil || len(columns) == 0 {
		return nil, errNoSchema()
	}
	p := newPlanner(job, deps)
	p.planOnly = true
	p.grown = proto.CloneOf(&workpb.Plan{Columns: columns}).Columns
	p.before = nil
	plan, err := p.run(ctx)
	if err != nil {
		return nil, reword(err, func(message string) string {
			return "the topic's schema has changed, and the job doesn't fit the new columns: " + message
		})
	}
	return plan.GetStages()[0].GetSteps()[0].GetStream(), nil
}

// followGrown is like follow, for Grow. The stream keeps its start position, and the format and partitions
// of its output files.
func (p *planner) followGrown(ctx context.Context) error {
	if !p.source.traits.HasSchemas {
		return errNoSchema()
	}
	running := p.job.GetPlan()
	if running.GetOutputTable() != nil {
		if err := p.look(ctx); err != nil {
			return err
		}
	} else if p.spec.GetSink().GetFiles() != nil {
		p.copySpec()
		p.spec.Sink.Format = running.GetResultFormat()
		p.spec.Sink.Files.PartitionBy = running.GetFileEncoding().GetPartitionBy()
	}
	l := &connector.Listing{Format: pb.Format_FORMAT_JSON, Columns: p.grown, Messages: &connector.Sample{IsPartial: true}}
	if err := p.describeSchemas(ctx, l); err != nil {
		return err
	}
	return p.planStream(ctx, &Beginning{})
}

func errNoSchema() error { return processor.Forged("it gains columns without a schema") }

// planStream makes a stream's plan, once the format and the columns of its source are known.
func (p *planner) planStream(ctx context.Context, start *Beginning) error {
	if err := p.describeTables(ctx); err != nil {
		return err
	}
	b, err := p.build(ctx)
	if err != nil {
		return err
	}
	if err := cmp.Or(b.checkOnlyState(), p.checkStateKey()); err != nil {
		return err
	}
	if err := cmp.Or(b.checkFollow(), b.checkAlerts(), b.checkDeletes(), p.checkOptions()); err != nil {
		return err
	}
	resultFormat, err := b.results(ctx)
	if err != nil {
		return err
	}
	stage := b.streamStage()
	if err := p.checkLimits([]*workpb.StagePlan{stage}); err != nil {
		return err
	}
	step := stage.Steps[0].GetStream()
	if err := b.checkUnorderedStream(step); err != nil {
		return err
	}
	step.Folders = p.source.described.Folders()
	step.Start = start.Positions
	if !start.Since.IsZero() {
		step.Since = new(start.Since.UnixMicro())
	}
	p.plan.Stages = []*workpb.StagePlan{stage}
	p.plan.ResultColumns = b.flow.columns
	p.plan.ResultFormat = resultFormat
	p.plan.Fragments = []*workpb.Fragment{{Unit: workpb.Unit_UNIT_RECORDS, Extent: checkpoints, Records: -1}}
	if p.unparsed != nil {
		return p.unparsed
	}
	return p.commitStream(ctx, step)
}

// checkNewline refuses an encoding in which a stream can't find the ends of lines.
func checkNewline(of *pb.Source) error {
	if text, err := source.Decoded(strings.NewReader("\n"), of); err == nil {
		if line, err := io.ReadAll(text); err != nil || string(line) != "\n" {
			return processor.Fatal("text in %s can't be followed, because its newline has several bytes: pipe it through iconv -f %[1]s -t utf-8", of.GetEncoding())
		}
	}
	return nil
}

// describeSample describes a stream by the temporary file that holds its first records, which replaces the job's
// source. The listing comes from connector.Follower.Start, and the function rename replaces the file's path in notes.
func (p *planner) describeSample(ctx context.Context, start *connector.Listing, path string, rename func(string) string) error {
	of := p.spec.GetSource()
	p.copySpec()
	p.spec.Source = &pb.Source{
		Files:            []string{path},
		Format:           of.GetFormat(),
		Csv:              of.GetCsv(),
		MaxRecordBytes:   of.MaxRecordBytes,
		Encoding:         of.GetEncoding(),
		Types:            of.GetTypes(),
		RecordStart:      of.GetRecordStart(),
		AllText:          of.GetAllText(),
		IgnoreErrors:     of.GetIgnoreErrors(),
		HivePartitioning: of.HivePartitioning,
		Filename:         of.GetFilename(),
	}
	if len(start.Paths) == 0 { // don't derive columns from the folders above the sample file
		p.spec.Source.HivePartitioning = new(false)
	}
	in := p.source
	in.options = p.spec.GetSource()
	in.access = source.Options{Threads: p.deps.Threads, Note: func(n *pb.Note) {
		note.Rename(rename, n)
		p.addNote(n)
	}}
	in.access.AsLines = start.Messages != nil // messages have no header, so don't look for one
	r := p.sourceRequest(p.request(in))
	r.FollowsFiles = len(of.GetFiles()) > 0 && start.Messages == nil
	fragments, err := source.ListNames(ctx, in.options, r.Files)
	if err != nil {
		return err
	}
	l := &connector.Listing{Fragments: fragments, Paths: start.Paths, Messages: start.Messages, AsFiles: jobspec.GivesPaths(p.spec)}
	if err := in.describe(ctx, r, l, p.plan); err != nil {
		return err
	}
	if p.plan.GetDocuments() {
		return processor.Fatal("only JSON with one record per line can be followed: pipe it through jq -c")
	}
	if f := p.plan.GetFormat(); formats.Of(f).Binary() {
		return processor.Fatal("only lines, CSV or JSON lines can be followed, but the input is %s: remove `follow` (--follow)", jobspec.ShortName(f))
	}
	return nil
}

// allowBadRecords applies a stream's default for max_bad, which allows any number of bad records.
func (p *planner) allowBadRecords() {
	if p.spec.GetLimits().GetMaxBad() == nil {
		p.copySpec()
		proto.Merge(p.spec, &pb.JobSpec{Limits: &pb.Limits{MaxBad: jobspec.BadPercent(100)}})
	}
}

// checkFollow refuses stream options that have no effect on the stream's queries.
func (b *builder) checkFollow() error {
	const needsWindow = "the job's follow.%s can only be used with a time window: leave it out, or %s"
	remedy := "GROUP BY time_bucket(INTERVAL '1 minute', ts)"
	if b.distinct != nil && b.groups == nil {
		remedy = "name the records' time for DISTINCT, as in ORDER BY ts"
	}
	switch follow := b.spec.GetFollow(); {
	case b.groups == nil && follow.GetResults() != pb.Results_RESULTS_UNSPECIFIED:
		return processor.Fatal("the job's follow.results can only be used with a query that groups records: leave it out")
	case b.window != nil, b.distinct != nil && b.distinct.Window != nil:
	case follow.GetLate() != nil:
		return processor.Fatal(needsWindow, "late", remedy)
	case follow.GetIdle() != nil:
		return processor.Fatal(needsWindow, "idle", remedy)
	case follow.GetKeepLate():
		return processor.Fatal(needsWindow, "keep_late", remedy)
	}
	return nil
}

// checkAlerts refuses the options for alerts if the job sends every row as an alert, because they would have no
// effect.
func (b *builder) checkAlerts() error {
	closesWindows := b.groups != nil && b.groups.Window != nil && b.spec.GetFollow().GetResults() != pb.Results_RESULTS_CHANGES
	if b.writes.TimesAlerts && !closesWindows {
		return processor.Fatal("sink.webhook.hold and repeat need alerts that end, but this stream sends each row: " +
			"leave them out, or GROUP BY time_bucket(INTERVAL '1 minute', ts) without --results changes")
	}
	return nil
}

// results returns the format of a stream's results. If the last stage writes text, results adds steps that convert
// the text to records, unless the sink takes it unchanged.
func (b *builder) results(ctx context.Context) (want pb.Format, err error) {
	python := lastOf(b.spec.GetStages()).GetPython() != ""
	sendsMessages := b.writes.Commit == endpoint.Messages
	// A function's undeclared results are already JSON lines, so they can be sent as messages without conversion.
	sendsRecords := sendsMessages && !b.flow.isText()
	// A Python function returns records and not text, so convert its results to a table.
	if python && (b.isOneBatch() || len(b.flow.columns) > 0 || sendsRecords) {
		err = b.table(ctx, nil)
	} else {
		err = b.fitPrinted(ctx)
	}
	if err == nil {
		want, err = b.resultFormat(ctx)
	}
	asItIs := want == b.flow.format && len(b.flow.columns) == 0 || want == pb.Format_FORMAT_LINES && !python
	partitionBy := b.spec.GetSink().GetFiles().GetPartitionBy()
	findsKey := b.writes.FindsKeyInJSON && b.endsWithUndeclaredJSON()
	needsColumns := len(partitionBy) > 0 || b.writes.NeedsColumns && !findsKey
	if err == nil && (!asItIs || needsColumns) {
		err = b.table(ctx, nil)
	}
	if err == nil && len(partitionBy) > 0 && len(b.flow.columns) > 0 {
		_, err = sink.PartitionColumns(format.NamesOf(b.flow.columns), partitionBy)
	}
	// Check the result's columns now only if the sink sends messages. An output table is checked at the first
	// commit instead, because a stream must be able to start while its database is down.
	if err == nil && sendsMessages {
		err = b.checkResultColumns(ctx)
	}
	return want, err
}

// endsWithUndeclaredJSON reports whether the last step is a Python function that writes JSON lines, because it
// declares no columns and a stream can't infer them.
func (b *builder) endsWithUndeclaredJSON() bool {
	steps := b.current.GetSteps()
	return len(steps) > 0 && lastOf(steps).GetPython().GetJson()
}

func lastOf[T any](list []T) T { return list[len(list)-1] }

// streamStage merges the steps of all stages into the single stage of a stream, and returns that stage.
func (b *builder) streamStage() *workpb.StagePlan {
	first := b.stages[0]
	rest := b.stages[1:]
	step := &workpb.StreamStep{Rows: first.GetSteps(), Probe: b.probe}
	stage := &workpb.StagePlan{
		Name: first.GetName(), Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
		Cut:    &workpb.CutPolicy{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Seen: true, Serial: true},
		Steps:  []*workpb.Step{{Processor: &workpb.Step_Stream{Stream: step}}},
		Reason: "records are processed as they come",
	}
	if len(rest) > 0 {
		step.Rows = first.GetSteps()[:b.timed]
		step.Partial = first.GetSteps()[b.timed:]
		step.Combine = first.GetCombine()
		step.Kept = b.kept
		step.Keys = uint32(b.groups.Keys)
		step.Window = b.window
		step.Changes = b.spec.GetFollow().GetResults() == pb.Results_RESULTS_CHANGES ||
			b.window == nil && b.spec.GetFollow().GetResults() != pb.Results_RESULTS_FINAL
		stage.Reason = "a window's groups are emitted when the window closes"
		if step.Changes {
			stage.Reason = "groups are emitted whenever they change"
		}
	}
	b.divideAtDistinct(stage, step)
	divideAtState(stage, step)
	for _, s := range b.clocked {
		s.NowUnixMicros = sql.RunningClock
	}
	for _, s := range b.stages {
		if s != first {
			step.Merge = append(step.Merge, s.GetSteps()...)
		}
		for _, name := range s.GetRequires() {
			require(stage, name)
		}
	}
	return stage
}

// followed holds the groups, the window and the DISTINCT that the builder has found in a stream's queries.
type followed struct {
	groups *derive.Groups
	window *workpb.Window
	// timed is the number of steps in the first stage that produce the rows for the grouping query.
	timed  int
	kept   []*workpb.Column // the columns of the stream's state
	beside []*workpb.Column // the virtual columns that the query reads

	passages     []derive.Passage // the latest run of stages that pass column values through unchanged
	passageSteps []int            // the index of the step for each of the passages
	// probe reads the records' time before any step can drop them. It is nil if no step drops records before the
	// time is computed.
	probe *workpb.TimeProbe

	distinct *deduplicated // nil without a DISTINCT
	// clocked are the steps that read the current time, and that come after the last stage with state.
	clocked []*workpb.SqlStep
}

// stopClocks makes all steps so far see the time of planning as the current time, instead of the real time. These
// steps feed the stream's state, and a replay must build the same state.
func (b *builder) stopClocks() {
	if len(b.clocked) > 0 {
		b.addNote(note.StoppedClock.New())
	}
	b.clocked = nil
}

// addEndless adds a query that groups the records of a stream.
func (b *builder) addEndless(ctx context.Context, s *pb.Stage, d *derive.Derivation) error {
	keepsGroups := d.Groups != nil && (d.Groups.Window != nil || d.Kind != derive.One)
	if b.isOneBatch() || !keepsGroups {
		return b.queryError(s, d.WhyNoStream(ctx, b.queries, b.isOneBatch()))
	}
	var err error
	if b.flow.source {
		if err := b.rows(ctx, s.GetSql(), d.BatchColumns); err != nil {
			return err
		}
		if d, err = b.derive(ctx, s.GetSql(), false); err != nil {
			return b.queryError(s, err)
		}
	} else if b.flow.format != pb.Format_FORMAT_ARROW { // convert a program's text, because partials need records
		if err := b.selectAll(ctx, b.flow.columns); err != nil {
			return err
		}
	}
	if d, err = b.narrow(ctx, d); err != nil {
		return err
	}
	b.groups = d.Groups
	w := b.groups.Window
	if err := b.checkAfterDistinct(w); err != nil {
		return err
	}
	b.checkGroupFilter(ctx, d)
	if w == nil {
		if b.spec.GetFollow().GetResults() == pb.Results_RESULTS_UNSPECIFIED {
			b.addNote(note.RunningTotals.New())
		}
		return b.addState(d)
	}
	if w.Kind == workpb.WindowKind_WINDOW_KIND_SESSION && b.spec.GetFollow().GetResults() == pb.Results_RESULTS_CHANGES {
		return processor.Fatal("sessions can still merge while they are open, and a stream retracts no rows: leave out --results changes")
	}
	b.addGroupTime(forgiving(d))
	if err := b.addState(d); err != nil {
		return err
	}
	return b.passWindow(w.Keyed)
}

// writesChanges reports whether a stream writes its groups each time they change.
func (b *builder) writesChanges() bool {
	results := b.spec.GetFollow().GetResults()
	return b.groups != nil && (results == pb.Results_RESULTS_CHANGES || b.groups.Window == nil && results != pb.Results_RESULTS_FINAL)
}

// checkGroupFilter calls checkFilter for a stream's grouping query. If the state holds partial aggregates, only
// the group keys count as values that never change. If it holds records, all columns do.
func (b *builder) checkGroupFilter(ctx context.Context, d *derive.Derivation) {
	if keepsPartials(d) {
		b.checkFilter(ctx, d, d.Merge, d.PartialColumns, slices.Repeat([]bool{true}, d.Groups.Keys))
	} else {
		b.checkFilter(ctx, d, d.Whole, d.BatchColumns, slices.Repeat([]bool{true}, len(d.BatchColumns)))
	}
}

// checkFilter warns if a query's filter may drop a group that was already written, which would leave a stale row
// in an output with keys. The argument given marks the input columns whose values never change or vanish; see
// derive.Lasting.
func (b *builder) checkFilter(ctx context.Context, d *derive.Derivation, query string, columns []*workpb.Column, given []bool) {
	if !b.replacesRows() {
		return
	}
	b.last.lasting = derive.Lasting(ctx, b.queries, query, columns, given)
	if b.last.lasting == nil && d.Traits.Filters {
		b.addNote(note.StaleRows.New("stage", b.name))
	}
}

// replacesRows reports whether a stream's groups replace their earlier rows in the output.
func (b *builder) replacesRows() bool {
	return b.writesChanges() && b.writes.Upserts
}

// addWithin adds a stream's query whose input is all the rows of a window.
func (b *builder) addWithin(ctx context.Context, s *pb.Stage, d *derive.Derivation) error {
	keyed, err := d.Within(ctx, b.queries, b.flow.window)
	if err != nil {
		return b.queryError(s, err)
	}
	if err := b.answer(d.Whole, d.BatchColumns, d, ""); err != nil {
		return err
	}
	// The input is already grouped, so any further grouping must wait for the window to close, as ranking does.
	keyed.Ranks = keyed.Groupings > 0
	return b.passWindow(keyed)
}

// passWindow tells the next stage which column of a query's answer is the window.
func (b *builder) passWindow(keyed bound.Keyed) error {
	if keyed.Ranks && b.spec.GetFollow().GetResults() == pb.Results_RESULTS_CHANGES {
		return processor.Fatal("a window's rows can be ranked or grouped again only when it has closed: leave out --results changes")
	}
	for _, at := range keyed.Columns {
		b.flow.window = append(b.flow.window, b.flow.columns[at].GetName())
	}
	return nil
}

// keepsPartials reports whether a stream's query keeps partial aggregates as its state. If not, it keeps the
// records themselves.
func keepsPartials(d *derive.Derivation) bool {
	return d.Kind == derive.PartialMerge && (d.Groups.Window == nil || d.Groups.Window.Start != "")
}

// addState adds the steps that turn rows into a stream's state, and the steps that compute the results from that
// state.
func (b *builder) addState(d *derive.Derivation) error {
	b.timed = len(b.open().GetSteps())
	if keepsPartials(d) {
		b.kept = d.PartialColumns
		return b.addSplit(d)
	}
	_, window := timeColumns(b.flow.columns)
	b.window.Start = window.GetName()
	b.kept = append(slices.Clone(b.flow.columns), window)
	b.collect(d.Reason)
	return b.answer(d.Whole, d.BatchColumns, d, d.Reason)
}

// rows adds the steps that convert a stream's source to records. The records include any virtual columns, such as
// filename, that the query reads.
func (b *builder) rows(ctx context.Context, query string, read []*workpb.Column) (err error) {
	for _, c := range b.source.described.Virtual() {
		if format.Find(read, c.GetName()) != nil && format.Find(b.source.columns, c.GetName()) == nil {
			b.beside = append(b.beside, c)
		}
	}
	if err := b.queryable(ctx); err != nil {
		return err
	}
	in := b.sourceTable(b.flow.columns)
	if err := b.selectAll(ctx, b.flow.columns); err != nil {
		return err
	}
	// Use the user's query to decide which JSON objects must be checked for unknown fields. The step that was just
	// added selects everything, so it doesn't show which fields the user would miss.
	if step := lastOf(b.open().GetSteps()).GetSql(); len(step.GetMembers()) > 0 {
		step.Members, err = derive.Members(ctx, b.queries, query, in)
	}
	return err
}

// narrow drops the columns that a windowed query doesn't read. It keeps all columns if late records are dead-lettered,
// because those records must be complete.
func (b *builder) narrow(ctx context.Context, d *derive.Derivation) (*derive.Derivation, error) {
	if b.spec.GetFollow().GetKeepLate() || d.Groups.Window == nil {
		return d, nil
	}
	query := d.Whole
	if keepsPartials(d) {
		query = d.Partial
	}
	dropped, err := derive.Droppable(ctx, b.queries, query, b.inputTable(d.BatchColumns))
	unread := func(c *workpb.Column) bool { return slices.Contains(dropped, c.GetName()) }
	narrow := *d // copy, because d may be shared
	narrow.BatchColumns = slices.DeleteFunc(slices.Clone(d.BatchColumns), unread)
	b.flow.columns = slices.DeleteFunc(slices.Clone(b.flow.columns), unread)
	return &narrow, err
}

// addTime adds the timeColumns to the rows.
func (b *builder) addTime(w *derive.Window) {
	b.window = &workpb.Window{Start: w.Start, Of: w.Of, Kind: w.Kind}
	if w.ReadsClock {
		b.window.NowUnixMicros = b.clock()
	}
	b.probe = b.probeAt(w.First)
	time, window := timeColumns(b.flow.columns)
	query := fmt.Sprintf("SELECT %s, %s AS %s, %s AS %s FROM batch", duckdb.NameList(b.flow.columns), w.Time, time.GetName(), w.In, window.GetName())
	timed := append(slices.Clone(b.flow.columns), time, window)
	steps := b.open().GetSteps()
	if n := len(steps); n > 0 && steps[n-1].GetSql().GetQuery() == sql.Table {
		steps[n-1].GetSql().Query = query
		steps[n-1].GetSql().Result = timed
		b.setTraits(steps[n-1].GetSql())
		return
	}
	b.addSQL(&workpb.SqlStep{Query: query, Columns: b.flow.columns, Result: timed}, b.flow)
}
