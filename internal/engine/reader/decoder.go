package reader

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

// Source is the origin of a column's values.
type Source uint8

const (
	// Field takes the value from the CSV or JSON field whose name is Column.Key.
	Field Source = iota
	// Record is a whole line or a whole JSON value.
	Record
	// Offset is the record's place in its file, as a BIGINT.
	Offset
	// Constant takes the value from File.Constants, where it is stored under the column's name.
	Constant
	// Envelope takes the value from the field of Message.Envelope whose name is Column.Key. The value is NULL if
	// the record doesn't come from a message.
	Envelope
)

// Column describes a column of the record batches.
type Column struct {
	Name string
	// Type is DuckDB's name for the type. Types without a parser here, such as UUID, are read as
	// text: see Decoder.Exact.
	Type   string
	Source Source
	// Key is the field's name in the text.
	Key string
	// TimeFormat is the strptime format of dates and times; empty for ISO 8601.
	TimeFormat string
	// Guessed means that the type was inferred from a sample. A value is then refused if the type would lose
	// information. Examples are a number with leading zeros, and an integer that is too long for a DOUBLE.
	Guessed bool
	// OfSchema means that the type comes from a schema, and that a later version of the schema may widen it. A
	// number is then refused if the type would round it.
	OfSchema bool
	// Empty means that the column is VARCHAR only because the sample had no values for it. A number in such a
	// column is refused, because queries would compare it as text.
	Empty bool
	// Shown is set if the sample had no values for some nested fields, which are therefore VARCHAR in Type. It is
	// the same type with NoValues for those fields.
	Shown string
	// Closed makes a record bad if a JSON object in this column has a field that is not in the column's STRUCT
	// type.
	Closed bool
	// Versions is set if the column's values may be version numbers. It lists the decimals in the sample,
	// separated by spaces. A later value is refused if it is a different spelling of one of these numbers, such as
	// 1.10 for 1.1.
	Versions string
	// OrderGuessed means that the sample doesn't show whether the day or the month comes first, so TimeFormat may
	// have them swapped.
	OrderGuessed bool

	// Ambiguity and Date are set by detection, for use in notes to the user. Date is a sample value in the guessed
	// TimeFormat.
	Ambiguity Ambiguity
	Date      string
}

// Options configure a Decoder.
type Options struct {
	Dialect
	// Columns are the wanted columns. Other fields are not converted, and their values are not checked.
	Columns []Column
	// Fields are the names of all CSV fields in their order, or of all known JSON fields.
	Fields []string
	// Closed makes a JSON object bad if it has a field that is not in Fields.
	Closed bool
	// NotesUnknown overrides Closed: a record with unknown fields is kept, and Batch.Ignored lists these fields.
	NotesUnknown bool
	// AnyValues means that a JSON record may be any JSON value, not only an object. Without it, that holds only if
	// a column has the Source Record.
	AnyValues bool
	// Zone is the time zone of timestamps without an offset, or nil for UTC. It is used only if a value has no
	// offset but its declared type has a zone, or the other way round.
	Zone *time.Location
	// Fallback is optional. It is called for each JSON value that doesn't fit its type, and may return a
	// replacement text. It also parses BLOB and INTERVAL values, for which it returns the bytes that Arrow stores.
	// If Fallback is set, NaN becomes NULL in all types except floats.
	Fallback func(typ string, text []byte, quoted bool) ([]byte, bool)
}

// File describes the file that a block comes from.
type File struct {
	Name string
	// Fields replaces Options.Fields for a CSV file that has a different header. A wanted column is NULL if this
	// list lacks its field.
	Fields []string
	// Constants has the values for columns whose Source is Constant, by column name. A column without an entry is
	// NULL.
	Constants map[string]string
}

// Bad is a record that can't be read.
type Bad struct {
	File string
	// Offset is the record's byte offset in its file, or -1 if that is unknown.
	Offset int64
	// Record is the record's text, without its line end.
	Record []byte
	// Err is the reason. It is Misfits if values don't fit their columns' types.
	Err error
}

