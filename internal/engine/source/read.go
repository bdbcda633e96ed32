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
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file turns the splits of a batch into the input of its first step. A split is a range of positions in one
// fragment, and it becomes a processor.Part: a description of the data, with functions that open it. Nothing is opened
// in advance, because each step chooses how to read. For example, DuckDB scans a Parquet file itself, a program may
// need a local path, and a function receives parsed records.

// Reader reads the splits of one job's source.
type Reader struct {
	input              processor.Input // describes the input to steps; its Parts are left empty
	dialect            *textreader.Dialect
	dialectErr         error // the error from building the dialect, if any
	csvHeaders         []*workpb.Header
	isOneRecordPerFile bool // see WithOneRecordPerFile
	includesHeader     bool // opened text includes the byte order mark, the preamble and the header
	keepsLineEnds      bool // carriage returns are not converted, because the text may be CSV
	source             *pb.Source
	lakeTable          lakeTable
	options            Options

	expectedCSVHeader []string // see Plan.assumed_header

	decodedCache *DecodedCache // nil unless the reader comes from WithDecodedCache
	decodedScope string
}

// NewReader returns a reader for a source. It ignores the plan's fragments and stages.
func NewReader(src *pb.Source, plan *workpb.Plan, o Options) *Reader {
	r := &Reader{csvHeaders: plan.GetHeaders(), source: src, lakeTable: newLakeTable(plan.GetLakeSchema()), options: o}
	r.input = processor.Input{
		Format:             cmp.Or(plan.GetFormat(), pb.Format_FORMAT_LINES),
		Csv:                plan.GetCsv(),
		IsCSVHeaderProven:  plan.GetHeaderProven(),
		Columns:            plan.GetColumns(),
		IsJSONDocuments:    plan.GetDocuments(),
		HasMixedSchemas:    plan.GetMixed(),
		RecordStartPattern: src.GetRecordStart(),
		MaxRecordBytes:     MaxRecordBytes(src),
		DirPlaceholderBase: plan.GetInputFolder(),
	}

	// Check the plan's format rather than the source's, because the planner may have detected the format.
	if plan.GetFormat() == pb.Format_FORMAT_FILES {
		r.input.MaxRecordBytes = cmp.Or(src.GetMaxRecordBytes(), jobspec.DefaultMaxWholeFileBytes)
	}
	// Don't ignore a record that would be valid with wider column types. Such a record restarts the job.
	if src.GetIgnoreErrors() {
		r.input.IgnoresBadRecord = func(bad *processor.BadRecord) bool { return !(&WideningCollector{Plan: plan}).TryWidenFor(bad) }
	}

	r.keepsLineEnds = plan.GetFormat() == pb.Format_FORMAT_CSV
	r.expectedCSVHeader = plan.GetAssumedHeader().GetNames()
	r.dialect, r.dialectErr = format.InputDialect(r.input)
	return r
}

// StepInput returns the input of a step that reads the splits.
func (r *Reader) StepInput(splits []*workpb.Split) processor.Input {
	if len(splits) == 1 && isEmptyTablePlaceholder(splits[0].GetSource()) {
		splits = nil
	}
	in := r.input
	in.IsRecordPerFile = in.Format == pb.Format_FORMAT_FILES
	in.Format = StepInputFormat(in.Format)
	in.Parts = r.Parts(splits)
	in.FilesDir = r.options.Uploads.InputFolder()
	return in
}

// Parts returns one part for each split, without opening any file. If a file has changed since planning, its part
// fails with class INPUT_MISSING, either when it is opened or when its end is reached. Corrupt content fails with
// class FATAL.
func (r *Reader) Parts(splits []*workpb.Split) []processor.Part {
	r = r.withPrefetching(splits)
	parts := make([]processor.Part, len(splits))
	unifier := &schemaUnifier{columns: r.input.Columns, hasMultipleParts: len(splits) > 1}
	for i, s := range splits {
		if s.GetSource().IsPrivate() {
			parts[i] = r.connectorRecordsPart(s)
			continue
		}
		parts[i] = r.newPart(s)
		if formats.Lookup(r.input.Format).IsBinary() {
			parts[i].Records = func(ctx context.Context) processor.Records { return r.readUnifiedRecords(ctx, s, unifier) }
			if len(splits) == 1 && r.CanCacheRows(s) {
				parts[i].Records = func(ctx context.Context) processor.Records { return r.readRecordsThroughCache(ctx, s) }
			}
		}
	}
	return parts
}

