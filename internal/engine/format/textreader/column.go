package textreader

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

// builderKind selects how a column parses and stores its values.
type builderKind uint8

const (
	kindText builderKind = iota // text, and types that this package can't parse, such as UUID
	kindJSON
	kindBoolean
	kindInteger
	kindDecimal // also HUGEINT
	kindFloat
	kindTime     // dates, times of day and timestamps
	kindFallback // parsed by DecoderOptions.FallbackParser
	kindStruct
	kindList
	kindMap
)

// columnBuilder collects the values of one column, or of a child of a nested column, directly in Arrow's memory layout.
// It replaces Arrow's builders, which can't remove the values of a record that turns out to be bad.
//
// Values are appended row by row, truncate undoes the rows of a bad record, and finish hands the buffers to an Arrow
// array. Between records, data holds rowCount*bytesPerValue bytes for a fixed-width type, and endOffsets has rowCount+1
// entries for text, lists and maps. A boolean occupies a whole byte until finish packs it into a bit.
type columnBuilder struct {
	column          *Column
	options         *DecoderOptions
	sqlType         string // the name of the type in DuckDB
	field           arrow.Field
	kind            builderKind
	bytesPerValue   int // 0 if values vary in size
	fixedListLength int // the length of a fixed-size list; 0 for other types
	// children has the builders for a struct's fields, for a list's elements, or for a map's entries. A map entry
	// is a struct of key and value.
	children         []*columnBuilder
	versionSpellings *versionSpellings // nil unless Column.SampledVersionNumbers is set

	awaitsType      bool // a stream has had only NULLs here, so any other value is refused
	hasDroppedNanos bool // a time in this batch had digits beyond microseconds

	rowCount int
	nullRows []int32 // the rows that are NULL
	data     []byte
	// endOffsets is used for text, lists and maps. It starts with 0, followed by the offset at which each row ends in
	// data or in the child builder.
	endOffsets []int32

	dataPool, offsetsPool bufferPool
}

// bufferPool keeps the buffers of released batches for reuse. Allocating new buffers would take an eighth of a simple
// query's time. Each column has its own pool, because buffer sizes differ between columns. It is not a
// sync.Pool, because that would cost memory for each column on each core.
type bufferPool struct {
	*memory.GoAllocator
	freeBuffers chan []byte
}

func newBufferPool() bufferPool { return bufferPool{freeBuffers: make(chan []byte, 8)} }

// Free is called by Arrow when the last reference to a buffer is released.
func (p bufferPool) Free(buffer []byte) {
	select {
	case p.freeBuffers <- buffer:
	default:
	}
}

// getBuffer returns an empty buffer. If it must allocate one, the buffer has room for a little more than size bytes.
func (p bufferPool) getBuffer(size int) []byte {
	select {
	case buffer := <-p.freeBuffers:
		return buffer[:0]
	default:
		return make([]byte, 0, max(size+size/8, 16)) // at least 16 bytes, the size of one decimal
	}
}

// newColumnBuilder returns a builder for values of a type. Nested types are parsed only from JSON. In other formats,
// their values are kept as text.
func newColumnBuilder(name, typ string, column *Column, o *DecoderOptions) *columnBuilder {
	typ = strings.TrimSpace(typ)
	b := &columnBuilder{column: column, options: o, sqlType: typ}
	b.field = arrow.Field{Name: name, Type: ToArrowType(typ), Nullable: true}

	switch t := b.field.Type; {
	case t.ID() == arrow.BOOL:
		b.kind = kindBoolean
	case arrow.IsInteger(t.ID()):
		b.kind = kindInteger
	case arrow.IsFloating(t.ID()):
		b.kind = kindFloat
		if column.IsTypeInferred && column.SampledVersionNumbers != "" {
			b.versionSpellings = newVersionSpellings(column.SampledVersionNumbers)
		}
	case typ == "HUGEINT":
		b.kind = kindDecimal
		b.field.Metadata = HugeIntTypeTag
	case strings.HasPrefix(typ, "DECIMAL(") && t.ID() == arrow.DECIMAL128:
		b.kind = kindDecimal
	case t.ID() == arrow.DATE32, t.ID() == arrow.TIMESTAMP, typ == "TIME", typ == "TIME_NS":
		b.kind = kindTime
		if typ == TimestampTZ && o.TimeZone != nil {
			b.field.Type = &arrow.TimestampType{Unit: arrow.Microsecond, TimeZone: o.TimeZone.String()}
		}
	case o.FallbackParser != nil && (typ == "BLOB" || typ == "INTERVAL"):
		b.kind = kindFallback
	case o.Format == JSON && typ == "JSON":
		b.kind = kindJSON
		b.field.Metadata = JSONTypeTag
	case o.Format == JSON && arrow.IsNested(t.ID()):
		b.createChildBuilders()
	default:
		b.field.Type = arrow.BinaryTypes.String
	}

	if fixed, ok := b.field.Type.(arrow.FixedWidthDataType); ok {
		b.bytesPerValue = max(fixed.BitWidth()/8, 1)
	}
	b.dataPool = newBufferPool()
	b.offsetsPool = newBufferPool()
	b.reset()
	return b
}

