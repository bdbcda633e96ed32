package textreader

import (
	"bytes"
	"fmt"
	"slices"
	"sort"
	"time"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
)

// ColumnSource is the origin of a column's values.
type ColumnSource uint8

const (
	// SourceField takes the value from the CSV or JSON field whose name is Column.SourceKey.
	SourceField ColumnSource = iota
	// SourceRecord is a whole line or a whole JSON value.
	SourceRecord
	// SourceOffset is the record's byte offset in its file, as a BIGINT.
	SourceOffset
	// SourceConstant takes the value from File.ConstantsByColumn, where it is stored under the column's name.
	SourceConstant
	// SourceEnvelope takes the value from the field of Message.Envelope whose name is Column.SourceKey. The value is
	// NULL if the record doesn't come from a message.
	SourceEnvelope
)

// Column describes a column of the record batches.
type Column struct {
	Name string
	// Type is DuckDB's name for the type. Types without a parser here, such as UUID, are read as
	// text: see Decoder.ProducesRequestedTypes.
	Type   string
	Source ColumnSource
	// SourceKey is the field's name in the text.
	SourceKey string
	// TimeFormat is the strptime format of dates and times; empty for ISO 8601.
	TimeFormat string
	// IsTypeInferred means that the type was inferred from a sample. A value is then refused if the type would lose
	// information. Examples are a number with leading zeros, and an integer that is too long for a DOUBLE.
	IsTypeInferred bool
	// IsTypeFromSchema means that the type comes from a schema, and that a later version of the schema may widen it. A
	// number is then refused if the type would round it.
	IsTypeFromSchema bool
	// RefusesNanoseconds means that a time is refused if its type would drop digits beyond microseconds.
	RefusesNanoseconds bool
	// HasNanoseconds is set by the detection of CSV if a sampled time has such digits. In JSON, such a time is a string.
	HasNanoseconds bool
	// IsEmptyInSample means that the column is VARCHAR only because the sample had no values for it. A number in such a
	// column is refused, because queries would compare it as text. So is a date in CSV, unless it is in ISO 8601.
	IsEmptyInSample bool
	// TypeWithNullLeaves is set if the sample had no values for some nested fields, which are therefore VARCHAR in
	// Type. It is the same type with NullOnlyType for those fields. A stream's decoder refuses any value for them.
	TypeWithNullLeaves string
	// RejectUnknownFields makes a record bad if a JSON object in this column has a field that is not in the column's
	// STRUCT type.
	RejectUnknownFields bool
	// SampledVersionNumbers is set if the column's values may be version numbers. It lists the decimals in the sample,
	// separated by spaces. A later value is refused if it looks like a version beside one of these numbers, as 3.10
	// does beside 3.1 or 3.9.
	SampledVersionNumbers string
	// Notation says which separators the numbers of a CSV column have.
	Notation Notation
	// IsCenturyGuessed means that TimeFormat was detected, and has a two-digit year. A date in the future is then
	// refused, because it may belong to the last century.
	IsCenturyGuessed bool

	// Readings and Doubt are set by detection. Readings lists the ways to convert the sampled values, the most likely
	// one first. If the doubt exists, Type keeps the text.
	Readings []Reading
	Doubt    Doubt
	// HasOnlyMarkers is set by detection if all sampled values are markers such as N/A, so that numbers may still follow.
	HasOnlyMarkers bool
}

