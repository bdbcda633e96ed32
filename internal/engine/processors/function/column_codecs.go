package function

import (
	"encoding"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math"
	"reflect"
	"strconv"
	"strings"
	"time"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/strictjson"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file converts between Go values and Arrow columns. Reflection is used once per type, to choose a columnCodec.
// The codec then accesses each value through an unsafe.Pointer, which avoids the cost of reflection for every row.
//
// Decoding is lenient about the column's type, but strict about its values. For example, an int8 field can be read from
// an integer, float or text column, but the values 300 and 1.5 are errors.

// columnCodec converts values of one Go type to a column, and back.
type columnCodec struct {
	arrowType arrow.DataType
	// appendValue adds the value at p to a builder. The builder must have the type arrowType.
	appendValue func(to array.Builder, p unsafe.Pointer) error
	// newDecoder returns a decoder that reads the given column. The column may have any Arrow type, as long as its
	// values fit the Go type.
	newDecoder func(from arrow.Array) cellDecoder
	// isNullable says that NULL becomes the zero value.
	isNullable bool
	// jsonShape describes the values if the column's text is JSON, and is empty otherwise. See describeJSONShape.
	jsonShape string
}

// cellDecoder reads one row of a column, and stores the value at p. p must point to a zero value.
type cellDecoder func(row int, p unsafe.Pointer) error

// newNullCheckingDecoder returns the decoder for a column, with a check for NULL.
func (c columnCodec) newNullCheckingDecoder(from arrow.Array) cellDecoder {
	decode := c.newDecoder(from)
	if from.NullN() == 0 {
		return decode
	}
	return func(row int, p unsafe.Pointer) error {
		switch {
		case !from.IsNull(row):
			return decode(row, p)
		case c.isNullable:
			return nil
		}
		return strictjson.ErrUnexpectedNull
	}
}

// newBase64Decoder is like newNullCheckingDecoder, for a codec of bytes and a column that has them in Base64.
func (c columnCodec) newBase64Decoder(from arrow.Array) cellDecoder {
	text := newCellTextReader(from)
	decoded := array.NewBinaryBuilder(memory.DefaultAllocator, arrow.BinaryTypes.Binary)
	errs := make([]error, from.Len())
	for row := range errs {
		if from.IsNull(row) {
			decoded.AppendNull()
			continue
		}
		content, err := base64.StdEncoding.DecodeString(text(row))
		decoded.Append(content)
		errs[row] = typeMismatchError(err, text(row), "Base64")
	}

	decode := c.newNullCheckingDecoder(decoded.NewArray())
	return func(row int, p unsafe.Pointer) error {
		if errs[row] != nil {
			return errs[row]
		}
		return decode(row, p)
	}
}

type (
	signed interface {
		~int | ~int8 | ~int16 | ~int32 | ~int64
	}
	unsigned interface {
		~uint | ~uint8 | ~uint16 | ~uint32 | ~uint64
	}
	appender[T any] interface{ Append(T) }
)

var numberCodecsByKind = map[reflect.Kind]columnCodec{
	reflect.Int:     newNumberCodec[int, int64](newIntegerDecoder[int]),
	reflect.Int8:    newNumberCodec[int8, int8](newIntegerDecoder[int8]),
	reflect.Int16:   newNumberCodec[int16, int16](newIntegerDecoder[int16]),
	reflect.Int32:   newNumberCodec[int32, int32](newIntegerDecoder[int32]),
	reflect.Int64:   newNumberCodec[int64, int64](newIntegerDecoder[int64]),
	reflect.Uint:    newNumberCodec[uint, uint64](newIntegerDecoder[uint]),
	reflect.Uint8:   newNumberCodec[uint8, uint8](newIntegerDecoder[uint8]),
	reflect.Uint16:  newNumberCodec[uint16, uint16](newIntegerDecoder[uint16]),
	reflect.Uint32:  newNumberCodec[uint32, uint32](newIntegerDecoder[uint32]),
	reflect.Uint64:  newNumberCodec[uint64, uint64](newIntegerDecoder[uint64]),
	reflect.Float32: newNumberCodec[float32, float32](newFloatDecoder[float32]),
	reflect.Float64: newNumberCodec[float64, float64](newFloatDecoder[float64]),
}

var (
	timeType            = reflect.TypeFor[time.Time]()
	textMarshalerType   = reflect.TypeFor[encoding.TextMarshaler]()
	textUnmarshalerType = reflect.TypeFor[encoding.TextUnmarshaler]()
)

// codecForType returns the codec for a Go type. If no column type corresponds to the Go type, values are written as
// JSON.
func codecForType(t reflect.Type) columnCodec {
	switch codec, isNumber := numberCodecsByKind[t.Kind()]; {
	case t == timeType:
		timestamp := &arrow.TimestampType{Unit: arrow.Microsecond, TimeZone: "UTC"}
		return columnCodec{arrowType: timestamp, appendValue: appendTime, newDecoder: newTimeDecoder}
	case t.Kind() == reflect.Pointer:
		return newPointerCodec(t.Elem(), 0, codecForType(t.Elem()))
	case reflect.PointerTo(t).Implements(textUnmarshalerType) && reflect.PointerTo(t).Implements(textMarshalerType):
		return newTextMarshalCodec(t)
	case t.Implements(reflect.TypeFor[json.Marshaler]()): // use its JSON encoding below, even if it is a number or a string
	case isNumber:
		return codec
	case t.Kind() == reflect.Bool:
		return columnCodec{arrowType: arrow.FixedWidthTypes.Boolean, appendValue: appendPrimitive[bool], newDecoder: newBoolDecoder}
	case t.Kind() == reflect.String:
		return columnCodec{
			arrowType:   arrow.BinaryTypes.String,
			appendValue: appendPrimitive[string],
			newDecoder:  newParsingDecoder(func(text string) (string, error) { return strings.Clone(text), nil }),
			isNullable:  true,
		}
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8:
		return columnCodec{
			arrowType:   arrow.BinaryTypes.Binary,
			appendValue: appendBytes,
			newDecoder:  newParsingDecoder(func(text string) ([]byte, error) { return []byte(text), nil }),
			isNullable:  true,
		}
	}

	return newJSONCodec(t)
}

// newJSONCodec returns the codec for a type that is stored as JSON. It also reads lists and structs.
func newJSONCodec(t reflect.Type) columnCodec {
	nulls := strictjson.NewNullRule(t)
	unmarshal := func(v any, text []byte) error {
		if err := json.Unmarshal(text, v); err != nil {
			return err
		}
		if err := nulls.Check(text); err != nil {
			return err
		}
		return strictjson.CheckArrayLengths(t, text)
	}
	codec := newMarshalCodec(t, arrow.BinaryTypes.String, strictjson.Marshal, unmarshal)
	codec.jsonShape = describeJSONShape(t, map[reflect.Type]int{})
	codec.isNullable = t.Kind() == reflect.Slice || t.Kind() == reflect.Map || t.Kind() == reflect.Interface

	newTextDecoder := codec.newDecoder
	codec.newDecoder = func(from arrow.Array) cellDecoder {
		if _, isNested := from.DataType().(arrow.NestedType); !isNested {
			return newTextDecoder(from)
		}
		return func(row int, p unsafe.Pointer) error {
			text, err := json.Marshal(cellForJSON(from, arrow.Field{}, row))
			if err != nil {
				return err
			}
			return unmarshal(reflect.NewAt(t, p).Interface(), text)
		}
	}
	return codec
}

// cellForJSON returns a row of a column as a value for json.Marshal, without the NULL fields of structs. A query reads
// the objects {"p":1} and {"q":1} as structs that have both fields, and a Go map would otherwise gain a key.
func cellForJSON(from arrow.Array, field arrow.Field, row int) any {
	if from.IsNull(row) {
		return nil
	}

	switch c := from.(type) {
	case *array.Struct:
		object := map[string]any{}
		for i, member := range c.DataType().(*arrow.StructType).Fields() {
			if v := cellForJSON(c.Field(i), member, row); v != nil {
				object[member.Name] = v
			}
		}
		return object
	case array.ListLike:
		list := []any{}
		for i, end := c.ValueOffsets(row); i < end; i++ {
			list = append(list, cellForJSON(c.ListValues(), c.DataType().(arrow.ListLikeType).ElemField(), int(i)))
		}
		return list
	case array.StringLike:
		if textreader.FieldTypeTag(field) == "JSON" {
			return json.RawMessage(c.Value(row))
		}
	}
	return from.GetOneForMarshal(row)
}

// newNumberCodec returns the codec for the Go type T, whose column holds values of type Stored.
func newNumberCodec[T signed | unsigned | ~float32 | ~float64, Stored arrow.NumericType](
	newDecoder func(arrow.Array) cellDecoder,
) columnCodec {
	return columnCodec{
		arrowType:  arrow.GetDataType[Stored](),
		newDecoder: newDecoder,
		appendValue: func(to array.Builder, p unsafe.Pointer) error {
			to.(appender[Stored]).Append(Stored(*(*T)(p)))
			return nil
		},
	}
}

// newPointerCodec returns the codec for a pointer to t, given the codec for the value at an offset within t. A nil
// pointer corresponds to NULL. The columns of an embedded struct share one pointer.
func newPointerCodec(t reflect.Type, offset uintptr, codec columnCodec) columnCodec {
	return columnCodec{
		arrowType: codec.arrowType,
		jsonShape: codec.jsonShape,
		appendValue: func(to array.Builder, p unsafe.Pointer) error {
			if v := *(*unsafe.Pointer)(p); v != nil {
				return codec.appendValue(to, unsafe.Add(v, offset))
			}
			to.AppendNull()
			return nil
		},
		newDecoder: func(from arrow.Array) cellDecoder {
			decode := codec.newDecoder(from)
			return func(row int, p unsafe.Pointer) error {
				pointer := (*unsafe.Pointer)(p)
				if *pointer == nil {
					*pointer = reflect.New(t).UnsafePointer()
				}
				return decode(row, unsafe.Add(*pointer, offset))
			}
		},
		isNullable: true,
	}
}

func newTextMarshalCodec(t reflect.Type) columnCodec {
	return newMarshalCodec(t, arrow.BinaryTypes.String, encoding.TextMarshaler.MarshalText, encoding.TextUnmarshaler.UnmarshalText)
}

// newMarshalCodec returns the codec for a type that is stored as text or bytes. The encode and decode functions get a
// pointer to the value.
func newMarshalCodec[E, D any](
	t reflect.Type, stored arrow.DataType, encode func(E) ([]byte, error), decode func(D, []byte) error,
) columnCodec {
	return columnCodec{arrowType: stored,
		appendValue: func(to array.Builder, p unsafe.Pointer) error {
			b, err := encode(reflect.NewAt(t, p).Interface().(E))
			if text, ok := to.(*array.StringBuilder); ok {
				to = text.BinaryBuilder
			}
			to.(*array.BinaryBuilder).Append(b)
			return err
		},
		newDecoder: func(from arrow.Array) cellDecoder {
			text := newCellTextReader(from)
			return func(row int, p unsafe.Pointer) error {
				return decode(reflect.NewAt(t, p).Interface().(D), []byte(text(row)))
			}
		}}
}

func appendPrimitive[T any](to array.Builder, p unsafe.Pointer) error {
	to.(appender[T]).Append(*(*T)(p))
	return nil
}

func appendBytes(to array.Builder, p unsafe.Pointer) error {
	if *(*[]byte)(p) == nil {
		to.AppendNull()
		return nil
	}
	return appendPrimitive[[]byte](to, p)
}

func appendTime(to array.Builder, p unsafe.Pointer) error {
	to.(*array.TimestampBuilder).Append(arrow.Timestamp((*time.Time)(p).UnixMicro()))
	return nil
}

// newCellTextReader returns a function that reads a row of the column as text. The column may have any type.
func newCellTextReader(from arrow.Array) func(row int) string {
	switch c := from.(type) {
	case array.StringLike:
		return c.Value
	case interface{ Value(int) []byte }:
		return func(row int) string { return string(c.Value(row)) }
	}
	return from.ValueStr
}

// newParsingDecoder returns a constructor of decoders that parse the text of each row.
func newParsingDecoder[T any](parse func(text string) (T, error)) func(arrow.Array) cellDecoder {
	return func(from arrow.Array) cellDecoder {
		text := newCellTextReader(from)
		return func(row int, p unsafe.Pointer) (err error) { *(*T)(p), err = parse(text(row)); return err }
	}
}

// typeMismatchError replaces a parser's error with one that names the text and the wanted type.
func typeMismatchError(err error, text, wanted string) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%.100q is not %s", text, wanted)
}

