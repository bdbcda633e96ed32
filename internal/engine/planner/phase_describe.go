package planner

import (
	"cmp"
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/describe"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/planner/derive"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// tableSampleBytes is the size of a table's sample. It is large enough to cover most tables completely, because a
// table that is read whole can't skip bad records.
const tableSampleBytes = 16 << 20

// readSource lists and describes the source of a finite job.
func (p *planner) readSource(ctx context.Context) error {
	if err := p.checkLayout(p.source); err != nil {
		return err
	}
	if p.increment != nil {
		return p.readIncrement(ctx)
	}
	r := p.request(p.source)
	if err := p.listSource(ctx, r); err != nil {
		return err
	}
	return p.describeSource(ctx, r)
}

// checkLayout refuses the options that make sense only for plain files, if an input has none.
func (p *planner) checkLayout(in *input) error {
	src := in.options
	name := in.traits.Name
	jobUsesPaths := jobspec.GivesPaths(p.spec) || p.hasFilePerInput() || p.hasPlaceholder("{dir}")
	usesPaths := in == p.source && jobUsesPaths
	switch {
	case in.traits.Layout == connector.TableFiles && usesPaths:
		return processor.Fatal("%s is a table, whose files also hold deleted rows, so a job can't use their paths or names: "+
			"let the program read the rows from standard input, or add --format files to get the folder's files as they are", name)
	case !in.hasRecords():
	case src.GetFormat() != pb.Format_FORMAT_UNSPECIFIED, src.GetCompression() != pb.Compression_COMPRESSION_UNSPECIFIED, src.GetFilename():
		return processor.Fatal("%s has no format, compression or file name: leave that option out; --output-format is for the result", name)
	case src.GetTypes() != "":
		return processor.Fatal("the columns of %s have their own types: leave out --types, and use CAST in a query", name)
	case usesPaths:
		return processor.Fatal("%s has no files, so a job can't use their paths or names: "+
			"let the program read the rows from standard input, or add --each-line and name a column, as in {id}", name)
	}
	return nil
}

// toRead returns the listing of what is read for an input's records.
func (in *input) toRead(ctx context.Context, r connector.Request) (*connector.Listing, error) {
	if describer, is := in.Source.(connector.Describer); is {
		return describer.Describe(ctx, r, in.listing)
	}
	return in.listing, nil
}

// describeSource describes the listed source. The request is the one that has listed it.
func (p *planner) describeSource(ctx context.Context, r connector.Request) error {
	in := p.source
	l, err := in.toRead(ctx, r)
	if err != nil {
		return err
	}
	all := l.Fragments
	if in.traits.Layout == connector.Files && len(in.options.GetLists()) == 0 {
		l, err = p.nameFiles(ctx, l)
	}
	if err := cmp.Or(err, p.checkOverwrites(all)); err != nil {
		return err
	}
	if !p.opensAll {
		l = p.holdBack(ctx, in, l, p.onlyQuery())
	}
	return in.describe(ctx, p.sourceRequest(r), l, p.plan)
}

// describeRequest returns the part of a describe.Request that the source and the tables have in common.
func (p *planner) describeRequest(in *input, r connector.Request) describe.Request {
	return describe.Request{
		Source:      r.Source,
		Files:       r.Files,
		SQL:         p.engine,
		Warm:        p.deps.Warm,
		Table:       in.name,
		TimeZone:    p.spec.GetTimeZone(),
		SharesTypes: p.defaults.GetTypes() == r.Source.GetTypes(),
		HasSchemas:  in.traits.HasSchemas,
		Widenings:   p.job.GetWidenings(),
	}
}

// sourceRequest is like describeRequest, and adds what only the job's source depends on.
func (p *planner) sourceRequest(listed connector.Request) describe.Request {
	r := p.describeRequest(p.source, listed)
	first := p.spec.GetStages()[0]
	r.SkipsBad = !jobspec.MaxBadOf(p.spec).None()
	r.EachLine = source.RunsEachLine(cmp.Or(p.deps.DryRunOf, p.spec))
	// Later files may remove an incremental job's doubt about a header, and --tag passes the names on to a later step.
	r.NeedsHeader = p.spec.GetIncremental() || len(p.spec.GetStages()) > 1 && first.GetCommandOptions().GetTag()
	r.Stream = listed.Stream
	r.Before = p.before
	r.ChangedQuery = p.changedQuery
	mayHaveChanged := p.changedQuery || p.isUpdate() || p.ifChanged(pb.IfChanged_IF_CHANGED_KEEP)
	r.KeepsFields = p.streamHasBookmark() && !mayHaveChanged
	if p.increment != nil && !p.knowsByValue() {
		r.Earlier = p.increment.earlier
		r.Repeats = p.bookmark.Repeats()
	}
	if first.GetSql() != "" || p.graph.branches {
		r.PassedOn = p.passedOn
	} else if p.spec.GetFollow() != nil && first.GetPython() != "" {
		// A function may depend on the type of any column, so it must not get a later number as text.
		r.PassedOn = func(context.Context, *describe.Table, bool) ([]string, error) { return nil, nil }
	}
	return r
}

// passedOn implements describe.Request.PassedOn.
func (p *planner) passedOn(ctx context.Context, t *describe.Table, hasEmpty bool) ([]string, error) {
	if p.graph.branches || !protocol.Restartable(p.spec) && !hasEmpty {
		return nil, nil
	}
	var queries []string // the queries of the leading SQL stages
	for _, s := range p.spec.GetStages() {
		if s.GetSql() == "" {
			break
		}
		queries = append(queries, s.GetSql())
	}
	return derive.PassedOn(ctx, p.queries, queries, p.sourceTableWith(t.Columns, t.Folders))
}

// describe describes a listing of the input, and fills the builder's copy of the description, which is files.
func (in *input) describe(ctx context.Context, r describe.Request, l *connector.Listing, files *workpb.Plan) error {
	described, err := describe.New(ctx, r, l)
	if err != nil {
		return err
	}
	in.described = described
	in.listing = new(*l)
	in.listing.Fragments = nil // the description has them, and a million take much memory
	in.files = files
	in.described.Fill(files)
	if in.described.IsTyped() {
		_, err = in.typeColumns(ctx)
	}
	return err
}

// typeColumns sets the input's columns, once. It returns the describe.Table.Next of the first call.
func (in *input) typeColumns(ctx context.Context) (next *workpb.Plan, _ error) {
	if in.columns != nil {
		return nil, nil
	}
	t, err := in.described.Columns(ctx)
	if err != nil {
		return nil, err
	}
	if in.listed() != nil && format.Find(in.files.GetColumns(), source.Content) == nil { // see dropUnusedContent
		t.Columns = withoutContent(t.Columns)
		t.Stored = withoutContent(t.Stored)
	}
	in.columns = t.Columns
	in.folders = t.Folders
	in.files.Columns = t.Stored
	in.files.Mixed = t.Mixed
	in.files.PassedOn = t.PassedOn
	return t.Next, nil
}

// typeSource sets the columns of the job's source. An incremental job saves them for its next run.
func (p *planner) typeSource(ctx context.Context) error {
	next, err := p.source.typeColumns(ctx)
	if next != nil {
		p.saveColumns(next)
	}
	return err
}

// describeTables finds the columns of the tables that the job reads, and tells DuckDB about them.
func (p *planner) describeTables(ctx context.Context) error {
	for _, t := range p.tables {
		if err := p.startSQL(ctx); err != nil {
			return err
		}
		if err := p.describeTable(ctx, t); err != nil {
			return ofTable(t, err)
		}
		if err := p.queries.Know(ctx, t); err != nil {
			return ofTable(t, err)
		}
	}
	return nil
}

// describeTable finds the format and the columns of a listed table, in the same way as for a source. It does so only
// once.
func (p *planner) describeTable(ctx context.Context, t *workpb.Table) error {
	if t.GetColumns() != nil {
		return nil
	}
	in := p.inputs[t.GetName()]
	in.access.Note = func(n *pb.Note) { p.addNote(note.OfTable(n, t.GetName())) }
	if err := p.settleOptions(ctx, in, t, in.listing.Fragments); err != nil {
		return err
	}
	if err := p.checkLayout(in); err != nil {
		return err
	}
	listed := p.request(in)
	l, err := in.toRead(ctx, listed)
	if err != nil {
		return err
	}
	if !p.opensTables && slices.ContainsFunc(l.Fragments, source.IsObject) {
		l = p.holdBack(ctx, in, l, p.onlyReaderOf(t))
	}
	r := p.describeRequest(in, listed)
	r.SampleBytes = tableSampleBytes
	if err := cmp.Or(in.describe(ctx, r, l, t.GetFiles()), ctx.Err()); err != nil {
		return err
	}
	if err := in.described.Packed(); err != nil {
		return err
	}
	if _, err := in.typeColumns(ctx); err != nil {
		return err
	}
	t.Columns = in.columns
	// Count a lake table's rows now for a stream. For other jobs, placeScans counts them later.
	if p.spec.GetFollow() != nil {
		return p.countRows(ctx, t.GetFiles())
	}
	return nil
}

// settleOptions sets the options of an input that is a table with the given fragments. A default option of the job is
// dropped if it can only be meant for other tables, such as a CSV option for Parquet files.
func (p *planner) settleOptions(ctx context.Context, in *input, t *workpb.Table, fragments []*workpb.Fragment) (err error) {
	src := proto.CloneOf(t.GetSource())
	own := p.spec.GetTableOptions()[t.GetName()]
	in.options = src
	// Treat an input with its own types like Parquet, because options for text don't apply to it.
	shown := pb.Format_FORMAT_PARQUET
	var first *workpb.Fragment
	if in.traits.Layout == connector.Files {
		// Keep all options if there are no files yet. An incremental job's files may arrive later.
		if len(fragments) == 0 {
			return nil
		}
		first = fragments[max(slices.IndexFunc(fragments, func(f *workpb.Fragment) bool { return f.GetSizeBytes() > 0 }), 0)]
		shown = source.FormatCalled(first.GetPath())
	}
	if formats.Of(shown).HasColumns() && src.GetFormat() == p.defaults.GetFormat() {
		src.Format = own.GetFormat()
	}
	if p.defaults != nil && cmp.Or(src.GetFormat(), shown) == pb.Format_FORMAT_UNSPECIFIED {
		shown, err = describe.FormatOfContent(ctx, src, first, in.access)
	}
	if f := cmp.Or(src.GetFormat(), shown); p.defaults != nil && formats.Of(f).HasColumns() && f != pb.Format_FORMAT_CSV {
		src.Csv = own.GetCsv()
		src.RecordStart = own.GetRecordStart()
		if formats.Of(f).Binary() {
			src.Types = own.GetTypes()
			src.Encoding = own.GetEncoding()
			src.Compression = own.GetCompression()
			src.AllText = own.GetAllText()
			src.IgnoreErrors = own.GetIgnoreErrors()
		}
	}
	return err
}

// checkOverwrites checks that the output files don't overwrite the inputs.
func (p *planner) checkOverwrites(fragments []*workpb.Fragment) error {
	if p.folder == nil {
		return nil
	}
	var read []*workpb.Fragment
	// Skip uploaded inputs. They are on another machine, so no output can overwrite them.
	if len(p.source.access.Uploads.Inputs()) == 0 {
		read = append(read, fragments...)
	}
	for _, t := range p.tables {
		if p.deps.Uploads.Table(t) == nil {
			read = append(read, t.GetFiles().GetFragments()...)
		}
	}
	for i, f := range read {
		read[i] = source.Stored(f)
	}
	return p.folder.CheckInputs(read)
}

// explainNoMessage adds the likely cause to the refusal of a job whose topics have no records.
func (p *planner) explainNoMessage(err error) error {
	if !p.source.described.HasNoMessage() {
		return err
	}
	return reword(err, func(message string) string {
		return message + "\nThe topic has no message that shows its columns: declare them, as in --types 'id BIGINT' (source.types)"
	})
}
