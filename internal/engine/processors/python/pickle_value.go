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

// pyKind is the Python type of a value. Each type is one bit, so a pyKind can also be a set of types.
type pyKind uint32

const (
	kindNone pyKind = 0
	kindBool pyKind = 1 << iota
	kindInt
	kindFloat
	kindDecimal
	kindStr
	kindUUID
	kindBytes
	kindBytearray
	kindDate
	kindTime
	kindNaiveDatetime // a datetime without a zone
	kindAwareDatetime // a datetime with a zone
	kindTimedelta
	kindList
	kindTuple
	kindSet
	kindFrozenset
	kindDict
	kindNumpyArray  // a numpy array
	kindNumpyColumn // an array whose rows are separate values, to be converted in one go
	kindAbsentKey   // the value of a key that a record lacks
	kindJSON        // a value that is known only as JSON text
	kindArrowStream // an Arrow IPC stream
)

// Sets of kinds.
const (
	datetimeKinds = kindNaiveDatetime | kindAwareDatetime
	temporalKinds = kindDate | kindTime | datetimeKinds | kindTimedelta
	textKinds     = kindStr | kindUUID | temporalKinds // these kinds are written to JSON as strings
	binaryKinds   = kindBytes | kindBytearray
	listLikeKinds = kindList | kindTuple | kindSet | kindFrozenset
)

// kindNames gives the name of each kind, for use in notes and in field metadata.
var kindNames = map[pyKind]string{
	kindBool: "bool", kindInt: "int", kindFloat: "float", kindDecimal: "decimal", kindStr: "str", kindUUID: "UUID",
	kindBytes: "bytes", kindBytearray: "bytearray", kindDate: "date", kindTime: "time", kindNaiveDatetime: "datetime",
	kindAwareDatetime: "datetime with a zone", kindTimedelta: "timedelta", kindList: "list", kindTuple: "tuple", kindSet: "set",
	kindFrozenset: "frozenset", kindDict: "dict", kindNumpyArray: "ndarray", kindAbsentKey: "absent", kindJSON: "JSON",
}

// String lists a set of kinds.
func (k pyKind) String() string {
	var names []string
	for ; k != 0; k &= k - 1 { // visit the lowest set bit, and clear it
		names = append(names, kindNames[k&-k])
	}
	return strings.Join(names, ", ")
}

// substitutionMessages has the note text for each substitution that results.py makes, such as text for a path. The
// indexes are the numbers by which results.py identifies the substitutions.
var substitutionMessages = []string{
	2: "has members of an enum, which become their values",
	3: "has paths, which become text",
	4: "has times that Arrow can't hold, which become text",
	5: "has numbers that Arrow can't hold, which become floats",
	6: "has named tuples, which become dicts",
}

// substitutionListForArray is the value of pyValue.substitution for a list that was sent in place of a numpy array.
// That happens for arrays of objects, and for all arrays if the worker lacks numpy.
const substitutionListForArray = 1

// pyValue is a Python value that a function returned. It is a tagged union in which kind determines the fields that are
// used, so that decoding needs no allocation per value. The zero value is None.
type pyValue struct {
	kind         pyKind
	nanos        int32  // a time's fraction of a second
	nestingDepth uint16 // how many levels of collections the value contains
	dtype        dtype  // the dtype of an array, or of a number taken from an array
	substitution uint8  // if the value replaces another, the index in substitutionMessages; otherwise 0
	// scalarBits holds a bool, an int that fits in 64 bits, the bits of a float, or a time's seconds since 1970. For a
	// set, it is 1 once the items are sorted.
	scalarBits  int64
	text        []byte    // the text of any scalar that scalarBits doesn't hold, including a very large int
	items       []pyValue // a collection's items; a dict's alternating keys and values; or a time's zone
	array       *ndarray
	sourceField *arrow.Field // the field from which the value was read, if it has an ordinary type
}

// Shared values, which never change.
var noneValue, absentValue = &pyValue{}, &pyValue{kind: kindAbsentKey}

const secondsPerDay = 24 * 60 * 60

func (v *pyValue) setTime(t time.Time) {
	v.scalarBits = t.Unix()
	v.nanos = int32(t.Nanosecond())
}

// timeZone returns the zone of a datetime or of an array, as Arrow names it; "" if there is none.
func (v *pyValue) timeZone() string {
	if len(v.items) == 0 {
		return ""
	}
	return unsafeString(v.items[0].text)
}

// isNaN reports whether the value is NaN, which pandas uses for missing values of any type.
func (v *pyValue) isNaN() bool { return v.kind == kindFloat && math.IsNaN(v.float()) }