func newIntegerDecoder[T signed | unsigned](from arrow.Array) cellDecoder {
	if integer := format.IntGetter(from); integer != nil {
		return func(row int, p unsafe.Pointer) error { return storeIntegerIfFits[T](integer(row), p) }
	}
	if c, ok := from.(*array.Duration); ok { // count its units, as a query over Parquet does
		return func(row int, p unsafe.Pointer) error { return storeIntegerIfFits[T](int64(c.Value(row)), p) }
	}
	if c, ok := from.(*array.Uint64); ok {
		return func(row int, p unsafe.Pointer) error { return storeIntegerIfFits[T](c.Value(row), p) }
	}
	if float := format.FloatGetter(from); float != nil {
		return func(row int, p unsafe.Pointer) error {
			if f := float(row); f != math.Trunc(f) || f < -(1<<63) || f >= 1<<63 {
				return fmt.Errorf("%v is not an integer", f)
			}
			return storeIntegerIfFits[T](int64(float(row)), p)
		}
	}

	text := newCellTextReader(from)
	return func(row int, p unsafe.Pointer) error {
		digits := strings.TrimSpace(text(row))
		if v, err := strconv.ParseInt(digits, 10, 64); err == nil {
			return storeIntegerIfFits[T](v, p)
		}
		v, err := strconv.ParseUint(digits, 10, 64)
		if err != nil {
			return typeMismatchError(err, text(row), "an integer")
		}
		return storeIntegerIfFits[T](v, p)
	}
}

