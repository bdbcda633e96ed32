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

// kind is the Python type of a value, as one bit, so that kinds can form a set.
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
	kindRows   // an array that stands for all of its rows, so that they are converted together
	kindAbsent // the value of a key that a record lacks
	kindJSON   // a value that is known only as JSON text
	kindArrow  // an Arrow IPC stream
)

// Sets of kinds.
const (
	kindTimes  = kindDate | kindTime | kindNaive | kindAware | kindDelta
	kindText   = kindStr | kindUUID | kindTimes // JSON writes their text in quotes
	kindBinary = kindBytes | kindBytearray
	kindItems  = kindList | kindTuple | kindSet | kindFrozenset
)

// kindNames name the kinds in notes, and in the marks of fields.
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

// standIns describes the values that results.py replaces with other values. It is indexed by the numbers that
// results.py uses.
var standIns = []string{
	2: "has members of an enum, which become their values",
	3: "has paths, which become text",
	4: "has times that Arrow can't hold, which become text",
	5: "has numbers that Arrow can't hold, which become floats",
	6: "has named tuples, which become dicts",
}

// standsForArray is the standIn of a list that replaces an array of objects, or any array if the worker lacks
// numpy.
const standsForArray = 1

// value is a Python value that a function returned.
type value struct {
	kind    kind
	nanos   int32   // a time's fraction of a second
	depth   uint16  // the nesting depth
	dtype   dtype   // the dtype of an array, or of a number taken from an array
	standIn uint8   // an index in standIns, or 0
	n       int64   // a bool, an int that fits, the bits of a float, the seconds of a time since 1970, or 1 for a sorted set
	text    []byte  // any other scalar; nil for an int that fits n
	items   []value // a collection's items; a dict's alternating keys and values; or a time's zone
	array   *ndarray
	from    *arrow.Field // the settled field from which the value was read, or nil
}

// Shared values, which never change.
var noneValue, absentValue = &value{}, &value{kind: kindAbsent}

const daySeconds = 24 * 60 * 60

func (v *value) setTime(t time.Time) { v.n, v.nanos = t.Unix(), int32(t.Nanosecond()) }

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
	t, clock := time.Unix(v.n, int64(v.nanos)).UTC(), time.TimeOnly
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

// isInt64 reports whether the value is an int that n holds.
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
	brackets, separators := "[]", ",,"
	if v.kind == kindDict {
		brackets, separators = "{}", ",:"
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
		if element = v.element(i); i > 0 {
			b = append(b, ',')
		}
		b = element.appendText(b, nonFinite)
	}
	return append(b, ']')
}

// plainText returns the value as a key: JSON, but without quotes around a text.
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

// unscaled returns the digits of an int or a Decimal without its sign and leading zeros, and how many follow the point.
func (v *value) unscaled() (digits string, scale int) {
	mantissa, exponent, _ := strings.Cut(strings.ToUpper(asString(v.appendJSON(nil))), "E")
	shift, _ := strconv.ParseInt(exponent, 10, 32)
	before, after, _ := strings.Cut(mantissa, ".")
	return strings.TrimLeft(before+after, "-0"), len(after) - int(shift)
}

// asString returns text as a string without a copy. The string must not be kept.
func asString(text []byte) string { return unsafe.String(unsafe.SliceData(text), len(text)) }
