package schema

import (
	"encoding/binary"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

var errInfiniteTime = errors.New("an infinite date or timestamp can't be written as Avro")

// AvroWriter writes the rows of one batch as Avro records. Every field is optional, so that a later schema with more
// columns is compatible with an earlier schema.
//
// Each of the functions named ...Encoder returns an Avro type together with the closure that encodes a column's values
// in that type, so the schema and the data can't diverge.
type AvroWriter struct {
	// SchemaJSON is the records' schema, as JSON.
	SchemaJSON string

	encodeRow avroEncoder
	err       error // the error from building the schema, or from encoding the current row
}

// avroEncoder appends the encoding of one row's value in a column.
type avroEncoder func(to []byte, row int) []byte

// jsonObject is a JSON object in a schema.
type jsonObject = map[string]any

// NewAvroWriter returns a writer whose records are named after a topic or a file.
func NewAvroWriter(name string, batch arrow.RecordBatch) (*AvroWriter, error) {
	w := &AvroWriter{}
	fields := batch.Schema().Fields()
	for i, distinct := range format.UniqueColumnNames(batch.Schema()) {
		fields[i].Name = distinct
	}

	typ, write := w.recordEncoder("millrace."+sanitizeAvroName(name), fields, batch.Column)
	text, _ := json.Marshal(typ) // can't fail: typ has only maps, lists, strings and integers
	w.SchemaJSON = string(text)
	w.encodeRow = write
	return w, w.err
}

// AppendRow appends a row. It fails if Avro can't hold one of its values.
func (w *AvroWriter) AppendRow(to []byte, row int) ([]byte, error) {
	w.err = nil
	to = w.encodeRow(to, row)
	return to, w.err
}

// CheckAvroName returns an error if name is not a valid name for an Avro field.
func CheckAvroName(name string) error {
	if sanitizeAvroName(name) != name {
		return fmt.Errorf("a field of Avro can't be named %.100q: rename it with AS, with only ASCII letters, digits and _", name)
	}
	return nil
}

// sanitizeAvroName turns name into a valid Avro name that resembles it.
func sanitizeAvroName(name string) string {
	if name == "" || name[0] >= '0' && name[0] <= '9' {
		name = "_" + name
	}
	return strings.Map(func(r rune) rune {
		if lower := r | 0x20; lower >= 'a' && lower <= 'z' || r >= '0' && r <= '9' {
			return r
		}
		return '_'
	}, name)
}

// recordEncoder returns the Avro type and the encoder of a record. Each nested record is named after its path of field
// names.
func (w *AvroWriter) recordEncoder(name string, fields []arrow.Field, column func(int) arrow.Array) (any, avroEncoder) {
	list := make([]jsonObject, len(fields))
	encoders := make([]avroEncoder, len(fields))
	for i, f := range fields {
		if w.err == nil {
			w.err = CheckAvroName(f.Name)
		}
		list[i] = jsonObject{"name": f.Name, "default": nil}
		// The final underscore keeps a nested record from having a reserved name, such as "int".
		list[i]["type"], encoders[i] = w.nullableEncoder(name+"."+f.Name+"_", f, column(i))
	}

	return jsonObject{"type": "record", "name": name, "fields": list}, func(to []byte, row int) []byte {
		for _, encode := range encoders {
			to = encode(to, row)
		}
		return to
	}
}

// nullableEncoder returns the union of null and a column's type.
func (w *AvroWriter) nullableEncoder(name string, f arrow.Field, column arrow.Array) (any, avroEncoder) {
	typ, encode := w.nonNullEncoder(name, f, column)
	allNull := column.DataType().ID() == arrow.NULL
	return []any{"null", typ}, func(to []byte, row int) []byte {
		if allNull || column.IsNull(row) {
			// A union's value begins with the index of its branch.
			return binary.AppendVarint(to, 0)
		}
		return encode(binary.AppendVarint(to, 1), row)
	}
}

// nonNullEncoder returns the Avro type and the encoder for a column's non-NULL values. Types that Avro lacks are
// written as text.
func (w *AvroWriter) nonNullEncoder(name string, f arrow.Field, column arrow.Array) (any, avroEncoder) {
	if typ, encode := avroNumberEncoder(column); encode != nil {
		return typ, encode
	}
	if typ, encode := w.temporalEncoder(column); encode != nil {
		return typ, encode
	}

	switch c := column.(type) {
	case *array.Struct:
		return w.recordEncoder(name, c.DataType().(*arrow.StructType).Fields(), c.Field)
	case *array.Map:
		key := avroStringEncoder(c.Keys())
		typ, value := w.nullableEncoder(name, c.DataType().(*arrow.MapType).ItemField(), c.Items())
		return jsonObject{"type": "map", "values": typ}, avroCollectionEncoder(c, func(to []byte, i int) []byte {
			return value(key(to, i), i)
		})
	case array.ListLike:
		typ, item := w.nullableEncoder(name, c.DataType().(arrow.ListLikeType).ElemField(), c.ListValues())
		return jsonObject{"type": "array", "items": typ}, avroCollectionEncoder(c, item)
	case interface{ Value(int) []byte }:
		return "bytes", func(to []byte, row int) []byte { return appendLengthPrefixed(to, c.Value(row)) }
	}
	if textreader.FieldTypeTag(f) == "UUID" {
		return logicalType("string", "uuid"), avroStringEncoder(column)
	}
	return "string", avroStringEncoder(column)
}

func logicalType(base, logical string) jsonObject {
	return jsonObject{"type": base, "logicalType": logical}
}

func appendLengthPrefixed(to, value []byte) []byte {
	return append(binary.AppendVarint(to, int64(len(value))), value...)
}

func avroStringEncoder(column arrow.Array) avroEncoder {
	var scratch []byte
	text := format.NewTextAppender(column)
	return func(to []byte, row int) []byte {
		scratch = text(scratch[:0], row)
		return appendLengthPrefixed(to, scratch)
	}
}

// avroCollectionEncoder returns the encoder of an array or a map. The encoder writes all items in one Avro block.
func avroCollectionEncoder(list array.ListLike, item avroEncoder) avroEncoder {
	return func(to []byte, row int) []byte {
		from, end := list.ValueOffsets(row)
		if end > from {
			to = binary.AppendVarint(to, end-from)
		}
		for i := from; i < end; i++ {
			to = item(to, int(i))
		}
		return binary.AppendVarint(to, 0)
	}
}

// avroNumberEncoder returns the Avro type and the encoder for a column of numbers or booleans, or nil for other
// columns.
func avroNumberEncoder(column arrow.Array) (any, avroEncoder) {
	if integer := format.IntGetter(column); integer != nil {
		typ := "int"
		if id := column.DataType().ID(); id == arrow.INT64 || id == arrow.UINT32 {
			typ = "long"
		}
		return typ, func(to []byte, row int) []byte { return binary.AppendVarint(to, integer(row)) }
	}

	switch c := column.(type) {
	case *array.Boolean:
		return "boolean", func(to []byte, row int) []byte {
			if c.Value(row) {
				return append(to, 1)
			}
			return append(to, 0)
		}
	case *array.Float32:
		return "float", func(to []byte, row int) []byte {
			return binary.LittleEndian.AppendUint32(to, math.Float32bits(c.Value(row)))
		}
	case *array.Float64:
		return "double", func(to []byte, row int) []byte {
			return binary.LittleEndian.AppendUint64(to, math.Float64bits(c.Value(row)))
		}
	case *array.Uint64:
		return avroDecimalType(20, 0), func(to []byte, row int) []byte { return appendUnscaledDecimal(to, 0, c.Value(row)) }
	case *array.Decimal128:
		t := c.DataType().(*arrow.Decimal128Type)
		return avroDecimalType(t.Precision, t.Scale), func(to []byte, row int) []byte {
			return appendUnscaledDecimal(to, c.Value(row).HighBits(), c.Value(row).LowBits())
		}
	}
	return nil, nil
}

func avroDecimalType(precision, scale int32) jsonObject {
	return jsonObject{"type": "bytes", "logicalType": "decimal", "precision": precision, "scale": scale}
}

// appendUnscaledDecimal appends an integer of 128 bits in the fewest bytes that keep its sign.
func appendUnscaledDecimal(to []byte, high int64, low uint64) []byte {
	b := binary.BigEndian.AppendUint64(binary.BigEndian.AppendUint64(make([]byte, 0, 16), uint64(high)), low)
	// The first byte is redundant if it only repeats the sign bit of the second.
	for len(b) > 1 && int8(b[0]) == int8(b[1])>>7 {
		b = b[1:]
	}
	return appendLengthPrefixed(to, b)
}

// temporalEncoder returns the Avro type and the encoder for a column of dates, times or timestamps, or nil for other
// columns.
func (w *AvroWriter) temporalEncoder(column arrow.Array) (any, avroEncoder) {
	// DuckDB represents infinity by the largest value of the type. The factor converts v to Avro's unit.
	appendFinite := func(to []byte, v, infinity, factor int64) []byte {
		if v >= infinity/factor || v <= -infinity/factor {
			w.err = errInfiniteTime
		}
		return binary.AppendVarint(to, v*factor)
	}

	switch c := column.(type) {
	case *array.Date32:
		return logicalType("int", "date"), func(to []byte, row int) []byte { return appendFinite(to, int64(c.Value(row)), math.MaxInt32, 1) }
	case *array.Time64:
		if c.DataType().(*arrow.Time64Type).Unit == arrow.Microsecond {
			return logicalType("long", "time-micros"), func(to []byte, row int) []byte { return binary.AppendVarint(to, int64(c.Value(row))) }
		}
	case *array.Timestamp:
		t := c.DataType().(*arrow.TimestampType)
		factor := int64(1)
		name := [...]string{arrow.Second: "millis", arrow.Millisecond: "millis", arrow.Microsecond: "micros", arrow.Nanosecond: "nanos"}[t.Unit]
		name = "timestamp-" + name
		if t.TimeZone == "" {
			name = "local-" + name
		}
		if t.Unit == arrow.Second { // Avro has no timestamps in seconds
			factor = 1000
		}
		return logicalType("long", name), func(to []byte, row int) []byte { return appendFinite(to, int64(c.Value(row)), math.MaxInt64, factor) }
	}
	return nil, nil
}