// Misfit is a value that doesn't fit its column's type.
type Misfit struct {
	Column *Column
	// Type is the type that the value should have. For a value inside a nested column, it is the type of that
	// element or field, not of the whole column.
	Type  string
	Value string
	// Wider is a type that holds both the column's values and this value without loss. It is VARCHAR only if the
	// column's type could parse the value but would change it, as with 007. If the value needs text for any other
	// reason, Wider is empty.
	Wider string
	// Format is the value's actual TimeFormat, if the value shows that the guessed order of day and month is
	// wrong.
	Format string
}

// Misfits lists the values of one record that don't fit their types. It is never empty.
type Misfits []Misfit

// Error describes the first value.
func (m Misfits) Error() string {
	if !utf8.ValidString(m[0].Value) {
		return fmt.Sprintf("the column %q has invalid UTF-8", m[0].Column.Name)
	}
	return fmt.Sprintf("the column %q has %.60q, which doesn't fit the type %.60s", m[0].Column.Name, m[0].Value, m[0].Type)
}

// misfit describes a value that appendValue has refused.
func (b *builder) misfit(value []byte) Misfit {
	return Misfit{Column: b.column, Type: b.typ, Value: string(value), Wider: b.wider(value), Format: b.otherFormat(value)}
}

// Batch is a record batch that also knows the file and offset of each row. It lists the bad records that were
// found between these rows.
type Batch struct {
	arrow.RecordBatch
	// Bad lists the bad records, in the order of the text.
	Bad []Bad
	// DroppedNanos lists the undeclared columns in which a time lost digits beyond microseconds. The Type of each
	// entry is the type of that time.
	DroppedNanos []Column
	// DroppedFields is true if a lenient dialect dropped a record's surplus fields, and at least one of them had a
	// value.
	DroppedFields bool
	// RepeatsHeader lists the CSV files from which the batch has a row that equals the header.
	RepeatsHeader []string
	// Ignored lists the unknown JSON fields that the decoder saw for the first time in this batch.
	Ignored []Ignored

	offsets []int64
	files   []fileEnd
	spares  spares // spare buffers for offsets
}

// Recycle releases the batch, and lets its decoder reuse the memory. Retained columns stay valid, but Place must
// not be called afterwards.
func (b *Batch) Recycle() {
	b.spares.Free(arrow.Int64Traits.CastToBytes(b.offsets))
	b.offsets = nil
	b.Release()
}

// fileEnd says which file a range of rows came from. The range stops before row `end`, and starts where the
// previous fileEnd stops.
type fileEnd struct {
	name string
	end  int
}

// Place returns a row's file, and the row's byte offset in that file. The offset is -1 if it is unknown.
func (b *Batch) Place(row int) (file string, offset int64) {
	i := sort.Search(len(b.files), func(i int) bool { return b.files[i].end > row })
	return b.files[i].name, b.offsets[row]
}

// A batch has at most maxRows records, and fewer if rows are wide. This bounds its memory even if
// its records are as short as empty lines.
const (
	maxRows    = 32 << 10
	minRows    = 64
	batchBytes = 32 << 20
)

// Decoder converts blocks of text into record batches. One goroutine may use it at a time.
type Decoder struct {
	options  Options
	schema   *arrow.Schema
	builders []*builder // one for each column
	limit    int        // the most records in a batch, including bad ones

	file  *File // the file of the block that is being added
	batch Batch // the batch so far, with an offset for each row
	csv   csvState
	json  jsonState

	envelopes jsonState
}

// NewDecoder returns a decoder with an empty batch.
func NewDecoder(o Options) *Decoder {
	d := &Decoder{batch: Batch{spares: newSpares()}, options: o}
	fields := make([]arrow.Field, len(o.Columns))
	leaves := 1
	for i := range o.Columns {
		c := &o.Columns[i]
		options := &d.options
		if c.Source == Envelope {
			options = &Options{Dialect: Dialect{Format: JSON}}
		}
		b := newBuilder(c.Name, c.Type, c, options)
		d.builders = append(d.builders, b)
		fields[i] = b.field
		leaves += b.leaves()
	}
	d.schema = arrow.NewSchema(fields, nil)
	d.limit = min(max(batchBytes/8/leaves, minRows), maxRows)
	d.prepareEnvelopes()
	return d
}