// DecoderOptions configure a Decoder.
type DecoderOptions struct {
	Dialect
	// Columns are the wanted columns. Other fields are not converted, and their values are not checked.
	Columns []Column
	// FieldNames are the names of all CSV fields in their order, or of all known JSON fields.
	FieldNames []string
	// RejectUnknownFields makes a JSON object bad if it has a field that is not in FieldNames.
	RejectUnknownFields bool
	// IsStream means that the columns may grow; see GrowJSONType. A record that they can't hold exactly is then always
	// bad, so that the stream notices it. However, an unknown field whose value is null is the same as a missing field.
	IsStream bool
	// AllowNonObjects means that a JSON record may be any JSON value, not only an object. Without it, that holds only
	// if a column has the source SourceRecord.
	AllowNonObjects bool
	// TimeZone is the time zone of timestamps without an offset, or nil for UTC. It is used only if a value has no
	// offset but its declared type has a zone, or the other way round.
	TimeZone *time.Location
	// FallbackParser is optional. It is called for each JSON value that doesn't fit its type, and may return a
	// replacement text. It also parses BLOB and INTERVAL values, for which it returns the bytes that Arrow stores.
	// If FallbackParser is set, NaN becomes NULL in all types except floats.
	FallbackParser func(typ string, text []byte, quoted bool) ([]byte, bool)
}

// File describes the file that a block comes from.
type File struct {
	Name string
	// FieldNames replaces DecoderOptions.FieldNames for a CSV file that has a different header. A wanted column is NULL
	// if this list lacks its field.
	FieldNames []string
	// ConstantsByColumn has the values for columns whose Source is SourceConstant, by column name. A column without an
	// entry is NULL.
	ConstantsByColumn map[string]string
}

// BadRecord is a record that can't be read.
type BadRecord struct {
	File string
	// Offset is the record's byte offset in its file, or -1 if that is unknown.
	Offset int64
	// Record is the record's text, without its line end.
	Record []byte
	// Err is the reason. It is TypeMismatches if values don't fit their columns' types.
	Err error
}

// TypeMismatch is a value that doesn't fit its column's type.
type TypeMismatch struct {
	Column *Column
	// ExpectedType is the type that the value should have. For a value inside a nested column, it is the type of that
	// element or field, not of the whole column.
	ExpectedType string
	Value        string
	// WiderType is a type that holds both the column's values and this value without loss. It is VARCHAR only if the
	// column's type could parse the value but would change it, as with 007. If the value needs text for any other
	// reason, WiderType is empty.
	WiderType string
	// IsFirstValue means that a stream has so far had only NULLs for this column or field, so it has no type yet.
	IsFirstValue bool
}

// TypeMismatches lists the values of one record that don't fit their types. It is never empty.
type TypeMismatches []TypeMismatch

// Error describes the first value.
func (m TypeMismatches) Error() string {
	if !utf8.ValidString(m[0].Value) {
		return fmt.Sprintf("the column %q has invalid UTF-8", m[0].Column.Name)
	}
	if m[0].IsFirstValue {
		return fmt.Sprintf("the column %q has %.60q where earlier records have no value", m[0].Column.Name, m[0].Value)
	}
	return fmt.Sprintf("the column %q has %.60q, which doesn't fit the type %.60s", m[0].Column.Name, m[0].Value, m[0].ExpectedType)
}

// newTypeMismatch describes a value that appendValue has refused.
func (b *columnBuilder) newTypeMismatch(value []byte) TypeMismatch {
	return TypeMismatch{
		Column: b.column, ExpectedType: b.sqlType, Value: string(value), WiderType: b.widerTypeFor(value), IsFirstValue: b.awaitsType,
	}
}

// Batch is a record batch that also records the file and offset of each row. It lists the bad records that were
// found between these rows.
type Batch struct {
	arrow.RecordBatch
	// BadRecords lists the bad records, in the order of the text.
	BadRecords []BadRecord
	// ColumnsWithDroppedNanos names the undeclared columns in which a time lost digits beyond microseconds.
	ColumnsWithDroppedNanos []string
	// DroppedSurplusFields is true if a lenient dialect dropped a record's surplus fields, and at least one of them had
	// a value.
	DroppedSurplusFields bool

	rowOffsets  []int64
	fileRanges  []fileRowRange
	offsetsPool bufferPool // recycles the buffers of rowOffsets
}