// storeIntegerIfFits stores an integer as a T, if it fits.
func storeIntegerIfFits[T signed | unsigned, Wide int64 | uint64](v Wide, p unsafe.Pointer) error {
	if Wide(T(v)) != v || (T(v) < 0) != (v < 0) { // the conversion has lost high bits, or changed the sign
		return fmt.Errorf("%d does not fit into %T", v, T(0))
	}
	*(*T)(p) = T(v)
	return nil
}

func newFloatDecoder[T float32 | float64](from arrow.Array) cellDecoder {
	if float := format.FloatGetter(from); float != nil {
		return func(row int, p unsafe.Pointer) (err error) {
			*(*T)(p), err = convertFloatIfFits[T](float(row))
			return err
		}
	}
	if integer := format.IntGetter(from); integer != nil {
		return func(row int, p unsafe.Pointer) error { *(*T)(p) = T(integer(row)); return nil }
	}
	return newParsingDecoder(func(text string) (T, error) {
		v, err := strconv.ParseFloat(strings.TrimSpace(text), 64)
		if err != nil {
			return 0, typeMismatchError(err, text, "a number")
		}
		return convertFloatIfFits[T](v)
	})(from)
}

// convertFloatIfFits returns the nearest T. It fails if a finite number would become infinite.
func convertFloatIfFits[T float32 | float64](v float64) (T, error) {
	if math.IsInf(float64(T(v)), 0) && !math.IsInf(v, 0) {
		return 0, fmt.Errorf("%v does not fit into %T", v, T(0))
	}
	return T(v), nil
}

