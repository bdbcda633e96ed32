// Package infer finds the format, the dialect and the columns of an input. It guesses from the input's names and
// content, from the job's options, and from what earlier runs have found, but never from the words of a query. It
// decides neither which files a job reads nor how they are cut.
//
// It works in two steps. New finds the format and the dialect, which every job needs. Input.InferSchema finds the
// types, which only some steps need: a program can read files that are not tables.
package infer

import (
	"bytes"
	"cmp"
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/engine/connector"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/planner/sqlsplit"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/sql"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Request holds everything that inference depends on, apart from the listing of the input's files.
type Request struct {
	// Source holds the user's options.
	Source *pb.Source
	// FileOptions specifies how files are accessed, and holds hints for guessing their format. Its OnNote must not be
	// nil.
	FileOptions source.Options
	// OpenSQLPlanner opens DuckDB, which only files with a schema and declared types need. The caller closes it.
	OpenSQLPlanner func(context.Context) (*sql.Planner, error)
	// PrewarmDuckDB starts a DuckDB instance for the job's batches. It may be nil.
	PrewarmDuckDB func()
	// TableName is the table's name in the job. It is empty for the job's source.
	TableName string
	// TimeZone is the job's time zone.
	TimeZone string
	// SampleBytes is the size of the sample. Zero means source.TypeInferenceBytes.
	SampleBytes int64
	// Prefixes lets text files grow during the job, unless it is nil. PassesPathsToProgram means that a program opens
	// the files itself.
	Prefixes             *source.Prefixes
	PassesPathsToProgram bool

	// TypesApplyToAllTables means that Source.Types applies to several tables, so it may name columns that this one
	// lacks.
	TypesApplyToAllTables bool
	// HasMessageSchemas means that the listing's columns come from the schemas of messages, even if it has none.
	HasMessageSchemas bool
	// AllowsBadRecords means that the job may dead-letter bad records.
	AllowsBadRecords bool
	// RunsProgramPerRecord means that a program runs for each record, and uses no column's name. NeedsColumnNames means
	// that the job needs the names nevertheless.
	RunsProgramPerRecord, NeedsColumnNames bool

	// IsStream means that the listing has only the first records of a stream. MayHaveSeveralHeaders means that the stream
	// reads files or appended input, where each file or producer may have its own CSV header.
	IsStream, MayHaveSeveralHeaders bool
	// PreviousPlan is an earlier plan of the same job, or of the stream that it continues. Its columns keep their
	// types. It may be nil.
	PreviousPlan *workpb.Plan
	// KeepsPreviousColumns means that a stream gets all columns of PreviousPlan.
	KeepsPreviousColumns bool
	// HasQueryChanged means that a stream or an incremental job differs from the earlier runs of its bookmark.
	HasQueryChanged bool
	// LastRunSchema is nil unless the job is incremental. It is the TableSchema.NextRunSchema of the last run. It is
	// needed because a few new files often reveal less than all files would. For example, a field may be absent, or all
	// prices may be whole numbers.
	LastRunSchema *workpb.Plan
	// IsIncrementalReplan means that an incremental job has been planned before.
	IsIncrementalReplan bool
	// TypeWidenings are the wider types to use, if the job was restarted for them.
	TypeWidenings []*pb.Widening
	// FindPassThroughColumns returns the columns that the job's queries only copy to their result, so that a restart
	// may read them as text. It is nil unless queries or a stream's Python function get the input's values.
	FindPassThroughColumns func(_ context.Context, _ *TableSchema, hasEmpty bool) ([]string, error)
	// GuessesDoubtfulColumns gives CSV columns their textreader.Column.GuessedReading, for an output that has such values.
	GuessesDoubtfulColumns bool
	// FindDoubtfulUse says what the job does with a doubtful column whose type it doesn't declare. If it is nil, the job
	// only copies such columns.
	FindDoubtfulUse func(column string, _ sqlsplit.Doubt) sqlsplit.Use
}

// Input holds what has been inferred about one input. New fills in the format and the dialect, and the first call of
// InferSchema adds the columns. It is not safe for concurrent use.
type Input struct {
	Request
	listing    connector.Listing // without its fragments
	plan       *workpb.Plan      // the fragments, the format, the dialect and the stored columns
	sqlPlanner *sql.Planner      // nil until it is needed

	sniffResult     *source.SniffResult
	detectedColumns map[*workpb.Column]*textreader.Column // what detection has found for columns of CSV or JSON
	isFullySampled  bool                                  // the sample covers the whole input
	hasNoFiles      bool                                  // see HasNoFiles
	// placeholderColumn is the column that was made up for CSV or JSON files without any text. It is nil for other input.
	placeholderColumn *workpb.Column
	// csvHeaderErr says why only programs can read the input's CSV. It is nil if any step can read it.
	csvHeaderErr error

	columns                  []*workpb.Column // the columns of the files and of their folders; nil before inferColumns
	columnsErr               error            // the error of inferColumns, if it has set columns
	partitionColumns         []*workpb.Column // the columns that come from folder names
	declaredPartitionColumns []*workpb.Column // the partition columns whose types source.types declares
	nextRunSchema            *workpb.Plan     // see TableSchema.NextRunSchema
}

// maxSchemaColumnBytes limits the total size of the column names and types that come from the schemas of messages.
const maxSchemaColumnBytes = 1 << 20

// New finds the format and the dialect of a listing, which it leaves unchanged.
func New(ctx context.Context, r Request, l *connector.Listing) (*Input, error) {
	in := &Input{Request: r, listing: *l}
	in.listing.Fragments = nil
	in.FileOptions.PreviousRunFormat = cmp.Or(l.PreviousFormat, r.FileOptions.PreviousRunFormat)
	in.plan = proto.CloneOf(&workpb.Plan{Fragments: l.Fragments, Format: l.Format, Columns: l.Columns})
	in.plan.LakeSchema = l.LakeSchema
	in.plan.Encoding = r.Source.GetEncoding()

	if l.Format == pb.Format_FORMAT_UNSPECIFIED {
		isChosenByConnector := func(f *workpb.Fragment) bool { return f.GetSection() != nil && !f.GetSection().GetPrefix() }
		if r.Prefixes != nil && !slices.ContainsFunc(in.plan.GetFragments(), isChosenByConnector) {
			return in, in.detectFormatOfGrowingFiles(ctx)
		}
		return in, in.detectFormat(ctx)
	}

	// The connector has specified the format, so no file needs to be sniffed.
	if len(l.Fragments) == 0 {
		in.plan.Fragments = source.EmptyTableFragments()
	}
	in.sniffResult = &source.SniffResult{Format: l.Format, Columns: in.plan.Columns, CSVFirstLines: make([]string, len(l.Fragments))}
	switch {
	case l.MessageSample != nil:
		return in, in.inferMessageSchema(ctx)
	case l.LakeSchema == nil: // no option changes these columns
		in.plan.Csv = l.CSVDialect
		in.columns = in.plan.Columns
		return in, in.resolveValueListDoubts(ctx)
	}
	return in, nil
}

// KeyRanges returns a column's range in each of the given files that has values. It returns nil unless all these
// ranges are known; see source.SniffResult.ColumnMinMax.
func (in *Input) KeyRanges(files []*workpb.Fragment, column string) (ranges []sqlsplit.KeyRange) {
	for _, f := range files {
		low, high, isKnown := in.sniffResult.ColumnMinMax(f.GetPath(), column)
		switch {
		case f.GetExtent() == 0: // the file has no rows
		case !isKnown:
			return nil
		case low <= high:
			ranges = append(ranges, sqlsplit.KeyRange{Min: low, Max: high})
		}
	}
	return ranges
}

// SourceForSniffing returns the source options to use when detecting the format of a listing's files.
func SourceForSniffing(src *pb.Source, l *connector.Listing) *pb.Source {
	if l.IsRecordPerFile {
		return &pb.Source{Format: pb.Format_FORMAT_FILES}
	}
	return src
}

// detectFormat finds the format of the plan's fragments, and the dialect and columns of CSV.
func (in *Input) detectFormat(ctx context.Context) error {
	if err := in.sniffFiles(ctx); err != nil {
		return err
	}
	return in.inferSchemaIfCSV(ctx)
}

// sniffFiles finds the format of the plan's fragments.
func (in *Input) sniffFiles(ctx context.Context) (err error) {
	src := SourceForSniffing(in.Source, &in.listing)
	if len(in.plan.GetFragments()) == 0 {
		in.plan.Fragments = source.EmptyTableFragments()
		in.hasNoFiles = true
		in.sniffResult = sniffResultWithoutFiles(src)
	} else {
		in.sniffResult, err = source.Sniff(ctx, src, in.plan.GetFragments(), in.FileOptions)
	}
	if err != nil {
		return err
	}

	in.plan.Format = in.sniffResult.Format
	in.plan.Columns = in.sniffResult.Columns
	in.plan.Documents = in.sniffResult.HasJSONDocuments
	in.plan.Mixed = in.sniffResult.HasMixedSchemas
	return nil
}

// inferSchemaIfCSV finds the dialect and the columns of sniffed files, if they are CSV.
func (in *Input) inferSchemaIfCSV(ctx context.Context) error {
	if in.plan.GetFormat() == pb.Format_FORMAT_CSV && in.sniffResult.UnparsableErr == nil {
		return in.inferCSVSchema(ctx)
	}
	return nil
}

// sniffResultWithoutFiles returns the format of an input without files. Unless the job's options call for another
// format that needs no stored schema, that is JSON, whose columns the job may declare.
func sniffResultWithoutFiles(src *pb.Source) *source.SniffResult {
	switch f := src.GetFormat(); {
	case f == pb.Format_FORMAT_FILES:
		return &source.SniffResult{Format: f, Columns: source.FilesFormatColumns(true)}
	case f == pb.Format_FORMAT_LINES, src.GetRecordStart() != "":
		return &source.SniffResult{Format: pb.Format_FORMAT_LINES, Columns: format.LineColumns()}
	case f == pb.Format_FORMAT_CSV, src.GetCsv() != nil:
		return &source.SniffResult{Format: pb.Format_FORMAT_CSV}
	}
	return &source.SniffResult{Format: pb.Format_FORMAT_JSON}
}

// inferMessageSchema is like detectFormat, but for messages, whose format is known.
func (in *Input) inferMessageSchema(ctx context.Context) error {
	// Leave in.isFullySampled false, because a JSON message may have fields that its schema doesn't list.
	if in.HasMessageSchemas {
		if size := proto.Size(&workpb.Plan{Columns: in.plan.Columns}); size > maxSchemaColumnBytes {
			return processor.Fatal("the names and types of the schemas' fields have %d bytes, and %d are allowed: read fewer topics in one job", size, maxSchemaColumnBytes)
		}
		return nil
	}

	in.isFullySampled = !in.listing.MessageSample.IsPartial
	switch in.plan.Format {
	case pb.Format_FORMAT_LINES:
		in.plan.Columns = format.LineColumns()
	// Each message is one record, so by default there is no header, preamble or comment.
	case pb.Format_FORMAT_CSV:
		csv := &pb.Csv{Header: new(false), Skip: new(uint32(0)), Comment: new("")}
		proto.Merge(csv, in.Source.GetCsv())
		in.Source = proto.CloneOf(in.Source)
		in.Source.Csv = csv
		return in.inferCSVSchema(ctx)
	}
	return nil
}

// LacksMessageSample reports whether the input consists of messages, but there is neither a sample message nor a schema
// to infer their columns from.
func (in *Input) LacksMessageSample() bool {
	if in.HasMessageSchemas {
		return len(in.listing.Columns) == 0
	}
	return in.isSampleInListing() && len(bytes.TrimSpace(in.listing.MessageSample.Text)) == 0
}

// isSampleInListing reports whether the sample is in the listing. A stream's first messages are in a file instead.
func (in *Input) isSampleInListing() bool {
	return in.listing.MessageSample != nil && in.listing.Format != pb.Format_FORMAT_UNSPECIFIED
}

// FillPlan sets the fields of a plan that describe its input. The plan gets its own columns and its own list of
// fragments, but must copy a fragment before it changes one.
func (in *Input) FillPlan(plan *workpb.Plan) {
	plan.Fragments = slices.Clone(in.plan.Fragments)
	plan.Format = in.plan.Format
	plan.Columns = proto.CloneOf(&workpb.Plan{Columns: in.plan.Columns}).Columns
	plan.Csv = in.plan.Csv
	plan.HeaderProven = in.plan.HeaderProven
	plan.Headers = in.plan.Headers
	plan.AssumedHeader = in.plan.AssumedHeader
	plan.Documents = in.plan.Documents
	plan.Mixed = in.plan.Mixed
	plan.LakeSchema = in.plan.LakeSchema
}

// TableSchema holds an input's typed columns. A column that occurs in several of the lists is the same pointer in each.
type TableSchema struct {
	// Columns are the columns that `*` stands for. FileColumns are those in the files, and PartitionColumns those that
	// come from the names of folders.
	Columns, FileColumns, PartitionColumns []*workpb.Column
	// HasMixedSchemas and PassThroughColumns correspond to Mixed and PassedOn in workpb.Plan.
	HasMixedSchemas    bool
	PassThroughColumns []string
	// NextRunSchema has the columns for an incremental job's next run. It is nil for other jobs, and in a repeated
	// plan.
	NextRunSchema *workpb.Plan
}

// HasInferredColumns reports whether the columns are already known, so that InferSchema has no work to do.
func (in *Input) HasInferredColumns() bool { return in.columns != nil }

// InferSchema finds the input's columns and their types, once. The caller owns the result.
func (in *Input) InferSchema(ctx context.Context) (*TableSchema, error) {
	if err := in.inferColumns(ctx); err != nil {
		return nil, err
	}
	return in.cloneSchema(), nil
}

// cloneSchema returns a copy of the schema. Each column is copied only once, so that the lists still share columns.
func (in *Input) cloneSchema() *TableSchema {
	copies := map[*workpb.Column]*workpb.Column{}
	copyAll := func(columns []*workpb.Column) (own []*workpb.Column) {
		for _, c := range columns {
			if copies[c] == nil {
				copies[c] = proto.CloneOf(c)
			}
			own = append(own, copies[c])
		}
		return own
	}

	return &TableSchema{
		Columns:            copyAll(in.columns),
		FileColumns:        copyAll(in.plan.Columns),
		PartitionColumns:   copyAll(in.partitionColumns),
		HasMixedSchemas:    in.plan.Mixed,
		PassThroughColumns: slices.Clone(in.plan.PassedOn),
		NextRunSchema:      in.nextRunSchema,
	}
}

// CheckParsable returns the reason why only a program can read the input, or nil if any step can.
func (in *Input) CheckParsable() error { return in.sniffResult.UnparsableErr }

// UnreadableArchive describes the first file that can't be unpacked. It returns nil if there is none.
func (in *Input) UnreadableArchive() *source.UnsupportedArchive {
	return in.sniffResult.UnsupportedArchive
}

// IsFullySampled reports whether the sample that gave the columns is the whole input.
func (in *Input) IsFullySampled() bool { return in.isFullySampled }

// HasNoFiles reports whether the listing is empty, as it is for a folder that holds an empty result.
func (in *Input) HasNoFiles() bool { return in.hasNoFiles }

// HasOnlyPlaceholderColumn reports whether the input has no records, and neither a header, a stored schema nor a
// declaration gives its columns.
func (in *Input) HasOnlyPlaceholderColumn() bool {
	if formats.Lookup(in.plan.GetFormat()).SchemaSource == formats.StoredSchema {
		mayHaveRecords := func(f *workpb.Fragment) bool { return f.GetRecords() != 0 }
		return format.IsPlaceholderSchema(in.plan.GetColumns()) && !slices.ContainsFunc(in.plan.GetFragments(), mayHaveRecords)
	}
	return len(in.plan.GetColumns()) == 1 && in.plan.GetColumns()[0] == in.placeholderColumn
}

// HasNoValues reports whether the input is text in which no column has a value, such as a CSV file with only a header.
func (in *Input) HasNoValues() bool {
	for _, c := range in.detectedColumns {
		if !c.IsEmptyInSample && in.placeholderColumn == nil {
			return false
		}
	}
	return in.isFullySampled
}

// HasEmptyColumnOfType reports whether a column was guessed to have the given type because the sample has no value of
// it.
func (in *Input) HasEmptyColumnOfType(typ string) bool {
	for _, c := range in.detectedColumns {
		if c.IsEmptyInSample && c.Type == typ {
			return true
		}
	}
	return false
}

// IsTypeGuessed reports whether the input has a column with the name and the type of c, and that type was guessed.
func (in *Input) IsTypeGuessed(c *workpb.Column) bool {
	own := format.FindColumn(in.columns, c.GetName())
	return own.GetGuessed() && own.GetType() == c.GetType()
}

// IsEmptyInSample reports whether the input has a column like c, whose type was guessed from a sample without a value.
func (in *Input) IsEmptyInSample(c *workpb.Column) bool {
	detected := in.detectedColumns[format.FindColumn(in.columns, c.GetName())]
	isEmpty := detected != nil && detected.IsEmptyInSample
	return isEmpty && in.IsTypeGuessed(c) && c.GetType() == "VARCHAR"
}

// VirtualColumns returns the source's hidden columns, such as filename. A query may name them, but `*` leaves them out.
// The column offset exists only for text.
func (in *Input) VirtualColumns() []*workpb.Column {
	if formats.Lookup(in.plan.GetFormat()).IsBinary() {
		return format.LineColumns()[1:2] // only filename
	}
	if in.listing.MessageSample != nil {
		return slices.DeleteFunc(slices.Concat(format.LineColumns()[1:], format.KafkaMetadataColumns()), func(c *workpb.Column) bool {
			// CSV has no tombstone column, because a tombstone becomes an empty record, which CSV can't express.
			return c.GetName() == format.TombstoneColumn && in.plan.GetFormat() == pb.Format_FORMAT_CSV
		})
	}
	return format.LineColumns()[1:]
}

// StreamsCSVByHeader reports whether a stream matches the columns of each CSV file or producer by its own header, so
// that they may have different columns.
func (in *Input) StreamsCSVByHeader() bool {
	return in.MayHaveSeveralHeaders && in.plan.GetFormat() == pb.Format_FORMAT_CSV && in.plan.GetCsv().GetHeader()
}

// hasUnopenedObjects reports whether format detection has skipped some remote objects, and assumed that they are like
// the others.
func (in *Input) hasUnopenedObjects() bool {
	return slices.ContainsFunc(in.plan.GetFragments(), (*workpb.Fragment).GetAssumed)
}

func (in *Input) newSourceReader() *source.Reader {
	return source.NewReader(in.Source, in.plan, in.FileOptions)
}

// ensureSQLPlanner opens in.sqlPlanner, unless it is already open.
func (in *Input) ensureSQLPlanner(ctx context.Context) (err error) {
	if in.sqlPlanner == nil {
		in.sqlPlanner, err = in.OpenSQLPlanner(ctx)
	}
	return err
}

// ParseDeclaredColumns parses column definitions as in CREATE TABLE. The settingName appears in error messages, and
// open is as in Request.OpenSQLPlanner.
func ParseDeclaredColumns(
	ctx context.Context, settingName, text string, open func(context.Context) (*sql.Planner, error),
) ([]*workpb.Column, error) {
	if text == "" {
		return nil, nil
	}
	// Handle this common case without DuckDB, whose startup would dominate a small job.
	if text == "line VARCHAR" {
		return []*workpb.Column{{Name: "line", Type: "VARCHAR"}}, nil
	}

	planner, err := open(ctx)
	if err != nil {
		return nil, err
	}
	columns, err := sqlsplit.ParseColumns(ctx, planner, text)
	if err != nil {
		return nil, processor.Fatal("%s should be like \"id BIGINT, seen TIMESTAMP\", with SQL keywords in double quotes: %v", settingName, err)
	}
	return columns, nil
}

// DetectFormatByContent detects the format of a table's file from its content. It is for files whose name implies no
// format, such as a pipe.
func DetectFormatByContent(ctx context.Context, src *pb.Source, f *workpb.Fragment, o source.Options) (pb.Format, error) {
	plain := &pb.Source{
		Files:          src.GetFiles(),
		Compression:    src.GetCompression(),
		Encoding:       src.GetEncoding(),
		MaxRecordBytes: src.MaxRecordBytes,
	}
	o.OnNote = nil
	files := []*workpb.Fragment{proto.CloneOf(f)}
	o.TolerateAppends(files)
	sniffed, err := source.Sniff(ctx, plain, files, o)
	if err != nil {
		return 0, err
	}
	return sniffed.Format, nil
}