// leaves returns how many values must be appended to a builder and its children to store one NULL.
func (b *builder) leaves() int {
	if b.size > 0 {
		return 1 + min(b.size*b.children[0].leaves(), maxPadding)
	}
	n := 1
	if b.kind == kindStruct {
		for _, child := range b.children {
			n += child.leaves()
		}
	}
	return n
}

// Schema returns the schema of the batches.
func (d *Decoder) Schema() *arrow.Schema { return d.schema }

// Exact reports whether the decoder produces every column in its wanted type. If not, some columns hold text that
// DuckDB must still cast.
func (d *Decoder) Exact() bool {
	return !slices.ContainsFunc(d.builders, func(b *builder) bool { return !b.exact() })
}

// Add appends the records of a block to the batch until the batch is full, and returns the rest of the block. The
// batch keeps no reference to the block's text. A block from a Scanner may be added only once.
func (d *Decoder) Add(block Block, file *File) (rest Block) {
	d.file = file
	first := len(d.batch.offsets)
	if len(block.Messages) > 0 {
		rest = d.addMessages(block)
	} else {
		rest = block.From(d.addText(block))
	}
	for _, b := range d.builders {
		d.addPlace(b, d.batch.offsets[first:])
	}
	d.batch.files = append(d.batch.files, fileEnd{file.Name, len(d.batch.offsets)})
	return rest
}

// addText adds records until the batch is full, and returns how many bytes it has used.
func (d *Decoder) addText(block Block) (used int) {
	switch d.options.Format {
	case CSV:
		return d.addCSV(d.firstPiece(block))
	case JSON:
		return d.addJSON(block)
	}
	return d.addLines(d.firstPiece(block))
}

// pieceBytes limits how much CSV or line text one call of Add examines, unless a single record is longer. The
// limit is needed because a scanner returns much larger blocks after a long record.
const pieceBytes = 1 << 20

// firstPiece returns the records in the first pieceBytes of a block, but at least one record.
func (d *Decoder) firstPiece(block Block) Block {
	if len(block.Text) <= pieceBytes {
		return block
	}
	size, _ := d.options.Whole(block.Text[:pieceBytes], false)
	if size == 0 {
		size = d.options.End(block.Text, true)
	}
	return Block{Text: block.Text[:size], Offset: block.Offset}
}

// room returns how many more records fit into the batch.
func (d *Decoder) room() int { return d.limit - len(d.batch.offsets) - len(d.batch.Bad) }

// Take returns the batch and starts a new one. The batch is valid until it is recycled.
func (d *Decoder) Take() *Batch {
	batch := d.batch
	rows := len(d.batch.offsets)
	columns := make([]arrow.Array, len(d.builders))
	for i, b := range d.builders {
		if typ := b.takeDroppedNanos(); typ != "" && (b.column.Guessed || b.column.OfSchema) {
			batch.DroppedNanos = append(batch.DroppedNanos, Column{Name: b.column.Name, Type: typ})
		}
		data := b.finish()
		columns[i] = array.MakeFromData(data)
		data.Release()
		defer columns[i].Release()
	}
	batch.Ignored = d.json.takeIgnored()
	batch.RecordBatch = array.NewRecordBatch(d.schema, columns, int64(rows))
	d.batch = Batch{offsets: arrow.Int64Traits.CastFromBytes(batch.spares.take(8 * rows)), spares: batch.spares}
	return &batch
}

// addPlace appends values for the new rows to a column that doesn't come from the records' text, such as an Offset
// or Constant column.
func (d *Decoder) addPlace(b *builder, offsets []int64) {
	switch b.column.Source {
	case Offset:
		for _, offset := range offsets {
			b.appendBits(uint64(offset))
		}
	case Envelope:
		for b.rows < len(d.batch.offsets) {
			b.appendNull()
		}
	case Constant:
		constant, known := d.file.Constants[b.column.Name]
		value := bytes.ToValidUTF8([]byte(constant), []byte("\ufffd"))
		for range offsets {
			if !known || !b.appendValue(value) {
				b.appendNull()
			}
		}
	}
}

// reject reports the record at block.Text[from:to] as bad.
func (d *Decoder) reject(block Block, from, to int, err error) {
	d.batch.Bad = append(d.batch.Bad, Bad{d.file.Name, block.OffsetOf(from), bytes.Clone(TrimLineEnd(block.Text[from:to])), err})
}
