package reader

import (
	"bytes"
	"encoding/binary"
	"slices"
	"strings"
	"unicode/utf8"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// kind selects how a column parses and stores its values.
type kind uint8

const (
	kindText kind = iota // text, and types that this package can't parse, such as UUID
	kindJSON
	kindBoolean
	kindInteger
	kindDecimal // also HUGEINT
	kindFloat
	kindTime     // dates, times of day and timestamps
	kindFallback // parsed by Options.Fallback
	kindStruct
	kindList
	kindMap
)

// builder collects the values of one column, or of a part of a nested column. It replaces Arrow's builders, which
// can't remove the values of a record that turns out to be bad.
type builder struct {
	column  *Column
	options *Options
	typ     string // the name of the type in DuckDB
	field   arrow.Field
	kind    kind
	width   int // bytes per value; 0 if values vary in size
	size    int // the length of a fixed-size list; 0 for other types
	// children has the builders for a struct's fields, for a list's elements, or for a map's entries. A map entry
	// is a struct of key and value.
	children []*builder
	versions *versions // nil unless the column has Versions

	droppedNanos bool // a time in this batch had digits beyond microseconds

	rows  int
	nulls []int32 // the rows that are NULL
	data  []byte
	// ends is used for text, lists and maps. It starts with 0, followed by the offset at which each row ends in
	// data or in the child builder.
	ends []int32

	spareData, spareEnds spares
}

// spares keeps the buffers of released batches for reuse. Allocating new buffers would take an eighth of a simple
// query's time. Each column has its own spares, because buffer sizes differ between columns. It is not a
// sync.Pool, because that would cost memory for each column on each core.
type spares struct {
	*memory.GoAllocator
	free chan []byte
}

func newSpares() spares { return spares{free: make(chan []byte, 8)} }

// Free is called by Arrow when the last reference to a buffer is released.
func (s spares) Free(buffer []byte) {
	select {
	case s.free <- buffer:
	default:
	}
}

// take returns an empty buffer. If it must allocate one, the buffer has room for a little more than size bytes.
func (s spares) take(size int) []byte {
	select {
	case buffer := <-s.free:
		return buffer[:0]
	default:
		return make([]byte, 0, max(size+size/8, 16)) // at least 16 bytes, the size of one decimal
	}
}

// newBuilder returns a builder for values of a type. Nested types are parsed only from JSON. In other formats,
// their values are kept as text.
func newBuilder(name, typ string, column *Column, o *Options) *builder {
	typ = strings.TrimSpace(typ)
	b := &builder{column: column, options: o, typ: typ, field: arrow.Field{Name: name, Type: TypeOf(typ), Nullable: true}}
	switch t := b.field.Type; {
	case t.ID() == arrow.BOOL:
		b.kind = kindBoolean
	case arrow.IsInteger(t.ID()):
		b.kind = kindInteger
	case arrow.IsFloating(t.ID()):
		b.kind = kindFloat
		if column.Guessed && column.Versions != "" {
			b.versions = newVersions(column.Versions)
		}
	case typ == "HUGEINT":
		b.kind = kindDecimal
		b.field.Metadata = HugeInt
	case strings.HasPrefix(typ, "DECIMAL(") && t.ID() == arrow.DECIMAL128:
		b.kind = kindDecimal
	case t.ID() == arrow.DATE32, t.ID() == arrow.TIMESTAMP, typ == "TIME", typ == "TIME_NS":
		b.kind = kindTime
		if typ == TimestampTZ && o.Zone != nil {
			b.field.Type = &arrow.TimestampType{Unit: arrow.Microsecond, TimeZone: o.Zone.String()}
		}
	case o.Fallback != nil && (typ == "BLOB" || typ == "INTERVAL"):
		b.kind = kindFallback
	case o.Format == JSON && typ == "JSON":
		b.kind = kindJSON
		b.field.Metadata = JSONText
	case o.Format == JSON && arrow.IsNested(t.ID()):
		b.nest()
	default:
		b.field.Type = arrow.BinaryTypes.String
	}
	if fixed, ok := b.field.Type.(arrow.FixedWidthDataType); ok {
		b.width = max(fixed.BitWidth()/8, 1)
	}
	b.spareData = newSpares()
	b.spareEnds = newSpares()
	b.reset()
	return b
}

// nest creates the child builders for a nested type.
func (b *builder) nest() {
	child := func(name, typ string) arrow.Field {
		b.children = append(b.children, newBuilder(name, typ, b.column, b.options))
		return b.children[len(b.children)-1].field
	}
	switch n := ParseNested(b.typ); n.Kind {
	case "LIST":
		if fixed, ok := b.field.Type.(*arrow.FixedSizeListType); ok {
			b.kind = kindList
			b.size = int(fixed.Len())
			b.field.Type = arrow.FixedSizeListOfField(fixed.Len(), child("", n.Types[0]))
		} else {
			b.kind, b.field.Type = kindList, arrow.ListOfField(child("l", n.Types[0]))
		}
	case "MAP":
		child("entries", "STRUCT(key "+n.Types[0]+", value "+n.Types[1]+")")
		entries := b.children[0]
		entries.children[0].field.Nullable = false
		t := arrow.MapOfFields(entries.children[0].field, entries.children[1].field)
		b.kind = kindMap
		b.field.Type = t
		entries.field.Type = t.Elem()
	default:
		fields := make([]arrow.Field, len(n.Types))
		for i, t := range n.Types {
			fields[i] = child(n.Name(i), t)
		}
		b.kind = kindStruct
		b.field.Type = arrow.StructOf(fields...)
	}
}

// exact reports whether the builder produces values of the wanted type. If not, it produces text that still needs
// a cast.
func (b *builder) exact() bool {
	inexact := func(child *builder) bool { return !child.exact() }
	return (b.kind != kindText || b.typ == "VARCHAR") && !slices.ContainsFunc(b.children, inexact)
}

// reset starts a new batch, and reserves as much room as the last batch needed.
func (b *builder) reset() {
	b.data = b.spareData.take(len(b.data))
	if b.width == 0 && b.kind != kindStruct {
		b.ends = append(arrow.Int32Traits.CastFromBytes(b.spareEnds.take(4*len(b.ends))), 0)
	}
	b.rows = 0
	b.nulls = b.nulls[:0]
}

// appendValue parses and appends a value that is not nested. If the value doesn't fit the type,
// it appends nothing and returns false.
func (b *builder) appendValue(text []byte) bool {
	switch b.kind {
	case kindText, kindJSON:
		if !utf8.Valid(text) || b.column.Empty && b.options.Format != JSON && b.wider(text) != "" {
			return false
		}
		b.data = append(b.data, text...)
		b.endRow(len(b.data))
		return true
	case kindBoolean:
		return b.appendBoolean(bytes.TrimSpace(text))
	case kindInteger, kindDecimal, kindFloat:
		return b.appendNumber(text)
	case kindTime:
		return b.appendTime(bytes.TrimSpace(text))
	}
	return false
}

// appendFallback tries Options.Fallback on a value that appendValue has refused.
func (b *builder) appendFallback(text []byte, quoted bool) bool {
	if b.options.Fallback == nil {
		return false
	}
	value, ok := b.options.Fallback(b.typ, text, quoted)
	if !ok || b.kind != kindFallback {
		return ok && b.appendValue(value)
	}
	b.data = append(b.data, value...)
	if b.width == 0 {
		b.endRow(len(b.data))
	} else {
		b.rows++
	}
	return true
}

// endRow completes a row of text, a list or a map. The argument is the row's end, in data or in the child.
func (b *builder) endRow(end int) {
	b.ends = append(b.ends, int32(end))
	b.rows++
}

// appendBits appends a value of a fixed width of up to eight bytes.
func (b *builder) appendBits(v uint64) {
	b.data = binary.LittleEndian.AppendUint64(b.data, v)
	b.rows++
	b.data = b.data[:b.rows*b.width]
}

func (b *builder) appendBoolean(text []byte) bool {
	value, ok := parseBoolean(text, b.column.Guessed)
	if ok && value {
		b.appendBits(1)
	} else if ok {
		b.appendBits(0)
	}
	return ok
}

// parseBoolean parses a boolean. If the column's type was guessed, it accepts only the words true and false.
func parseBoolean(text []byte, guessed bool) (value, ok bool) {
	words := []string{"false", "true", "f", "t", "no", "yes", "0", "1", "n", "y"}
	if guessed {
		words = words[:2]
	}
	for i, word := range words {
		if sqlname.Equal(word, asString(text)) {
			return i%2 == 1, true
		}
	}
	return false, false
}

func (b *builder) appendNull() {
	b.nulls = append(b.nulls, int32(b.rows))
	b.rows++
	switch {
	case b.width > 0:
		b.data = append(b.data, make([]byte, b.width)...)
	case b.kind == kindStruct:
		for _, child := range b.children {
			child.appendNull()
		}
	default:
		for range b.size { // a fixed-size list needs its elements even if it is NULL
			b.children[0].appendNull()
		}
		b.ends = append(b.ends, b.ends[len(b.ends)-1]+int32(b.size))
	}
}

// truncate keeps the given number of rows. It drops later rows, and any incomplete nested value.
func (b *builder) truncate(rows int) {
	b.rows = rows
	for len(b.nulls) > 0 && int(b.nulls[len(b.nulls)-1]) >= rows {
		b.nulls = b.nulls[:len(b.nulls)-1]
	}
	switch {
	case b.width > 0:
		b.data = b.data[:rows*b.width]
	case b.kind == kindStruct:
		for _, child := range b.children {
			child.truncate(rows)
		}
	case b.children != nil:
		b.ends = b.ends[:rows+1]
		b.children[0].truncate(int(b.ends[rows]))
	default:
		b.ends = b.ends[:rows+1]
		b.data = b.data[:b.ends[rows]]
	}
}

// finish returns the values and starts a new batch.
func (b *builder) finish() arrow.ArrayData {
	buffers := []*memory.Buffer{b.validity()}
	if b.ends != nil && b.size == 0 {
		buffers = append(buffers, memory.NewBufferWithAllocator(arrow.Int32Traits.CastToBytes(b.ends), b.spareEnds))
	}
	if b.kind == kindBoolean {
		packed := make([]byte, bitutil.BytesForBits(int64(b.rows)))
		for row, v := range b.data {
			packed[row/8] |= v << (row % 8)
		}
		buffers = append(buffers, memory.NewBufferBytes(packed))
	} else if b.children == nil {
		buffers = append(buffers, memory.NewBufferWithAllocator(b.data, b.spareData))
	}
	var children []arrow.ArrayData
	for _, child := range b.children {
		children = append(children, child.finish())
	}
	defer b.reset()
	defer memory.ReleaseBuffers(buffers)
	return array.NewData(b.field.Type, b.rows, buffers, children, len(b.nulls), 0)
}

// validity returns Arrow's bitmap of the rows that are not NULL; nil if no row is NULL.
func (b *builder) validity() *memory.Buffer {
	if len(b.nulls) == 0 {
		return nil
	}
	valid := bytes.Repeat([]byte{0xff}, int(bitutil.BytesForBits(int64(b.rows))))
	for _, row := range b.nulls {
		bitutil.ClearBit(valid, int(row))
	}
	return memory.NewBufferBytes(valid)
}

// asString returns text as a string without a copy. The string must not be kept.
func asString(text []byte) string { return unsafe.String(unsafe.SliceData(text), len(text)) }