// asText returns the text of a value of textKinds.
func (v *pyValue) asText() []byte {
	if v.text != nil || v.kind&temporalKinds == 0 {
		return v.text
	}

	t := time.Unix(v.scalarBits, int64(v.nanos)).UTC()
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
	case kindNaiveDatetime:
		return t.AppendFormat(nil, time.DateOnly+" "+clock)
	case kindAwareDatetime:
		return t.AppendFormat(nil, time.DateOnly+" "+clock+"-07:00")
	}
	days, seconds := v.scalarBits/secondsPerDay, v.scalarBits%secondsPerDay
	return fmt.Appendf(nil, "%d days %d seconds %v microseconds", days, seconds, float64(v.nanos)/1000)
}

// isInt64 reports whether the value is an int that fits in 64 bits, and is therefore stored in scalarBits.
func (v *pyValue) isInt64() bool { return v.kind == kindInt && v.text == nil }

func (v *pyValue) float() float64 { return math.Float64frombits(uint64(v.scalarBits)) }

// appendJSON appends the value as JSON. Numbers keep all their digits. NaN and infinity become null.
func (v *pyValue) appendJSON(b []byte) []byte { return v.appendExtendedJSON(b, false) }

// appendExtendedJSON is like appendJSON, but if nonFinite is set, it writes NaN and Infinity in the form that package
// textreader accepts.
func (v *pyValue) appendExtendedJSON(b []byte, nonFinite bool) []byte {
	switch {
	case v.kind == kindNone, v.kind == kindAbsentKey:
		return append(b, "null"...)
	case v.kind == kindBool:
		return strconv.AppendBool(b, v.scalarBits != 0)
	case v.isInt64():
		return strconv.AppendInt(b, v.scalarBits, 10)
	case v.kind == kindFloat:
		return v.appendFloat(b, nonFinite)
	case v.kind == kindNumpyArray:
		return v.appendArray(b, nonFinite)
	case v.kind&(kindInt|kindDecimal|kindJSON) != 0:
		return append(b, v.text...)
	case v.kind&binaryKinds != 0:
		return format.AppendJSONBytes(b, v.text)
	case v.kind&datetimeKinds != 0:
		return format.AppendJSONString(b, format.TimestampTextForJSON(unsafeString(v.asText())))
	case v.kind&textKinds != 0:
		return format.AppendJSONString(b, unsafeString(v.asText()))
	}

	// The value is a collection. A dict's keys and values alternate, so a colon precedes each item at an odd index.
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
		if v.kind == kindDict && i%2 == 0 && v.items[i].kind&textKinds == 0 {
			b = format.AppendJSONString(b, unsafeString(v.items[i].keyText()))
		} else {
			b = v.items[i].appendExtendedJSON(b, nonFinite)
		}
	}
	return append(b, brackets[1])
}

func (v *pyValue) appendFloat(b []byte, nonFinite bool) []byte {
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

func (v *pyValue) appendArray(b []byte, nonFinite bool) []byte {
	var element pyValue
	b = append(b, '[')
	for i := range v.arrayLength() {
		element = v.arrayRow(i)
		if i > 0 {
			b = append(b, ',')
		}
		b = element.appendExtendedJSON(b, nonFinite)
	}
	return append(b, ']')
}

// keyText returns the value as text for use as a key. That is the value's JSON, except that a string has no
// quotes.
func (v *pyValue) keyText() []byte {
	if v.kind&textKinds != 0 {
		return v.asText()
	}
	text := v.appendJSON(nil)
	if v.kind == kindBytes {
		return []byte(strings.ReplaceAll(string(text[1:len(text)-1]), `\\`, `\`))
	}
	return text
}

// digitCounts returns how many digits an int or a Decimal has before and after the point. For a text such as 1E+5, one
// of the two counts may be negative.
func (v *pyValue) digitCounts() (whole, scale int) {
	digits, scale := v.unscaledDigits()
	return len(digits) - scale, scale
}

// unscaledDigits returns the digits of an int or a Decimal, without the sign and leading zeros. The scale is the number
// of digits after the decimal point.
func (v *pyValue) unscaledDigits() (digits string, scale int) {
	mantissa, exponent, _ := strings.Cut(strings.ToUpper(unsafeString(v.appendJSON(nil))), "E")
	shift, _ := strconv.ParseInt(exponent, 10, 32)
	before, after, _ := strings.Cut(mantissa, ".")
	return strings.TrimLeft(before+after, "-0"), len(after) - int(shift)
}

// unsafeString returns text as a string without a copy. The string must not be kept.
func unsafeString(text []byte) string { return unsafe.String(unsafe.SliceData(text), len(text)) }