// createChildBuilders creates the child builders for a nested type.
func (b *columnBuilder) createChildBuilders() {
	child := func(name, typ string) arrow.Field {
		b.children = append(b.children, newColumnBuilder(name, typ, b.column, b.options))
		return b.children[len(b.children)-1].field
	}

	switch n := ParseNestedType(b.sqlType); n.Kind {
	case "LIST":
		if fixed, ok := b.field.Type.(*arrow.FixedSizeListType); ok {
			b.kind = kindList
			b.fixedListLength = int(fixed.Len())
			b.field.Type = arrow.FixedSizeListOfField(fixed.Len(), child("", n.ChildTypes[0]))
		} else {
			b.kind, b.field.Type = kindList, arrow.ListOfField(child("l", n.ChildTypes[0]))
		}
	case "MAP":
		child("entries", "STRUCT(key "+n.ChildTypes[0]+", value "+n.ChildTypes[1]+")")
		entries := b.children[0]
		entries.children[0].field.Nullable = false
		t := arrow.MapOfFields(entries.children[0].field, entries.children[1].field)
		b.kind = kindMap
		b.field.Type = t
		entries.field.Type = t.Elem()
	default:
		fields := make([]arrow.Field, len(n.ChildTypes))
		for i, t := range n.ChildTypes {
			fields[i] = child(n.FieldName(i), t)
		}
		b.kind = kindStruct
		b.field.Type = arrow.StructOf(fields...)
	}
}

// producesRequestedType reports whether the builder produces values of the wanted type. If not, it produces text that
// still needs a cast.
func (b *columnBuilder) producesRequestedType() bool {
	needsCast := func(child *columnBuilder) bool { return !child.producesRequestedType() }
	return (b.kind != kindText || b.sqlType == "VARCHAR") && !slices.ContainsFunc(b.children, needsCast)
}

// reset starts a new batch, and reserves as much capacity as the last batch needed.
func (b *columnBuilder) reset() {
	b.data = b.dataPool.getBuffer(len(b.data))
	if b.bytesPerValue == 0 && b.kind != kindStruct {
		b.endOffsets = append(arrow.Int32Traits.CastFromBytes(b.offsetsPool.getBuffer(4*len(b.endOffsets))), 0)
	}
	b.rowCount = 0
	b.nullRows = b.nullRows[:0]
}