// newPart returns the part for a split of a file, of inline records or of a topic. The caller sets Part.Records.
func (r *Reader) newPart(s *workpb.Split) processor.Part {
	if isTopicSplit(s) {
		return r.topicPart(s)
	}

	f := s.GetSource()
	p := processor.Part{
		Name: f.GetPath(), UserPath: f.GetName(), HivePartitionPath: HivePartitionPath(r.source, f),
		Offset: s.GetFrom(), EstimatedBytes: estimateSplitBytes(s), IsWholeFile: s.GetFrom() == 0 && s.GetTo() >= f.GetExtent(), ToRow: -1,
	}

	// Provide access to the file itself, in the way that its location allows. Inline records have no file.
	if f.GetUnit() != workpb.Unit_UNIT_RECORDS {
		p.CheckUnchanged = func() error { return checkLocalFileUnchanged(f, r.options) }
		p.FetchLocalPath = func() (string, error) { return r.options.LocalPath(f.GetPath()) }
		if isMember := f.GetMember() != nil; isOnSSHClient(f, r.options.Roots) && !isMember {
			p.BorrowLocalCopy = func(ctx context.Context) (string, func(), error) {
				path, release, err := r.options.Roots.Origin().CopyToHost(ctx, sshClientObject(f), f.GetName())
				return path, release, recordObjectReadError(ctx, f, err)
			}
		} else if r.options.isRemote(f) || isMember {
			p.Download = func(ctx context.Context, path string) error { return copyFile(ctx, f, r.options, path, 0o600) }
		} else if !r.options.hasUploadedInputs() {
			p.OpenFile = func() (*os.File, error) { return r.options.Roots.OpenForProgram(f.GetPath()) }
		}
	}

	// Provide access to the content, which depends on the format.
	switch {
	case r.input.Format == pb.Format_FORMAT_PARQUET:
		return r.withParquetFields(p, s)
	case r.input.Format == pb.Format_FORMAT_FILES:
		p.ToRow = 1
		p.LazyFileRecords = func(ctx context.Context) processor.Records {
			return lazyFileRecords(ctx, f, func(ctx context.Context) (arrow.Array, error) { return r.readContentColumn(ctx, f) })
		}
	case formats.Lookup(r.input.Format).IsDecodedToArrow(): // leave p.OpenText nil: this format yields only records, not text
	default:
		p.OpenText = func(ctx context.Context) (io.ReadCloser, error) { return r.openSplitText(ctx, s) }
		p.IsCompressed = jobspec.IsCompressed(f.GetCompression())
		if n := int(f.GetHeader()); n > 0 && n <= len(r.csvHeaders) {
			p.CSVHeaderNames = r.csvHeaders[n-1].GetNames()
		}
		if p.IsWholeFile {
			p.OpenTextWithHeader = r.openerWithHeader(s)
			asStored := !p.IsCompressed && !r.MayTranscode(f) && (f.GetSection() == nil || f.GetSection().GetPrefix())
			p.IsPlainLocalFile = p.OpenFile != nil && asStored
			p.PlannedFileBytes = f.GetSizeBytes()
		}
	}
	return p
}

// withParquetFields fills in the fields of p that are specific to Parquet files.
func (r *Reader) withParquetFields(p processor.Part, s *workpb.Split) processor.Part {
	f := s.GetSource()
	p.FromRow = s.GetFrom()
	p.ToRow = min(s.GetTo(), f.GetRecords())
	p.LegacyCalendarColumns = f.GetLegacyCalendarColumns()
	p.SliceRows = func(from, to int64) processor.Part {
		return r.Parts([]*workpb.Split{{Source: f, From: from, To: to}})[0]
	}
	if f.GetMember() != nil {
		p.OpenRemoteObject = func() (processor.RemoteObject, error) { return r.options.memberAsObject(f), nil }
	} else if r.options.isRemote(f) {
		p.OpenRemoteObject = func() (processor.RemoteObject, error) {
			return r.options.toProcessorObject(f, r.lakeTable.GetTableId())
		}
	} else {
		p.FloatColumnNames = lazyFooterReader(r, f, format.ParquetFloatColumns)
	}
	if f.GetLake() != nil {
		p.ResolveLakehouseFile = func(ctx context.Context) (processor.Part, error) { return r.resolveLakePart(ctx, p, f) }
	}
	return p
}

// lazyFooterReader returns a function that opens a Parquet file and calls read to extract a list from its footer. The
// list is empty if the file can't be opened.
func lazyFooterReader[T any](r *Reader, f *workpb.Fragment, read func(parquet.ReaderAtSeeker) []T) func() []T {
	return func() []T {
		file, err := r.options.openFragment(context.Background(), f)
		if err != nil {
			return nil
		}
		defer file.Close()
		return read(newSectionReader(file, f.GetSizeBytes()))
	}
}

// estimateSplitBytes estimates how many bytes a split reads.
func estimateSplitBytes(s *workpb.Split) int64 {
	f := s.GetSource()
	n := s.GetTo() - s.GetFrom()
	switch {
	case f.GetUnit() == workpb.Unit_UNIT_RECORDS && !isTopicSplit(s):
		return 8 * n // assume 8 bytes for an inline record
	// Give each split its share of the file's size, so that the estimates for all splits add up to that size.
	case (f.GetNumbered() || !f.GetUnit().IsBytes()) && f.GetExtent() > 0:
		before := func(at int64) int64 { return int64(float64(f.GetSizeBytes()) * (float64(at) / float64(f.GetExtent()))) }
		return before(s.GetTo()) - before(s.GetFrom())
	}
	return min(n, f.GetSizeBytes())
}

// checkLocalFileUnchanged returns a failure of class INPUT_MISSING if a file has changed since planning. An object in a
// bucket needs no check, because each request asks for the planned version.
func checkLocalFileUnchanged(f *workpb.Fragment, o Options) error {
	if IsRemoteObject(f) || isOnSSHClient(f, o.Roots) {
		return nil
	}
	file, err := openIfUnchanged(context.Background(), f, o)
	if err != nil {
		return err
	}
	return file.Close()
}

// openerWithHeader returns a function that opens a split's text with the file's head prepended. The head is everything
// before the file's first record, such as a CSV header.
func (r *Reader) openerWithHeader(s *workpb.Split) func(context.Context) (io.ReadCloser, error) {
	return func(ctx context.Context) (io.ReadCloser, error) {
		clone := *r
		clone.includesHeader = true
		return clone.openSplitText(ctx, s)
	}
}

// openSplitText opens the records of a split as UTF-8 text.
func (r *Reader) openSplitText(ctx context.Context, s *workpb.Split) (io.ReadCloser, error) {
	switch {
	case r.dialectErr != nil:
		return nil, r.dialectErr
	case s.GetSource().GetUnit() == workpb.Unit_UNIT_RECORDS:
		return r.openInlineRecords(s), nil
	case r.usesRecordNumbers(s.GetSource()):
		return r.openByRecordNumbers(ctx, s)
	}
	return r.openUncompressedText(ctx, s)
}
