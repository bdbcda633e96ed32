package function

import (
	"encoding"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"reflect"
	"strconv"
	"strings"
	"time"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format"
)

// kind converts values of one Go type to a column, and back.
type kind struct {
	arrow arrow.DataType
	// append adds the value at p to a builder. The builder must have this kind's Arrow type.
	append func(to array.Builder, p unsafe.Pointer) error
	// setter returns a setter that reads the given column. The column may have any Arrow type, as long as its
	// values fit the Go type.
	setter func(from arrow.Array) setter
	// nullable says that NULL becomes the zero value.
	nullable bool
}

// setter reads one row of a column, and stores the value at p. p must point to a zero value.
type setter func(row int, p unsafe.Pointer) error

var errNull = errors.New("is null; make the field a pointer to allow that")

// set returns the setter for a column, with a check for NULL.
func (k kind) set(from arrow.Array) setter {
	set := k.setter(from)
	if from.NullN() == 0 {
		return set
	}
	return func(row int, p unsafe.Pointer) error {
		switch {
		case !from.IsNull(row):
			return set(row, p)
		case k.nullable:
			return nil
		}
		return errNull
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

var numbers = map[reflect.Kind]kind{
	reflect.Int:     numberKind[int, int64](integers[int]),
	reflect.Int8:    numberKind[int8, int8](integers[int8]),
	reflect.Int16:   numberKind[int16, int16](integers[int16]),
	reflect.Int32:   numberKind[int32, int32](integers[int32]),
	reflect.Int64:   numberKind[int64, int64](integers[int64]),
	reflect.Uint:    numberKind[uint, uint64](integers[uint]),
	reflect.Uint8:   numberKind[uint8, uint8](integers[uint8]),
	reflect.Uint16:  numberKind[uint16, uint16](integers[uint16]),
	reflect.Uint32:  numberKind[uint32, uint32](integers[uint32]),
	reflect.Uint64:  numberKind[uint64, uint64](integers[uint64]),
	reflect.Float32: numberKind[float32, float32](floats[float32]),
	reflect.Float64: numberKind[float64, float64](floats[float64]),
}

var (
	timeType    = reflect.TypeFor[time.Time]()
	marshaler   = reflect.TypeFor[encoding.TextMarshaler]()
	unmarshaler = reflect.TypeFor[encoding.TextUnmarshaler]()
)

// kindOf returns the kind for a Go type. If no column type corresponds to the Go type, values are written as JSON.
func kindOf(t reflect.Type) kind {
	switch k, isNumber := numbers[t.Kind()]; {
	case t == timeType:
		return kind{arrow: &arrow.TimestampType{Unit: arrow.Microsecond, TimeZone: "UTC"}, append: appendTime, setter: times}
	case t.Kind() == reflect.Pointer:
		return pointerKind(t.Elem())
	case reflect.PointerTo(t).Implements(unmarshaler) && reflect.PointerTo(t).Implements(marshaler):
		return textKind(t)
	case t.Implements(reflect.TypeFor[json.Marshaler]()):
	case isNumber:
		return k
	case t.Kind() == reflect.Bool:
		return kind{arrow: arrow.FixedWidthTypes.Boolean, append: appendPlain[bool], setter: bools}
	case t.Kind() == reflect.String:
		return kind{
			arrow.BinaryTypes.String,
			appendPlain[string],
			parsed(func(text string) (string, error) { return strings.Clone(text), nil }),
			true,
		}
	case t.Kind() == reflect.Slice && t.Elem().Kind() == reflect.Uint8:
		return kind{arrow.BinaryTypes.Binary, appendBytes, parsed(func(text string) ([]byte, error) { return []byte(text), nil }), true}
	}
	return encodedKind(t, arrow.BinaryTypes.String, json.Marshal, func(v any, text []byte) error { return json.Unmarshal(text, v) })
}

func numberKind[T signed | unsigned | ~float32 | ~float64, Stored arrow.NumericType](setter func(arrow.Array) setter) kind {
	return kind{arrow: arrow.GetDataType[Stored](), setter: setter, append: func(to array.Builder, p unsafe.Pointer) error {
		to.(appender[Stored]).Append(Stored(*(*T)(p)))
		return nil
	}}
}

func pointerKind(t reflect.Type) kind {
	k := kindOf(t)
	return kind{k.arrow,
		func(to array.Builder, p unsafe.Pointer) error {
			if v := *(*unsafe.Pointer)(p); v != nil {
				return k.append(to, v)
			}
			to.AppendNull()
			return nil
		},
		func(from arrow.Array) setter {
			set := k.setter(from)
			return func(row int, p unsafe.Pointer) error {
				*(*unsafe.Pointer)(p) = reflect.New(t).UnsafePointer()
				return set(row, *(*unsafe.Pointer)(p))
			}
		}, true}
}

func textKind(t reflect.Type) kind {
	return encodedKind(t, arrow.BinaryTypes.String, encoding.TextMarshaler.MarshalText, encoding.TextUnmarshaler.UnmarshalText)
}

// encodedKind returns the kind for a type that is stored as text or bytes. The encode and decode functions get a
// pointer to the value.
func encodedKind[E, D any](t reflect.Type, stored arrow.DataType, encode func(E) ([]byte, error), decode func(D, []byte) error) kind {
	return kind{arrow: stored,
		append: func(to array.Builder, p unsafe.Pointer) error {
			b, err := encode(reflect.NewAt(t, p).Interface().(E))
			if text, ok := to.(*array.StringBuilder); ok {
				to = text.BinaryBuilder
			}
			to.(*array.BinaryBuilder).Append(b)
			return err
		},
		setter: func(from arrow.Array) setter {
			text := textsOf(from)
			return func(row int, p unsafe.Pointer) error {
				return decode(reflect.NewAt(t, p).Interface().(D), []byte(text(row)))
			}
		}}
}

func appendPlain[T any](to array.Builder, p unsafe.Pointer) error {
	to.(appender[T]).Append(*(*T)(p))
	return nil
}

func appendBytes(to array.Builder, p unsafe.Pointer) error {
	if *(*[]byte)(p) == nil {
		to.AppendNull()
		return nil
	}
	return appendPlain[[]byte](to, p)
}

func appendTime(to array.Builder, p unsafe.Pointer) error {
	to.(*array.TimestampBuilder).Append(arrow.Timestamp((*time.Time)(p).UnixMicro()))
	return nil
}

// textsOf returns a function that reads a row of the column as text. The column may have any type.
func textsOf(from arrow.Array) func(row int) string {
	switch c := from.(type) {
	case array.StringLike:
		return c.Value
	case interface{ Value(int) []byte }:
		return func(row int) string { return string(c.Value(row)) }
	}
	return from.ValueStr
}

// parsed makes setters that parse the text of each row.
func parsed[T any](parse func(text string) (T, error)) func(arrow.Array) setter {
	return func(from arrow.Array) setter {
		text := textsOf(from)
		return func(row int, p unsafe.Pointer) (err error) { *(*T)(p), err = parse(text(row)); return err }
	}
}

// misfit replaces a parser's error with one that names the text and the wanted type.
func misfit(err error, text, wanted string) error {
	if err == nil {
		return nil
	}
	return fmt.Errorf("%.100q is not %s", text, wanted)
}

func integers[T signed | unsigned](from arrow.Array) setter {
	if integer := format.Integers(from); integer != nil {
		return func(row int, p unsafe.Pointer) error { return narrow[T](integer(row), p) }
	}
	if c, ok := from.(*array.Uint64); ok {
		return func(row int, p unsafe.Pointer) error { return narrow[T](c.Value(row), p) }
	}
	if float := format.Floats(from); float != nil {
		return func(row int, p unsafe.Pointer) error {
			if f := float(row); f != math.Trunc(f) || f < -(1<<63) || f >= 1<<63 {
				return fmt.Errorf("%v is not an integer", f)
			}
			return narrow[T](int64(float(row)), p)
		}
	}
	text := textsOf(from)
	return func(row int, p unsafe.Pointer) error {
		digits := strings.TrimSpace(text(row))
		if v, err := strconv.ParseInt(digits, 10, 64); err == nil {
			return narrow[T](v, p)
		}
		v, err := strconv.ParseUint(digits, 10, 64)
		if err != nil {
			return misfit(err, text(row), "an integer")
		}
		return narrow[T](v, p)
	}
}

// narrow stores an integer as a T, if it fits.
func narrow[T signed | unsigned, Wide int64 | uint64](v Wide, p unsafe.Pointer) error {
	if Wide(T(v)) != v || (T(v) < 0) != (v < 0) {
		return fmt.Errorf("%d does not fit into %T", v, T(0))
	}
	*(*T)(p) = T(v)
	return nil
}

func floats[T float32 | float64](from arrow.Array) setter {
	if float := format.Floats(from); float != nil {
		return func(row int, p unsafe.Pointer) (err error) { *(*T)(p), err = round[T](float(row)); return err }
	}
	if integer := format.Integers(from); integer != nil {
		return func(row int, p unsafe.Pointer) error { *(*T)(p) = T(integer(row)); return nil }
	}
	return parsed(func(text string) (T, error) {
		v, err := strconv.ParseFloat(strings.TrimSpace(text), 64)
		if err != nil {
			return 0, misfit(err, text, "a number")
		}
		return round[T](v)
	})(from)
}

// round returns the nearest T. It fails if a finite number would become infinite.
func round[T float32 | float64](v float64) (T, error) {
	if math.IsInf(float64(T(v)), 0) && !math.IsInf(v, 0) {
		return 0, fmt.Errorf("%v does not fit into %T", v, T(0))
	}
	return T(v), nil
}

func bools(from arrow.Array) setter {
	if c, ok := from.(*array.Boolean); ok {
		return func(row int, p unsafe.Pointer) error { *(*bool)(p) = c.Value(row); return nil }
	}
	return parsed(func(text string) (bool, error) {
		v, err := strconv.ParseBool(strings.TrimSpace(text))
		return v, misfit(err, text, "true or false")
	})(from)
}

func times(from arrow.Array) setter {
	switch from.DataType().ID() {
	case arrow.TIMESTAMP, arrow.DATE32, arrow.DATE64:
		at := format.Times(from)
		return func(row int, p unsafe.Pointer) error { *(*time.Time)(p) = at(row); return nil }
	}
	return parsed(parseTime)(from)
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
	return t, misfit(err, text, "a time such as 2006-01-02 15:04:05")
}