// appendValue parses and appends a value that is not nested. If the value doesn't fit the type,
// it appends nothing and returns false.
func (b *columnBuilder) appendValue(text []byte) bool {
	switch b.kind {
	case kindText, kindJSON:
		// A column that is VARCHAR only for lack of sampled values refuses numbers, so that its type can be widened.
		// For JSON, the caller makes this check, because it can tell numbers from strings.
		needsType := b.awaitsType || b.column.IsEmptyInSample && b.options.Format != JSON && b.widerTypeFor(text) != ""
		if needsType || !utf8.Valid(text) {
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
		text = bytes.TrimSpace(text)
		return !(b.column.IsCenturyGuessed && isInFuture(text, b.column.TimeFormat)) && b.appendTime(text)
	}
	return false
}

// appendUsingFallback tries DecoderOptions.FallbackParser on a value that appendValue has refused.
func (b *columnBuilder) appendUsingFallback(text []byte, quoted bool) bool {
	if b.options.FallbackParser == nil {
		return false
	}
	value, ok := b.options.FallbackParser(b.sqlType, text, quoted)
	if !ok || b.kind != kindFallback {
		return ok && b.appendValue(value)
	}

	b.data = append(b.data, value...)
	if b.bytesPerValue == 0 {
		b.endRow(len(b.data))
	} else {
		b.rowCount++
	}
	return true
}

// endRow completes a row of text, a list or a map. The argument is the row's end, in data or in the child.
func (b *columnBuilder) endRow(end int) {
	b.endOffsets = append(b.endOffsets, int32(end))
	b.rowCount++
}

// appendFixedWidth appends a value of a fixed width of up to eight bytes.
func (b *columnBuilder) appendFixedWidth(v uint64) {
	b.data = binary.LittleEndian.AppendUint64(b.data, v)
	b.rowCount++
	b.data = b.data[:b.rowCount*b.bytesPerValue]
}

func (b *columnBuilder) appendBoolean(text []byte) bool {
	value, ok := parseBoolean(text, b.column.IsTypeInferred)
	if ok && value {
		b.appendFixedWidth(1)
	} else if ok {
		b.appendFixedWidth(0)
	}
	return ok
}

// parseBoolean parses a boolean. If the column's type was guessed, it accepts only the words true and false.
func parseBoolean(text []byte, isTypeInferred bool) (value, ok bool) {
	words := []string{"false", "true", "f", "t", "no", "yes", "0", "1", "n", "y"} // false and true alternate
	if isTypeInferred {
		words = words[:2]
	}
	for i, word := range words {
		if sqlname.Equal(word, unsafeString(text)) {
			return i%2 == 1, true
		}
	}
	return false, false
}

func (b *columnBuilder) appendNull() {
	b.nullRows = append(b.nullRows, int32(b.rowCount))
	b.rowCount++
	switch {
	case b.bytesPerValue > 0:
		b.data = append(b.data, make([]byte, b.bytesPerValue)...)
	case b.kind == kindStruct:
		for _, child := range b.children {
			child.appendNull()
		}
	default:
		for range b.fixedListLength { // a fixed-size list needs its elements even if it is NULL
			b.children[0].appendNull()
		}
		b.endOffsets = append(b.endOffsets, b.endOffsets[len(b.endOffsets)-1]+int32(b.fixedListLength))
	}
}

// truncate keeps the given number of rows. It drops later rows, and any incomplete nested value.
func (b *columnBuilder) truncate(rows int) {
	b.rowCount = rows
	for len(b.nullRows) > 0 && int(b.nullRows[len(b.nullRows)-1]) >= rows {
		b.nullRows = b.nullRows[:len(b.nullRows)-1]
	}

	switch {
	case b.bytesPerValue > 0:
		b.data = b.data[:rows*b.bytesPerValue]
	case b.kind == kindStruct:
		for _, child := range b.children {
			child.truncate(rows)
		}
	case b.children != nil:
		b.endOffsets = b.endOffsets[:rows+1]
		b.children[0].truncate(int(b.endOffsets[rows]))
	default:
		b.endOffsets = b.endOffsets[:rows+1]
		b.data = b.data[:b.endOffsets[rows]]
	}
}

// finish returns the values and starts a new batch.
func (b *columnBuilder) finish() arrow.ArrayData {
	buffers := []*memory.Buffer{b.validityBitmap()}
	if b.endOffsets != nil && b.fixedListLength == 0 {
		buffers = append(buffers, memory.NewBufferWithAllocator(arrow.Int32Traits.CastToBytes(b.endOffsets), b.offsetsPool))
	}

	// Arrow stores one bit per boolean. Nested types have no data of their own.
	if b.kind == kindBoolean {
		packed := make([]byte, bitutil.BytesForBits(int64(b.rowCount)))
		for row, v := range b.data {
			packed[row/8] |= v << (row % 8)
		}
		buffers = append(buffers, memory.NewBufferBytes(packed))
	} else if b.children == nil {
		buffers = append(buffers, memory.NewBufferWithAllocator(b.data, b.dataPool))
	}

	var children []arrow.ArrayData
	for _, child := range b.children {
		children = append(children, child.finish())
	}

	defer b.reset()
	defer memory.ReleaseBuffers(buffers)
	return array.NewData(b.field.Type, b.rowCount, buffers, children, len(b.nullRows), 0)
}

// validityBitmap returns Arrow's bitmap of the rows that are not NULL; nil if no row is NULL.
func (b *columnBuilder) validityBitmap() *memory.Buffer {
	if len(b.nullRows) == 0 {
		return nil
	}
	valid := bytes.Repeat([]byte{0xff}, int(bitutil.BytesForBits(int64(b.rowCount))))
	for _, row := range b.nullRows {
		bitutil.ClearBit(valid, int(row))
	}
	return memory.NewBufferBytes(valid)
}

// unsafeString returns text as a string without a copy. The string must not be kept.
func unsafeString(text []byte) string { return unsafe.String(unsafe.SliceData(text), len(text)) }