func newBoolDecoder(from arrow.Array) cellDecoder {
	if c, ok := from.(*array.Boolean); ok {
		return func(row int, p unsafe.Pointer) error { *(*bool)(p) = c.Value(row); return nil }
	}
	return newParsingDecoder(func(text string) (bool, error) {
		v, err := strconv.ParseBool(strings.TrimSpace(text))
		return v, typeMismatchError(err, text, "true or false")
	})(from)
}

func newTimeDecoder(from arrow.Array) cellDecoder {
	switch from.DataType().ID() {
	case arrow.TIMESTAMP, arrow.DATE32, arrow.DATE64:
		at := format.TimeGetter(from)
		return func(row int, p unsafe.Pointer) error { *(*time.Time)(p) = at(row); return nil }
	}
	return newParsingDecoder(parseTime)(from)
}

// parseTime parses a date, with an optional time and offset, as SQL and RFC 3339 write it.
func parseTime(text string) (t time.Time, err error) {
	plain := strings.Replace(strings.TrimSpace(text), "T", " ", 1)
	for _, layout := range []string{time.DateTime, "2006-01-02 15:04", time.DateOnly} {
		for _, offset := range []string{"", "Z07:00", "Z07"} {
			if t, err = time.Parse(layout+offset, plain); err == nil {
				return t, nil
			}
		}
	}
	return t, typeMismatchError(err, text, "a time such as 2006-01-02 15:04:05")
}