// Recycle releases the batch, and lets its decoder reuse the memory. Retained columns stay valid, but LocateRow must
// not be called afterwards.
func (b *Batch) Recycle() {
	b.offsetsPool.Free(arrow.Int64Traits.CastToBytes(b.rowOffsets))
	b.rowOffsets = nil
	b.Release()
}

// fileRowRange says which file a range of rows came from. The range stops before row endRow, and starts where the
// previous fileRowRange stops.
type fileRowRange struct {
	fileName string
	endRow   int
}

// LocateRow returns a row's file, and the row's byte offset in that file. The offset is -1 if it is unknown.
func (b *Batch) LocateRow(row int) (file string, offset int64) {
	i := sort.Search(len(b.fileRanges), func(i int) bool { return b.fileRanges[i].endRow > row })
	return b.fileRanges[i].fileName, b.rowOffsets[row]
}

// A batch has at most maxBatchRows records, and fewer if rows are wide. This bounds its memory even if
// its records are as short as empty lines.
const (
	maxBatchRows     = 32 << 10
	minBatchRowLimit = 64
	targetBatchBytes = 32 << 20
)

// Decoder converts blocks of text into record batches. Call AddBlock until it returns a non-empty remainder or you have
// no more blocks, and then TakeBatch. A Decoder is not safe for concurrent use.
//
// Between calls, every builder has exactly one value for each entry of batch.rowOffsets. A bad record is rolled back in
// all builders, and appears only in Batch.BadRecords.
type Decoder struct {
	options         DecoderOptions
	schema          *arrow.Schema
	builders        []*columnBuilder // one for each column
	maxBatchRecords int              // the maximum number of records in a batch, including bad ones

	currentFile *File // the file of the block that is being added
	batch       Batch // the batch so far, with an offset for each row
	csv         csvState
	json        jsonState

	envelopeJSON jsonState // decodes Message.Envelope
}

// NewDecoder returns a decoder with an empty batch.
func NewDecoder(o DecoderOptions) *Decoder {
	d := &Decoder{batch: Batch{offsetsPool: newBufferPool()}, options: o}

	fields := make([]arrow.Field, len(o.Columns))
	valuesPerRow := 1
	for i := range o.Columns {
		c := &o.Columns[i]
		options := &d.options
		if c.Source == SourceEnvelope {
			options = &DecoderOptions{Dialect: Dialect{Format: JSON}}
		}
		b := newColumnBuilder(c.Name, c.Type, c, options)
		if o.IsStream {
			b.markUntypedLeaves(c.TypeWithNullLeaves)
		}
		d.builders = append(d.builders, b)
		fields[i] = b.field
		valuesPerRow += b.valuesPerNull()
	}
	d.schema = arrow.NewSchema(fields, nil)

	// Estimate the size of a row at eight bytes per value.
	d.maxBatchRecords = min(max(targetBatchBytes/8/valuesPerRow, minBatchRowLimit), maxBatchRows)
	d.prepareEnvelopes()
	return d
}

// valuesPerNull returns how many values must be appended to a builder and its children to store one NULL.
func (b *columnBuilder) valuesPerNull() int {
	if b.fixedListLength > 0 {
		return 1 + min(b.fixedListLength*b.children[0].valuesPerNull(), maxNullPaddingPerRecord)
	}
	n := 1
	if b.kind == kindStruct {
		for _, child := range b.children {
			n += child.valuesPerNull()
		}
	}
	return n
}

// Schema returns the schema of the batches.
func (d *Decoder) Schema() *arrow.Schema { return d.schema }

// ProducesRequestedTypes reports whether the decoder produces every column in its wanted type. If not, some columns
// hold text that DuckDB must still cast.
func (d *Decoder) ProducesRequestedTypes() bool {
	return !slices.ContainsFunc(d.builders, func(b *columnBuilder) bool { return !b.producesRequestedType() })
}

