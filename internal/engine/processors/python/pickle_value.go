package python

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
)

// kind is the Python type of a value. Each type is one bit, so a kind can also be a set of types.
type kind uint32

const (
	kindNone kind = 0
	kindBool kind = 1 << iota
	kindInt
	kindFloat
	kindDecimal
	kindStr
	kindUUID
	kindBytes
	kindBytearray
	kindDate
	kindTime
	kindNaive // a datetime without a zone
	kindAware // a datetime with a zone
	kindDelta
	kindList
	kindTuple
	kindSet
	kindFrozenset
	kindDict
	kindArray  // a numpy array
	kindRows   // an array whose rows are separate values, to be converted in one go
	kindAbsent // the value of a key that a record lacks
	kindJSON   // a value that is known only as JSON text
	kindArrow  // an Arrow IPC stream
)

// Sets of kinds.
const (
	kindTimes  = kindDate | kindTime | kindNaive | kindAware | kindDelta
	kindText   = kindStr | kindUUID | kindTimes // these kinds are written to JSON as strings
	kindBinary = kindBytes | kindBytearray
	kindItems  = kindList | kindTuple | kindSet | kindFrozenset
)

// kindNames gives the name of each kind, for use in notes and in field metadata.
var kindNames = map[kind]string{
	kindBool: "bool", kindInt: "int", kindFloat: "float", kindDecimal: "decimal", kindStr: "str", kindUUID: "UUID",
	kindBytes: "bytes", kindBytearray: "bytearray", kindDate: "date", kindTime: "time", kindNaive: "datetime",
	kindAware: "datetime with a zone", kindDelta: "timedelta", kindList: "list", kindTuple: "tuple", kindSet: "set",
	kindFrozenset: "frozenset", kindDict: "dict", kindArray: "ndarray", kindAbsent: "absent", kindJSON: "JSON",
}

// String lists a set of kinds.
func (k kind) String() string {
	var names []string
	for ; k != 0; k &= k - 1 {
		names = append(names, kindNames[k&-k])
	}
	return strings.Join(names, ", ")
}

// standIns has the note text for each substitution that results.py makes, such as text for a path. The indexes are
// the numbers by which results.py identifies the substitutions.
var standIns = []string{
	2: "has members of an enum, which become their values",
	3: "has paths, which become text",
	4: "has times that Arrow can't hold, which become text",
	5: "has numbers that Arrow can't hold, which become floats",
	6: "has named tuples, which become dicts",
}

// standsForArray is the value of value.standIn for a list that was sent in place of a numpy array. That happens
// for arrays of objects, and for all arrays if the worker lacks numpy.
const standsForArray = 1

// value is a Python value that a function returned.
type value struct {
	kind    kind
	nanos   int32  // a time's fraction of a second
	depth   uint16 // the nesting depth
	dtype   dtype  // the dtype of an array, or of a number taken from an array
	standIn uint8  // if the value replaces another, the index in standIns; otherwise 0
	// n holds a bool, an int that fits in 64 bits, the bits of a float, or a time's seconds since 1970. For a set,
	// it is 1 once the items are sorted.
	n     int64
	text  []byte  // the text of any scalar that n doesn't hold, including a very large int
	items []value // a collection's items; a dict's alternating keys and values; or a time's zone
	array *ndarray
	from  *arrow.Field // the field from which the value was read, if it has an ordinary type
}

// Shared values, which never change.
var noneValue, absentValue = &value{}, &value{kind: kindAbsent}

const daySeconds = 24 * 60 * 60

func (v *value) setTime(t time.Time) {
	v.n = t.Unix()
	v.nanos = int32(t.Nanosecond())
}

// zone returns the zone of a datetime or of an array, as Arrow names it; "" if there is none.
func (v *value) zone() string {
	if len(v.items) == 0 {
		return ""
	}
	return asString(v.items[0].text)
}

// isNaN reports whether the value is NaN, which pandas uses for missing values of any type.
func (v *value) isNaN() bool { return v.kind == kindFloat && math.IsNaN(v.float()) }

// asText returns the text of a value of kindText.
func (v *value) asText() []byte {
	if v.text != nil || v.kind&kindTimes == 0 {
		return v.text
	}
	t := time.Unix(v.n, int64(v.nanos)).UTC()
	clock := time.TimeOnly
	if v.nanos%1000 != 0 {
		clock += ".000000000"
	} else if v.nanos != 0 {
		clock += ".000000"
	}
	switch v.kind {
	case kindDate:
		return t.AppendFormat(nil, time.DateOnly)
	case kindTime:
		return t.AppendFormat(nil, clock)
	case kindNaive:
		return t.AppendFormat(nil, time.DateOnly+" "+clock)
	case kindAware:
		return t.AppendFormat(nil, time.DateOnly+" "+clock+"-07:00")
	}
	return fmt.Appendf(nil, "%d days %d seconds %v microseconds", v.n/daySeconds, v.n%daySeconds, float64(v.nanos)/1000)
}

