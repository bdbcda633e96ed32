package format

import (
	"bytes"
	"cmp"
	"io"
	"path"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// NewEncoder builds an encoder from layers, each of which wraps the next:
//
//  1. conformingEncoder, if the output folder already has files, converts the records to the columns of those files.
//  2. castingEncoder, for Parquet and Arrow, converts each column to a type that the file can store. For a text
//     format, warningEncoder instead warns about values that the format would change.
//  3. The format's own encoder writes the bytes. This file contains those of CSV, JSON and lines.

// Encoder writes records in a format.
type Encoder interface {
	// Write writes the rows of batch. It may retain the batch until Close.
	Write(batch arrow.RecordBatch) error
	// Close writes any buffered rows, and completes the file. It doesn't close the underlying writer.
	Close() error
}

// EncoderOptions says how records are written.
type EncoderOptions struct {
	// WriteHeader makes CSV begin with a line of column names.
	WriteHeader bool
	// Delimiter is the CSV delimiter. Zero means a comma.
	Delimiter byte
	// Escape is the byte that precedes a quote inside a CSV field. Zero means that the quote is doubled.
	Escape byte
	// ExistingFiles describes the files that the output already has. The records are converted to match the columns of
	// those files. If it is nil, the records keep their own columns.
	ExistingFiles *workpb.ExistingFiles
	// OmitIfEmpty makes Encode write nothing, not even a header or a schema, if there are no records.
	OmitIfEmpty bool
	// RefuseUntypedColumns makes the encoder refuse rows whose types may be made up. See untypedColumnGuard.
	RefuseUntypedColumns bool
	// StoredPartitionColumns is the number of partition columns, from the first, that are stored in the files too.
	StoredPartitionColumns int
	// UseArrowFileFormat selects the Arrow IPC file format instead of the stream format.
	UseArrowFileFormat bool
	// Threads is how many Parquet row groups are encoded in the background at a time.
	Threads int
	// Parquet has the compression and the size of row groups; nil for the defaults.
	Parquet *pb.ParquetOptions
	// OnNote is called for each column whose type or values change when they are written. It may be called several
	// times with the same note. It may be nil.
	OnNote func(*pb.Note)

	// categoricalColumns are the text columns that a Parquet file declares as categories.
	categoricalColumns []string
}

// OptionsForStep returns the encoder options of a step. The encoder reports its notes to onNote, which may be nil.
func OptionsForStep(step *workpb.EncodeStep, onNote func(*pb.Note)) EncoderOptions {
	return EncoderOptions{
		WriteHeader:          step.GetHeader(),
		Delimiter:            byte(step.GetDelimiter()),
		Escape:               byte(step.GetEscape()),
		UseArrowFileFormat:   step.GetArrowFile(),
		Parquet:              step.GetParquet(),
		ExistingFiles:        step.GetExisting(),
		OmitIfEmpty:          step.GetOmitIfEmpty(),
		RefuseUntypedColumns: step.GetRefuseUntypedColumns(),
		OnNote:               onNote,
	}
}

// OptionsForFileName returns the options that a file's name implies, such as tabs for a.tsv.gz.
func OptionsForFileName(name string) EncoderOptions {
	_, uncompressedName := jobspec.CutCompressionSuffix(sqlname.FoldCase(name))
	ext := path.Ext(uncompressedName)
	return EncoderOptions{Delimiter: map[string]byte{".tsv": '\t', ".tab": '\t', ".psv": '|'}[ext], UseArrowFileFormat: ext != ".arrows"}
}

func (o EncoderOptions) warnColumnChanged(column, change string) {
	if o.OnNote != nil {
		o.OnNote(note.ChangedOnWrite.New("column", protocol.Truncate(column, maxNameBytesInNote), "change", change))
	}
}

// WarnIfTypeLost reports a note if a column is written as text from which its values can't be restored.
func (o EncoderOptions) WarnIfTypeLost(column string, field arrow.Field) {
	if AnyNestedField(field, func(f arrow.Field) bool {
		return slices.Contains(unrestorableTypes, baseTypeName(textreader.FieldTypeTag(f)))
	}) {
		o.warnColumnChanged(column, warningWrittenAsText)
	}
}

// PlaceholderColumn is the only column of an empty table or file that would otherwise have no columns.
var PlaceholderColumn = &workpb.Column{Name: "json", Type: "JSON"}

const warningPlaceholder = "is only a placeholder in a file without rows, whose columns are unknown: declare them with --columns or --types"

// IsPlaceholderSchema reports whether PlaceholderColumn is the only one of the columns.
func IsPlaceholderSchema(columns []*workpb.Column) bool {
	return len(columns) == 1 && columns[0].GetName() == PlaceholderColumn.GetName() && columns[0].GetType() == PlaceholderColumn.GetType()
}

// NewEncoder returns an encoder for records of one schema. The lines format separates columns with tabs.
//
// Values are written as DuckDB writes them. NULL is an empty field in CSV and in lines. In JSON, NaN and the infinities
// become null, timestamps follow RFC 3339, and other times, bytes and map keys become strings. For Parquet and Arrow,
// storedTypeMapper chooses the column types.
//
// A schema without columns gives an empty CSV file. In Parquet and Arrow it gives a file with one placeholder
// column, because DuckDB can't read a file without columns.
func NewEncoder(f pb.Format, w io.Writer, schema *arrow.Schema, o EncoderOptions) (Encoder, error) {
	if f == pb.Format_FORMAT_JSON && hasJSONRowColumn(schema) {
		return &textRowEncoder{w: w, appendRow: newJSONRowAppender(schema)}, nil
	}
	if len(o.ExistingFiles.GetColumns()) > 0 {
		return &conformingEncoder{fileFormat: f, output: w, options: o}, nil
	}
	if schema.NumFields() == 0 && formats.Lookup(f).SchemaSource == formats.StoredSchema {
		o.warnColumnChanged(PlaceholderColumn.GetName(), warningPlaceholder)
		e, err := NewEncoder(f, w, ToArrowSchema([]*workpb.Column{PlaceholderColumn}), o)
		return emptyFileEncoder{e}, err
	}

	encode := codecsByFormat[f].NewEncoder
	if encode == nil {
		return nil, processor.Fatal("records can't be written as %s", f)
	}
	e, err := encode(w, schema, o)
	if err == nil && o.RefuseUntypedColumns {
		e = untypedColumnGuard{e}
	}
	return e, err
}

// untypedColumnGuard refuses rows that were computed from an input without values, if a column's type is made up. Such
// a column is either all NULL, or a HUGEINT, which is the type that DuckDB gives to coalesce(sum(v), 0) for an untyped v.
type untypedColumnGuard struct{ Encoder }

func (g untypedColumnGuard) Write(batch arrow.RecordBatch) error {
	var untyped []string
	for i, field := range batch.Schema().Fields() {
		isAllNull := batch.Column(i).NullN() == batch.Column(i).Len()
		isHugeInt := arrow.TypeEqual(field.Type, &arrow.Decimal128Type{Precision: 38})
		if batch.NumRows() > 0 && (isAllNull || isHugeInt) {
			untyped = append(untyped, field.Name)
		}
	}
	if len(untyped) > 0 {
		return UntypedColumnsError(untyped)
	}
	return g.Encoder.Write(batch)
}

// UntypedColumnsError refuses to create a folder or table with result columns whose types no value has shown.
func UntypedColumnsError(names []string) error {
	return processor.Fatal("the input has no values, so the output would store a guess for the type of %s, which later values must fit: "+
		"declare the input's columns, as in --types 'id BIGINT, price DOUBLE'", note.JoinTruncated(names))
}

func openCSVEncoder(w io.Writer, schema *arrow.Schema, o EncoderOptions) (Encoder, error) {
	return warningEncoder{newCSVRowEncoder(w, schema, o), o, hasEmptyText, warningEmptyTextAsNull}, nil
}

func openJSONEncoder(w io.Writer, schema *arrow.Schema, o EncoderOptions) (Encoder, error) {
	for _, field := range schema.Fields() {
		o.WarnIfTypeLost(field.Name, field)
		if AnyNestedField(field, func(f arrow.Field) bool { return FieldSQLType(f) == "BLOB" }) {
			o.warnColumnChanged(field.Name, warningBlobNotBase64)
		}
	}
	rows := &textRowEncoder{w: w, style: styleJSON, appendRow: newJSONRowAppender(schema)}
	return warningEncoder{rows, o, hasNonFinite, warningNaNBecomesNull}, nil
}

func openLinesEncoder(w io.Writer, schema *arrow.Schema, o EncoderOptions) (Encoder, error) {
	// A single column is written as it is, so its tabs and line breaks need no note.
	if schema.NumFields() == 1 {
		return &textRowEncoder{w: w, appendRow: appendTabSeparatedRow}, nil
	}
	return warningEncoder{&textRowEncoder{w: w, appendRow: appendTabSeparatedRow}, o, hasTabsOrNewlines, warningTabsOrNewlines}, nil
}

func openParquetEncoder(w io.Writer, schema *arrow.Schema, o EncoderOptions) (Encoder, error) {
	stored := toStoredSchema(schema, pb.Format_FORMAT_PARQUET, o)
	e, err := newParquetEncoder(w, schema, stored, o)
	return castingEncoder{e, stored}, err
}

func openArrowEncoder(w io.Writer, schema *arrow.Schema, o EncoderOptions) (Encoder, error) {
	schema = toStoredSchema(schema, pb.Format_FORMAT_ARROW, o)
	if !o.UseArrowFileFormat {
		return castingEncoder{ipc.NewWriter(w, ipc.WithSchema(schema)), schema}, nil
	}
	e, err := ipc.NewFileWriter(w, ipc.WithSchema(schema))
	return castingEncoder{e, schema}, err
}

// emptyFileEncoder is the encoder for an empty table whose columns are unknown.
type emptyFileEncoder struct{ Encoder }

// Write has nothing to write: there are no records without columns.
func (emptyFileEncoder) Write(arrow.RecordBatch) error { return nil }

// textFlushBytes is how much text is gathered before it is written.
const textFlushBytes = 256 << 10

// columnFormatter writes one column of a batch.
type columnFormatter struct {
	values      arrow.Array
	appendValue valueAppender
	hasNulls    bool
	// mayNeedQuotes means that the column's values may need quoting in CSV.
	mayNeedQuotes bool
}

func newColumnFormatters(batch arrow.RecordBatch, s textStyle) []columnFormatter {
	columns := make([]columnFormatter, batch.NumCols())
	for k, col := range batch.Columns() {
		columns[k] = columnFormatter{
			values:        col,
			appendValue:   fieldAppender(col, batch.Schema().Field(k), s),
			hasNulls:      col.NullN() > 0 || col.DataType().ID() == arrow.NULL,
			mayNeedQuotes: mayNeedQuotes(col.DataType()),
		}
	}
	return columns
}

// NewCellFormatter returns a function that appends one of the batch's values, formatted as in CSV but without quotes.
func NewCellFormatter(batch arrow.RecordBatch) func(to []byte, row, column int) (text []byte, null bool) {
	columns := newColumnFormatters(batch, styleText)
	return func(to []byte, row, column int) ([]byte, bool) {
		if columns[column].isNull(row) {
			return to, true
		}
		return columns[column].appendValue(to, row), false
	}
}

func (c *columnFormatter) isNull(i int) bool { return c.hasNulls && isNull(c.values, i) }

// isNull is like col.IsNull, but also works for Arrow's type Null.
func isNull(col arrow.Array, i int) bool { return col.IsNull(i) || col.DataType().ID() == arrow.NULL }

// mayNeedQuotes reports whether the text of a type's values can contain a common CSV delimiter.
func mayNeedQuotes(t arrow.DataType) bool {
	return !arrow.IsPrimitive(t.ID()) && t.ID() != arrow.DECIMAL128 && t.ID() != arrow.DECIMAL256
}

// textRowEncoder writes rows as text, gathered in one buffer.
type textRowEncoder struct {
	w         io.Writer
	buf       []byte
	style     textStyle
	appendRow func(b []byte, columns []columnFormatter, i int) []byte
}

// Write writes the rows of batch.
func (e *textRowEncoder) Write(batch arrow.RecordBatch) error {
	columns := newColumnFormatters(batch, e.style)
	for i := range int(batch.NumRows()) {
		e.buf = e.appendRow(e.buf, columns, i)
		if len(e.buf) >= textFlushBytes {
			if err := e.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

func (e *textRowEncoder) flush() error {
	if len(e.buf) == 0 {
		return nil
	}
	_, err := e.w.Write(e.buf)
	e.buf = e.buf[:0]
	return err
}

// Close writes the buffered rows.
func (e *textRowEncoder) Close() error { return e.flush() }

// appendTabSeparatedRow writes a row as a line.
func appendTabSeparatedRow(b []byte, columns []columnFormatter, i int) []byte {
	for k := range columns {
		if k > 0 {
			b = append(b, '\t')
		}
		if !columns[k].isNull(i) {
			b = columns[k].appendValue(b, i)
		}
	}
	return append(b, '\n')
}

func newCSVRowEncoder(w io.Writer, schema *arrow.Schema, o EncoderOptions) *textRowEncoder {
	d := csvFormatter{cmp.Or(o.Delimiter, ','), cmp.Or(o.Escape, '"')}
	e := &textRowEncoder{w: w, appendRow: d.appendRow}
	if o.WriteHeader && schema.NumFields() > 0 {
		var names []string
		for _, f := range schema.Fields() {
			names = append(names, f.Name)
		}
		e.buf = (&textreader.Dialect{
			Format:    textreader.CSV,
			Delimiter: string([]byte{d.delimiter}),
			Quote:     '"',
			Escape:    o.Escape,
		}).AppendRecord(e.buf, names)
	}
	return e
}

// csvFormatter writes CSV by the rules of RFC 4180, with any delimiter.
type csvFormatter struct{ delimiter, escape byte }

// appendRow writes a row as a record of CSV.
func (f csvFormatter) appendRow(b []byte, columns []columnFormatter, i int) []byte {
	// An unusual delimiter, such as '-' or ':', can occur even in numbers and times.
	isUnusualDelimiter := f.delimiter != ',' && f.delimiter != ';' && f.delimiter != '\t' && f.delimiter != '|'

	for k := range columns {
		c := &columns[k]
		if k > 0 {
			b = append(b, f.delimiter)
		}
		if c.isNull(i) {
			continue
		}
		start := len(b)
		b = c.appendValue(b, i)
		if c.mayNeedQuotes || isUnusualDelimiter {
			b = f.quoteLastFieldIfNeeded(b, start)
		}
	}
	return append(b, '\n')
}

// forcesCSVQuoting marks the bytes, other than the delimiter, that force a field to be quoted.
var forcesCSVQuoting = [256]bool{'"': true, '\n': true, '\r': true}

// quoteLastFieldIfNeeded quotes the field b[start:] if it needs quotes. An empty string needs them, because an empty
// unquoted field means NULL.
func (f csvFormatter) quoteLastFieldIfNeeded(b []byte, start int) []byte {
	if len(b) > start && !slices.ContainsFunc(b[start:], func(c byte) bool { return forcesCSVQuoting[c] || c == f.delimiter }) {
		return b
	}

	if f.escape != '"' {
		b = append(b[:start], bytes.ReplaceAll(b[start:], []byte{f.escape}, []byte{f.escape, f.escape})...)
	}
	if bytes.IndexByte(b[start:], '"') >= 0 {
		b = append(b[:start], bytes.ReplaceAll(b[start:], []byte(`"`), []byte{f.escape, '"'})...)
	}
	return append(slices.Insert(b, start, '"'), '"')
}

// newJSONObjectAppender returns the function that writes a row's columns as an object on one line.
func newJSONObjectAppender(schema *arrow.Schema) func(b []byte, columns []columnFormatter, i int) []byte {
	keys := make([]string, schema.NumFields())
	for k, name := range UniqueColumnNames(schema) {
		keys[k] = string(AppendJSONString(nil, name)) + ":"
		if k > 0 {
			keys[k] = "," + keys[k]
		}
	}

	return func(b []byte, columns []columnFormatter, i int) []byte {
		b = append(b, '{')
		for k := range columns {
			b = append(b, keys[k]...)
			if columns[k].isNull(i) {
				b = append(b, "null"...)
			} else {
				b = columns[k].appendValue(b, i)
			}
		}
		return append(b, '}', '\n')
	}
}

// Flush writes the rows that a text encoder or a table encoder has buffered. It ignores other encoders.
func Flush(e Encoder) error {
	switch e := e.(type) {
	case warningEncoder:
		return Flush(e.Encoder)
	case *textRowEncoder:
		return e.flush()
	case *tableEncoder:
		return e.flush()
	}
	return nil
}
