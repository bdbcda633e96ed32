package source

import (
	"cmp"
	"context"
	"io"
	"os"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/parquet"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Reader reads the splits of one job's source.
type Reader struct {
	input   processor.Input // describes the input to steps; its Parts are left empty
	dialect *reader.Dialect
	invalid error // the error from building the dialect, if any
	headers []*workpb.Header
	files   bool // see OfFiles
	raw     bool // opened text includes the byte order mark, the preamble and the header
	source  *pb.Source
	lake    lakeTable
	options Options

	assumedHeader []string // see Plan.assumed_header
}

// NewReader returns a reader for a source. It ignores the plan's fragments and stages.
func NewReader(src *pb.Source, plan *workpb.Plan, o Options) *Reader {
	r := &Reader{headers: plan.GetHeaders(), source: src, lake: newLakeTable(plan.GetLakeSchema()), options: o, input: processor.Input{
		Format: cmp.Or(plan.GetFormat(), pb.Format_FORMAT_LINES), Csv: plan.GetCsv(), Columns: plan.GetColumns(),
		Documents: plan.GetDocuments(), Mixed: plan.GetMixed(), RecordStart: src.GetRecordStart(), MaxRecordBytes: MaxRecordBytes(src),
		DirFolder: plan.GetInputFolder(),
	}}
	// Check the plan's format rather than the source's, because the planner may have detected the format.
	if plan.GetFormat() == pb.Format_FORMAT_FILES {
		r.input.MaxRecordBytes = cmp.Or(src.GetMaxRecordBytes(), jobspec.DefaultFileBytes)
	}
	// Don't ignore a record that would be valid with wider column types. Such a record restarts the job.
	if src.GetIgnoreErrors() {
		r.input.Ignores = func(bad *processor.BadRecord) bool { return !(&Widenings{Plan: plan}).Add(bad) }
	}
	r.assumedHeader = plan.GetAssumedHeader().GetNames()
	r.dialect, r.invalid = format.DialectOf(r.input)
	return r
}

// Input returns the input of a step that reads the splits.
func (r *Reader) Input(splits []*workpb.Split) processor.Input {
	if len(splits) == 1 && isNoRows(splits[0].GetSource()) {
		splits = nil
	}
	in := r.input
	in.Format, in.Files = StepFormat(in.Format), in.Format == pb.Format_FORMAT_FILES
	in.Parts = r.Parts(splits)
	in.Folder = r.options.Uploads.Folder()
	return in
}

// Parts returns one part for each split, without opening any file. If a file has changed since planning, its part
// fails with class INPUT_MISSING, either when it is opened or when its end is reached. Corrupt content fails with
// class FATAL.
func (r *Reader) Parts(splits []*workpb.Split) []processor.Part {
	r = r.over(splits)
	parts := make([]processor.Part, len(splits))
	same := &commonSchema{columns: r.input.Columns, several: len(splits) > 1}
	for i, s := range splits {
		if s.GetSource().IsPrivate() {
			parts[i] = r.recordsPart(s)
			continue
		}
		parts[i] = r.part(s)
		if formats.Of(r.input.Format).Binary() {
			parts[i].Records = func(ctx context.Context) processor.Records { return r.records(ctx, s, same) }
		}
	}
	return parts
}

func (r *Reader) part(s *workpb.Split) processor.Part {
	if inTopic(s) {
		return r.topicPart(s)
	}
	f := s.GetSource()
	p := processor.Part{
		Name: f.GetPath(), Given: f.GetName(), Folders: Folders(r.source, f), Offset: s.GetFrom(), Bytes: splitBytes(s),
		Whole: s.GetFrom() == 0 && s.GetTo() >= f.GetExtent(), ToRow: -1,
	}
	if f.GetUnit() != workpb.Unit_UNIT_RECORDS {
		p.Check = func() error { return check(f, r.options) }
		p.Path = func() (string, error) { return r.options.Path(f.GetPath()) }
		if isMember := f.GetMember() != nil; atOrigin(f, r.options.Roots) && !isMember {
			p.Borrow = func(ctx context.Context) (string, func(), error) {
				path, release, err := r.options.Roots.Origin().Borrow(ctx, originFile(f), f.GetName())
				return path, release, readFailed(ctx, f, err)
			}
		} else if r.options.isRemote(f) || isMember {
			p.Download = func(ctx context.Context, path string) error { return copyFile(ctx, f, r.options, path, 0o600) }
		} else if !r.options.uploaded() {
			p.File = func() (*os.File, error) { return r.options.Roots.OpenForProgram(f.GetPath()) }
		}
	}
	switch {
	case r.input.Format == pb.Format_FORMAT_PARQUET:
		return r.parquetPart(p, s)
	case r.input.Format == pb.Format_FORMAT_FILES:
		p.ToRow = 1
		p.Unread = func(ctx context.Context) processor.Records {
			return unreadRecords(ctx, f, func(ctx context.Context) (arrow.Array, error) { return r.readFile(ctx, f) })
		}
	case formats.Of(r.input.Format).Decoded(): // leave p.Open nil: this format yields only records, not text
	default:
		p.Open = func(ctx context.Context) (io.ReadCloser, error) { return r.open(ctx, s) }
		p.Compressed = jobspec.Compresses(f.GetCompression())
		if n := int(f.GetHeader()); n > 0 && n <= len(r.headers) {
			p.Fields = r.headers[n-1].GetNames()
		}
		if p.Whole {
			p.All = r.withHead(s)
			asStored := !p.Compressed && !encoded(r.source) && f.GetSection() == nil
			p.Plain = p.File != nil && asStored
		}
	}
	return p
}

// parquetPart fills in the fields of p that are specific to Parquet files.
func (r *Reader) parquetPart(p processor.Part, s *workpb.Split) processor.Part {
	f := s.GetSource()
	p.FromRow = s.GetFrom()
	p.ToRow = min(s.GetTo(), f.GetRecords())
	p.Slice = func(from, to int64) processor.Part {
		return r.Parts([]*workpb.Split{{Source: f, From: from, To: to}})[0]
	}
	if f.GetMember() != nil {
		p.Object = func() (processor.Object, error) { return r.options.memberObject(f), nil }
	} else if r.options.isRemote(f) {
		p.Object = func() (processor.Object, error) { return r.options.object(f, r.lake.GetTableId()) }
	} else {
		p.Floats = fromFooter(r, f, format.ParquetFloats)
	}
	if f.GetLake() != nil {
		p.Resolve = func(ctx context.Context) (processor.Part, error) { return r.resolve(ctx, p, f) }
	}
	return p
}

// fromFooter returns a function that opens a Parquet file and calls read to extract a list from its footer. The
// list is empty if the file can't be opened.
func fromFooter[T any](r *Reader, f *workpb.Fragment, read func(parquet.ReaderAtSeeker) []T) func() []T {
	return func() []T {
		file, err := r.options.open(context.Background(), f)
		if err != nil {
			return nil
		}
		defer file.Close()
		return read(section(file, f.GetSizeBytes()))
	}
}

// splitBytes estimates how many bytes a split reads.
func splitBytes(s *workpb.Split) int64 {
	f := s.GetSource()
	n := s.GetTo() - s.GetFrom()
	switch {
	case f.GetUnit() == workpb.Unit_UNIT_RECORDS && !inTopic(s):
		return 8 * n
	// Give each split its share of the file's size, so that the estimates for all splits add up to that size.
	case (f.GetNumbered() || !f.GetUnit().IsBytes()) && f.GetExtent() > 0:
		before := func(at int64) int64 { return int64(float64(f.GetSizeBytes()) * (float64(at) / float64(f.GetExtent()))) }
		return before(s.GetTo()) - before(s.GetFrom())
	}
	return min(n, f.GetSizeBytes())
}

// check returns a failure of class INPUT_MISSING if a file has changed since planning. An object in a bucket needs no
// check, because each request asks for the planned version.
func check(f *workpb.Fragment, o Options) error {
	if IsObject(f) || atOrigin(f, o.Roots) {
		return nil
	}
	file, err := openChecked(context.Background(), f, o)
	if err != nil {
		return err
	}
	return file.Close()
}

// withHead returns a function that opens a split's text with the file's head prepended. The head is everything
// before the file's first record, such as a CSV header.
func (r *Reader) withHead(s *workpb.Split) func(context.Context) (io.ReadCloser, error) {
	return func(ctx context.Context) (io.ReadCloser, error) {
		plain := *r
		plain.raw = true
		return plain.open(ctx, s)
	}
}

func (r *Reader) open(ctx context.Context, s *workpb.Split) (io.ReadCloser, error) {
	switch {
	case r.invalid != nil:
		return nil, r.invalid
	case s.GetSource().GetUnit() == workpb.Unit_UNIT_RECORDS:
		return r.openInline(s), nil
	case r.numbered(s.GetSource()):
		return r.openNumbered(ctx, s)
	}
	return r.openText(ctx, s)
}