// isInt64 reports whether the value is an int that fits in 64 bits, and is therefore stored in v.n.
func (v *value) isInt64() bool { return v.kind == kindInt && v.text == nil }

func (v *value) float() float64 { return math.Float64frombits(uint64(v.n)) }

// appendJSON appends the value as JSON. Numbers keep all their digits. NaN and infinity become null.
func (v *value) appendJSON(b []byte) []byte { return v.appendText(b, false) }

// appendText is like appendJSON, but if nonFinite is set, it writes NaN and Infinity in the form that package
// reader accepts.
func (v *value) appendText(b []byte, nonFinite bool) []byte {
	switch {
	case v.kind == kindNone, v.kind == kindAbsent:
		return append(b, "null"...)
	case v.kind == kindBool:
		return strconv.AppendBool(b, v.n != 0)
	case v.isInt64():
		return strconv.AppendInt(b, v.n, 10)
	case v.kind == kindFloat:
		return v.appendFloat(b, nonFinite)
	case v.kind == kindArray:
		return v.appendArray(b, nonFinite)
	case v.kind&(kindInt|kindDecimal|kindJSON) != 0:
		return append(b, v.text...)
	case v.kind&kindBinary != 0:
		return format.AppendJSONBytes(b, v.text)
	case v.kind&kindText != 0:
		return format.AppendJSONString(b, asString(v.asText()))
	}
	brackets := "[]"
	separators := ",,"
	if v.kind == kindDict {
		brackets = "{}"
		separators = ",:"
	}
	b = append(b, brackets[0])
	for i := range v.items {
		if i > 0 {
			b = append(b, separators[i%2])
		}
		if v.kind == kindDict && i%2 == 0 {
			b = format.AppendJSONString(b, asString(v.items[i].plainText()))
		} else {
			b = v.items[i].appendText(b, nonFinite)
		}
	}
	return append(b, brackets[1])
}

func (v *value) appendFloat(b []byte, nonFinite bool) []byte {
	switch f := v.float(); {
	case nonFinite && math.IsNaN(f):
		return append(b, "NaN"...)
	case nonFinite && math.IsInf(f, 1):
		return append(b, "Infinity"...)
	case nonFinite && math.IsInf(f, -1):
		return append(b, "-Infinity"...)
	case v.dtype == dtypeFloat32:
		return format.AppendJSONFloat32(b, f)
	default:
		return format.AppendJSONFloat(b, f)
	}
}

func (v *value) appendArray(b []byte, nonFinite bool) []byte {
	var element value
	b = append(b, '[')
	for i := range v.length() {
		element = v.element(i)
		if i > 0 {
			b = append(b, ',')
		}
		b = element.appendText(b, nonFinite)
	}
	return append(b, ']')
}

// plainText returns the value as text for use as a key. That is the value's JSON, except that a string has no
// quotes.
func (v *value) plainText() []byte {
	if v.kind&kindText != 0 {
		return v.asText()
	}
	text := v.appendJSON(nil)
	if v.kind == kindBytes {
		return []byte(strings.ReplaceAll(string(text[1:len(text)-1]), `\\`, `\`))
	}
	return text
}

// digits returns how many digits an int or a Decimal has before and after the point. For a text such as 1E+5, one
// of the two counts may be negative.
func (v *value) digits() (whole, scale int) {
	digits, scale := v.unscaled()
	return len(digits) - scale, scale
}

// unscaled returns the digits of an int or a Decimal, without the sign and leading zeros. The scale is the number
// of digits after the decimal point.
func (v *value) unscaled() (digits string, scale int) {
	mantissa, exponent, _ := strings.Cut(strings.ToUpper(asString(v.appendJSON(nil))), "E")
	shift, _ := strconv.ParseInt(exponent, 10, 32)
	before, after, _ := strings.Cut(mantissa, ".")
	return strings.TrimLeft(before+after, "-0"), len(after) - int(shift)
}

// asString returns text as a string without a copy. The string must not be kept.
func asString(text []byte) string { return unsafe.String(unsafe.SliceData(text), len(text)) }
