package function

import (
	"encoding/json"
	"math"
	"reflect"
	"strconv"
	"time"
	"unicode/utf8"
	"unsafe"

	"github.com/millrace/millrace/internal/base/strictjson"
)

// This file is a shortcut for the most common JSON rows, whose fields are only numbers, booleans, strings, times and
// pointers to them. For such a row, encoding/json spends most of its time on reflection, and on parsing the text of
// each time again. The shortcut writes the same bytes, but only for values whose JSON is their ordinary text. If a value
// needs an escape, an exponent or an error message, it gives up, and leaves the whole row to encoding/json.

// scalarAppender appends the JSON of the value at p. It returns false if encoding/json must write the value.
type scalarAppender func(to []byte, p unsafe.Pointer) (_ []byte, ok bool)

// flatJSONField is a field of a struct that the shortcut can write.
type flatJSONField struct {
	keyAndColon  string
	structOffset uintptr
	appendValue  scalarAppender
	// omittedValue is the JSON of the value that omitempty leaves out, or "" if the field is always written.
	omittedValue string
}

// newFlatJSONFields prepares the shortcut for a struct's fields. It returns nil if any field is unsuitable.
func newFlatJSONFields(fields []strictjson.Field) (flat []flatJSONField) {
	for _, f := range fields {
		appendValue := scalarAppenderForType(f.Type)
		key, err := json.Marshal(f.Key)
		if err != nil || appendValue == nil || len(f.Index) > 1 || f.HasOption("omitzero", "string") {
			return nil
		}

		field := flatJSONField{keyAndColon: string(key) + ":", structOffset: f.Offset, appendValue: appendValue}
		if f.HasOption("omitempty") && f.Type != timeType { // omitempty has no effect on a struct
			zero, _ := appendValue(nil, reflect.New(f.Type).UnsafePointer())
			field.omittedValue = string(zero)
		}
		flat = append(flat, field)
	}
	return flat
}

// appendFlatJSONRow appends the JSON of the struct at p. It returns false if encoding/json must write the row.
func appendFlatJSONRow(to []byte, fields []flatJSONField, p unsafe.Pointer) (_ []byte, ok bool) {
	to = append(to, '{')
	firstMemberStart := len(to)
	for i := range fields {
		f := &fields[i]
		memberStart := len(to)
		if memberStart > firstMemberStart {
			to = append(to, ',')
		}
		to = append(to, f.keyAndColon...)

		valueStart := len(to)
		if to, ok = f.appendValue(to, unsafe.Add(p, f.structOffset)); !ok {
			return to, false
		}
		if string(to[valueStart:]) == f.omittedValue {
			to = to[:memberStart]
		}
	}
	return append(to, '}'), true
}

var scalarAppendersByKind = map[reflect.Kind]scalarAppender{
	reflect.Int: appendJSONInt[int], reflect.Int8: appendJSONInt[int8], reflect.Int16: appendJSONInt[int16],
	reflect.Int32: appendJSONInt[int32], reflect.Int64: appendJSONInt[int64],
	reflect.Uint: appendJSONUint[uint], reflect.Uint8: appendJSONUint[uint8], reflect.Uint16: appendJSONUint[uint16],
	reflect.Uint32: appendJSONUint[uint32], reflect.Uint64: appendJSONUint[uint64],
	reflect.Float32: appendJSONFloat[float32], reflect.Float64: appendJSONFloat[float64],
	reflect.Bool: appendJSONBool, reflect.String: appendUnescapedJSONString,
}

// scalarAppenderForType returns nil if the shortcut doesn't support the type.
func scalarAppenderForType(t reflect.Type) scalarAppender {
	switch {
	case t == timeType:
		return appendJSONTime
	case t.Kind() == reflect.Pointer && t.Elem().Kind() != reflect.Pointer:
		appendTarget := scalarAppenderForType(t.Elem())
		if appendTarget == nil {
			return nil
		}
		return func(to []byte, p unsafe.Pointer) ([]byte, bool) {
			if target := *(*unsafe.Pointer)(p); target != nil {
				return appendTarget(to, target)
			}
			return append(to, "null"...), true
		}
	case t.Kind() == reflect.Pointer, hasOwnJSONForm(t):
		return nil
	}
	return scalarAppendersByKind[t.Kind()]
}

func appendJSONInt[T signed](to []byte, p unsafe.Pointer) ([]byte, bool) {
	return strconv.AppendInt(to, int64(*(*T)(p)), 10), true
}

func appendJSONUint[T unsigned](to []byte, p unsafe.Pointer) ([]byte, bool) {
	return strconv.AppendUint(to, uint64(*(*T)(p)), 10), true
}

func appendJSONBool(to []byte, p unsafe.Pointer) ([]byte, bool) {
	return strconv.AppendBool(to, *(*bool)(p)), true
}

// appendJSONFloat refuses the numbers that need an exponent, NaN, the infinities and the negative zero.
func appendJSONFloat[T float32 | float64](to []byte, p unsafe.Pointer) ([]byte, bool) {
	v := *(*T)(p)
	magnitude := max(v, -v)
	if isDecimal := magnitude >= 1e-6 && magnitude < 1e21; !isDecimal && math.Float64bits(float64(v)) != 0 {
		return to, false
	}
	return strconv.AppendFloat(to, float64(v), 'f', -1, 8*int(unsafe.Sizeof(v))), true
}

// appendUnescapedJSONString refuses a string that needs an escape, or that may be invalid UTF-8.
func appendUnescapedJSONString(to []byte, p unsafe.Pointer) ([]byte, bool) {
	text := *(*string)(p)
	for _, c := range text {
		switch c {
		case '"', '\\', '<', '>', '&', '\u2028', '\u2029', utf8.RuneError:
			return to, false
		}
		if c < ' ' {
			return to, false
		}
	}
	return append(append(append(to, '"'), text...), '"'), true
}

func appendJSONTime(to []byte, p unsafe.Pointer) ([]byte, bool) {
	text, err := (*time.Time)(p).AppendText(append(to, '"'))
	if err != nil {
		return to, false
	}
	return append(text, '"'), true
}
