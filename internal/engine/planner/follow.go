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
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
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
	if p.deps.Begin == nil {
		return processor.Unable("this worker can't follow an input")
	}
	if p.hasRegistry() {
		return p.followSchemas(ctx)
	}
	of := p.spec.GetSource()
	if of.GetFormat() == pb.Format_FORMAT_WEBDATASET {
		return processor.Fatal("a stream can't read WebDataset: to read only new shards, use --incremental in place of --follow")
	}
	if err := cmp.Or(checkNewline(of), p.refuseFollowedLake(ctx)); err != nil {
		return err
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
	if of.GetKafka() != nil && len(of.GetFiles()) == 0 {
		if err := p.checkPrefix(start.Sample, of.GetFormat()); err != nil {
			return err
		}
	}
	p.useSample(ctx, start.Path, rename)
	if err := p.readSample(ctx); err != nil {
		return err
	}
	if err := p.look(ctx); err != nil {
		return err
	}
	return p.planStream(ctx, start)
}

// planStream makes a stream's plan, once the format and the columns of its source are known.
func (p *planner) planStream(ctx context.Context, start *Beginning) error {
	b, err := p.build(ctx)
	if err != nil {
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
	step.Folders = p.followedFolders()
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

// useSample replaces a stream's source by the temporary file that holds its first records. The function rename
// replaces that file's path in notes.
func (p *planner) useSample(ctx context.Context, path string, rename func(string) string) {
	of := p.spec.GetSource()
	p.copySpec()
	p.spec.Source = &pb.Source{
		Files:          []string{path},
		Format:         of.GetFormat(),
		Csv:            of.GetCsv(),
		MaxRecordBytes: of.MaxRecordBytes,
		Encoding:       of.GetEncoding(),
		Types:          of.GetTypes(),
		RecordStart:    of.GetRecordStart(), AllText: of.GetAllText(), IgnoreErrors: of.GetIgnoreErrors(),
		HivePartitioning: of.HivePartitioning, Filename: of.GetFilename(),
	}
	files := p.existingFiles(ctx, of)
	p.noteUnfollowed(of, slices.Clone(files))
	// For Kafka, ignore the files unless the job asks for folder columns. Messages have no folders, so those
	// columns would be NULL.
	if of.GetKafka() == nil || of.GetHivePartitioning() {
		p.followedFiles = files
	}
	if len(p.followedFiles) == 0 { // don't derive columns from the folders above the sample file
		p.spec.Source.HivePartitioning = new(false)
	}
	tell := p.source.Note
	p.source = source.Options{Threads: p.deps.Threads, Note: func(n *pb.Note) {
		note.Rename(rename, n)
		tell(n)
	}}
	p.followsFiles = len(of.GetFiles()) > 0 && of.GetKafka() == nil
	p.topics = of.GetKafka() != nil
	// A topic has no header, so don't look for one.
	p.source.AsLines = p.topics
	p.allowBadRecords()
}

// allowBadRecords applies a stream's default for max_bad, which allows any number of bad records.
func (p *planner) allowBadRecords() {
	if p.spec.GetLimits().GetMaxBad() == nil {
		p.copySpec()
		proto.Merge(p.spec, &pb.JobSpec{Limits: &pb.Limits{MaxBad: jobspec.BadPercent(100)}})
	}
}

// readSample is like readSource, but for a stream. It refuses formats that a stream can't read.
func (p *planner) readSample(ctx context.Context) error {
	if err := p.readSource(ctx); err != nil {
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

// checkAlerts refuses the options for alerts if the job sends every row to its webhook, because they would have no
// effect.
func (b *builder) checkAlerts() error {
	closesWindows := b.groups != nil && b.groups.Window != nil && b.spec.GetFollow().GetResults() != pb.Results_RESULTS_CHANGES
	if to := b.spec.GetSink().GetWebhook(); !closesWindows && (to.GetHold() != nil || to.GetRepeat() != nil) {
		return processor.Fatal("sink.webhook.hold and repeat need alerts that end, but this stream sends each row: " +
			"leave them out, or GROUP BY time_bucket(INTERVAL '1 minute', ts) without --results changes")
	}
	return nil
}

// existingFiles lists the input files that already exist when a stream starts.
func (p *planner) existingFiles(ctx context.Context, of *pb.Source) (all []*workpb.Fragment) {
	one := proto.CloneOf(of)
	for _, entry := range of.GetFiles() {
		one.Files = []string{entry}
		// Ignore errors, because a pattern may match nothing yet.
		files, _ := source.ListNames(ctx, one, p.source)
		all = append(all, files...)
	}
	return all
}

// followedFolders returns the columns that come from the folder names of a stream's input. It marks the columns
// whose types are guessed.
func (p *planner) followedFolders() (columns []*workpb.Column) {
	for _, c := range p.folders {
		columns = append(columns, &workpb.Column{
			Name:    c.GetName(),
			Type:    c.GetType(),
			Guessed: format.Find(p.declaredFolders, c.GetName()) == nil,
		})
	}
	return columns
}

// noteUnfollowed adds notes about the existing files that a stream skips. A stream skips the same files as any
// job. It also skips compressed files, which are supported only in a finite input.
func (p *planner) noteUnfollowed(of *pb.Source, files []*workpb.Fragment) {
	files = slices.DeleteFunc(files, func(f *workpb.Fragment) bool {
		compression, _ := jobspec.CompressionOf(f.GetPath())
		return compression == pb.Compression_COMPRESSION_UNSPECIFIED
	})
	if finite := p.deps.DryRun || of.GetKafka() != nil; len(files) > 0 && !finite {
		p.source.Note(note.SkippedCompressed.New("files", plural(int64(len(files)), "compressed file"), "file", files[0].GetName()))
	}
}

// results returns the format of a stream's results. If the last stage writes text, results adds steps that convert
// the text to records, unless the sink takes it unchanged.
func (b *builder) results(ctx context.Context) (want pb.Format, err error) {
	python := lastOf(b.spec.GetStages()).GetPython() != ""
	sendsMessages := jobspec.SendsMessages(b.spec.GetSink())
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
	key := b.spec.GetSink().GetKafka().GetKey()
	needsColumns := len(partitionBy) > 0 || key != "" || b.spec.GetSink().GetPostgres() != nil || writesAvro(b.spec)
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

func lastOf[T any](list []T) T { return list[len(list)-1] }

// streamStage merges the steps of all stages into the single stage of a stream, and returns that stage.
func (b *builder) streamStage() *workpb.StagePlan {
	first := b.stages[0]
	rest := b.stages[1:]
	step := &workpb.StreamStep{Rows: first.GetSteps(), Probe: b.probe}
	stage := &workpb.StagePlan{
		Name: first.GetName(), Input: workpb.StageInput_STAGE_INPUT_SOURCE, Output: workpb.OutputKind_OUTPUT_KIND_BYTES,
		Cut:    &workpb.Cut{Rule: workpb.CutRule_CUT_RULE_RECORDS, Size: 1, Seen: true, Serial: true},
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
	switch {
	case b.isOneBatch():
		return processor.Fatal("stage %s: in a stream, only the rows of one window can be ranked or grouped again: "+
			"the stage before must be a query that selects its time_bucket or time_buckets", b.name)
	case d.Groups == nil:
		return processor.FailWith(pb.OutcomeClass_OUTCOME_CLASS_FATAL, note.NeedsWholeInput.New("reason", d.Reason))
	case d.Groups.Window == nil && d.Kind == derive.One:
		return processor.Fatal("%s: in a stream, it needs a time window: GROUP BY time_bucket(INTERVAL '1 minute', ts)", d.Reason)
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
	return b.writesChanges() && (len(b.tableKey()) > 0 || b.spec.GetSink().GetKafka().GetKey() != "")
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
	for _, c := range b.virtual() {
		if format.Find(read, c.GetName()) != nil && format.Find(b.columns, c.GetName()) == nil {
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

// narrow drops the columns that a windowed query doesn't read. It keeps all columns if late records are set aside,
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