// AddBlock appends the records of a block to the batch until the batch is full or a limit on bytes is reached, and
// returns the rest of the block. The batch keeps no reference to the block's text. A block from a Scanner may be added
// only once.
func (d *Decoder) AddBlock(block Block, file *File) (rest Block) {
	d.currentFile = file
	first := len(d.batch.rowOffsets)
	if len(block.Messages) > 0 {
		rest = d.addMessages(block)
	} else {
		rest = block.SliceFrom(d.addText(block))
	}

	for _, b := range d.builders {
		d.fillMetadataColumn(b, d.batch.rowOffsets[first:])
	}
	d.batch.fileRanges = append(d.batch.fileRanges, fileRowRange{file.Name, len(d.batch.rowOffsets)})
	return rest
}

// addText adds records until the batch is full, and returns how many bytes it has used.
func (d *Decoder) addText(block Block) (used int) {
	switch d.options.Format {
	case CSV:
		return d.addCSV(d.firstChunk(block))
	case JSON:
		return d.addJSON(block)
	}
	return d.addLines(d.firstChunk(block))
}

// maxChunkBytes limits how much CSV or line text one call of AddBlock examines, unless a single record is longer. The
// limit is needed because a scanner returns much larger blocks after a long record.
const maxChunkBytes = 1 << 20

// firstChunk returns the records in the first maxChunkBytes of a block, but at least one record.
func (d *Decoder) firstChunk(block Block) Block {
	if len(block.Text) <= maxChunkBytes {
		return block
	}
	size, _ := d.options.CompleteRecords(block.Text[:maxChunkBytes], false)
	if size == 0 {
		size = d.options.FirstRecordEnd(block.Text, true)
	}
	return Block{Text: block.Text[:size], Offset: block.Offset}
}

// remainingRecordCapacity returns how many more records fit into the batch.
func (d *Decoder) remainingRecordCapacity() int {
	return d.maxBatchRecords - len(d.batch.rowOffsets) - len(d.batch.BadRecords)
}

// TakeBatch returns the batch and starts a new one. The batch is valid until it is recycled.
func (d *Decoder) TakeBatch() *Batch {
	batch := d.batch
	rows := len(d.batch.rowOffsets)

	columns := make([]arrow.Array, len(d.builders))
	for i, b := range d.builders {
		if b.takeDroppedNanos() && (b.column.IsTypeInferred || b.column.IsTypeFromSchema) {
			batch.ColumnsWithDroppedNanos = append(batch.ColumnsWithDroppedNanos, b.column.Name)
		}
		data := b.finish()
		columns[i] = array.MakeFromData(data)
		data.Release()
		defer columns[i].Release()
	}

	batch.RecordBatch = array.NewRecordBatch(d.schema, columns, int64(rows))
	d.batch = Batch{rowOffsets: arrow.Int64Traits.CastFromBytes(batch.offsetsPool.getBuffer(8 * rows)), offsetsPool: batch.offsetsPool}
	return &batch
}

// fillMetadataColumn appends values for the new rows to a column that doesn't come from the records' text, such as an
// offset or a constant. It leaves other columns unchanged.
func (d *Decoder) fillMetadataColumn(b *columnBuilder, offsets []int64) {
	switch b.column.Source {
	case SourceOffset:
		for _, offset := range offsets {
			b.appendFixedWidth(uint64(offset))
		}
	case SourceEnvelope:
		for b.rowCount < len(d.batch.rowOffsets) {
			b.appendNull()
		}
	case SourceConstant:
		constant, known := d.currentFile.ConstantsByColumn[b.column.Name]
		value := bytes.ToValidUTF8([]byte(constant), []byte("\ufffd"))
		for range offsets {
			if !known || !b.appendValue(value) {
				b.appendNull()
			}
		}
	}
}

// rejectRecord reports the record at block.Text[from:to] as bad.
func (d *Decoder) rejectRecord(block Block, from, to int, err error) {
	record := bytes.Clone(TrimLineEnd(block.Text[from:to]))
	d.batch.BadRecords = append(d.batch.BadRecords, BadRecord{d.currentFile.Name, block.FileOffset(from), record, err})
}
