package groupstate

import (
	"bytes"
	"encoding/binary"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

// This file converts between Arrow columns and the compact row encoding in which Groups keeps its state.
//
// An encoded value starts with a varint, which is 0 for NULL and otherwise the value's length plus 1. The value's
// bytes, elements or fields follow. A number is stored in little-endian order without its high zero bytes, so the int64
// 5 becomes {2, 5}. A boolean is stored in the length alone, which is 0 for false and 1 for true.

// SupportsTypes reports whether Groups can hold columns of these types.
func SupportsTypes(fields []arrow.Field) bool {
	return !slices.ContainsFunc(fields, func(f arrow.Field) bool {
		switch t := f.Type.(type) {
		case *arrow.ListType, *arrow.MapType, *arrow.StructType:
			return !SupportsTypes(t.(arrow.NestedType).Fields())
		case *arrow.DictionaryType:
			return true
		case *arrow.StringType, *arrow.BinaryType, arrow.FixedWidthDataType:
			return false
		}
		return true
	})
}

// rowEncoder appends the encoding of one row's value to a buffer.
type rowEncoder func(to []byte, row int) []byte

// newColumnsEncoder returns an encoder for several columns. If isKey is true, floats that SQL considers equal, such as
// -0 and +0, get the same encoding.
func newColumnsEncoder(columns []arrow.Array, isKey bool) rowEncoder {
	encoders := make([]rowEncoder, len(columns))
	for i, c := range columns {
		encoders[i] = newNonNullEncoder(c, isKey)
	}
	return func(to []byte, row int) []byte {
		for i, encode := range encoders {
			if columns[i].IsNull(row) {
				to = append(to, 0)
			} else {
				to = encode(to, row)
			}
		}
		return to
	}
}

// newNonNullEncoder returns an encoder for the values of a column that are not NULL.
func newNonNullEncoder(column arrow.Array, isKey bool) rowEncoder {
	switch c := column.(type) {
	case *array.Boolean:
		return func(to []byte, row int) []byte {
			if c.Value(row) {
				return appendLength(to, 1)
			}
			return appendLength(to, 0)
		}
	case *array.String:
		return func(to []byte, row int) []byte { return appendBytes(to, c.Value(row)) }
	case *array.Binary:
		return func(to []byte, row int) []byte { return appendBytes(to, c.Value(row)) }
	case *array.Struct:
		fields := make([]arrow.Array, c.NumField())
		for i := range fields {
			fields[i] = c.Field(i)
		}
		encode := newColumnsEncoder(fields, isKey)
		return func(to []byte, row int) []byte { return encode(appendLength(to, 0), row) }
	case array.ListLike:
		encode := newColumnsEncoder([]arrow.Array{c.ListValues()}, isKey)
		return func(to []byte, row int) []byte {
			from, end := c.ValueOffsets(row)
			to = appendLength(to, int(end-from))
			for i := from; i < end; i++ {
				to = encode(to, int(i))
			}
			return to
		}
	case *array.Float32:
		if isKey {
			return func(to []byte, row int) []byte {
				return binary.LittleEndian.AppendUint32(appendLength(to, 4), math.Float32bits(canonicalFloat(c.Value(row))))
			}
		}
	case *array.Float64:
		if isKey {
			return func(to []byte, row int) []byte {
				return binary.LittleEndian.AppendUint64(appendLength(to, 8), math.Float64bits(canonicalFloat(c.Value(row))))
			}
		}
	}

	// All remaining types have a fixed width, and so have floats that are not part of a key.
	data := column.Data()
	width := column.DataType().(arrow.FixedWidthDataType).BitWidth() / 8
	return func(to []byte, row int) []byte {
		value := data.Buffers()[1].Bytes()[(data.Offset()+row)*width:][:width]
		return appendBytes(to, bytes.TrimRight(value, "\x00"))
	}
}

// canonicalFloat maps -0 and +0 to one value, and all NaNs to one value.
func canonicalFloat[F float32 | float64](f F) F {
	switch {
	case f == 0:
		return 0
	case math.IsNaN(float64(f)):
		return F(math.NaN())
	}
	return f
}

func appendLength(to []byte, n int) []byte { return binary.AppendUvarint(to, uint64(n)+1) }

func appendBytes[B string | []byte](to []byte, value B) []byte {
	return append(appendLength(to, len(value)), value...)
}

// cutLength reverses appendLength. The length of NULL is -1.
func cutLength(from []byte) (n int, rest []byte) {
	if from[0] < 0x80 {
		return int(from[0]) - 1, from[1:]
	}
	length, size := binary.Uvarint(from)
	return int(length) - 1, from[size:]
}

// columnDecoder builds one Arrow array from encoded values.
type columnDecoder struct {
	typ                  arrow.DataType
	typeID               arrow.Type
	valueBytes           int // the size in bytes of a fixed-width value
	rowCount, nullCount  int
	validityBitmap, data []byte
	offsets              []int32
	children             []*columnDecoder
}

// newDecoders returns one empty decoder for each field.
func newDecoders(fields []arrow.Field) (decoders []*columnDecoder) {
	for _, f := range fields {
		d := &columnDecoder{typ: f.Type, typeID: f.Type.ID(), offsets: []int32{0}}
		switch t := f.Type.(type) {
		case arrow.NestedType:
			d.children = newDecoders(t.Fields())
		case arrow.FixedWidthDataType:
			d.valueBytes = t.BitWidth() / 8
		}
		decoders = append(decoders, d)
	}
	return decoders
}

var encodedNull = []byte{0}

// decodeValue appends the first value in from to the array, and returns the remaining bytes.
func (d *columnDecoder) decodeValue(from []byte) []byte {
	n, from := cutLength(from)
	valid := n >= 0
	if !valid {
		n = 0
		d.nullCount++
	}
	d.validityBitmap = appendBit(d.validityBitmap, d.rowCount, valid)

	switch d.typeID {
	case arrow.BOOL:
		d.data = appendBit(d.data, d.rowCount, n == 1)
	case arrow.STRING, arrow.BINARY:
		d.data = append(d.data, from[:n]...)
		from = from[n:]
		d.offsets = append(d.offsets, int32(len(d.data)))
	case arrow.LIST, arrow.MAP:
		for range n {
			from = d.children[0].decodeValue(from)
		}
		d.offsets = append(d.offsets, int32(d.children[0].rowCount))
	case arrow.STRUCT:
		for _, field := range d.children {
			if valid {
				from = field.decodeValue(from)
			} else {
				field.decodeValue(encodedNull)
			}
		}
	default:
		d.data = append(append(d.data, from[:n]...), make([]byte, d.valueBytes-n)...) // restore the high zero bytes
		from = from[n:]
	}
	d.rowCount++
	return from
}

// appendBit adds a bit to a bitmap whose current length in bits is at.
func appendBit(bits []byte, at int, set bool) []byte {
	if at%8 == 0 {
		bits = append(bits, 0)
	}
	bitutil.SetBitTo(bits, at, set)
	return bits
}

// buildArray returns the array, and resets the decoder. The array needs no Release; the garbage collector frees it.
func (d *columnDecoder) buildArray() arrow.ArrayData {
	valid := memory.NewBufferBytes(d.validityBitmap)
	offsets := memory.NewBufferBytes(arrow.GetBytes(d.offsets))
	data := memory.NewBufferBytes(d.data)
	buffers := []*memory.Buffer{valid, data}
	switch d.typeID {
	case arrow.STRING, arrow.BINARY:
		buffers = []*memory.Buffer{valid, offsets, data}
	case arrow.LIST, arrow.MAP:
		buffers = []*memory.Buffer{valid, offsets}
	case arrow.STRUCT:
		buffers = buffers[:1]
	}

	var children []arrow.ArrayData
	for _, child := range d.children {
		children = append(children, child.buildArray())
	}
	built := array.NewData(d.typ, d.rowCount, buffers, children, d.nullCount, 0)

	// The array now owns the buffers, so the next array needs new ones.
	d.rowCount = 0
	d.nullCount = 0
	d.validityBitmap = nil
	d.data = make([]byte, 0, cap(d.data))
	d.offsets = make([]int32, 1, len(d.offsets))
	return built
}
