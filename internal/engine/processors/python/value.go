package python

import (
	"math"
	"strconv"
	"strings"
	"unsafe"

	"github.com/millrace/millrace/internal/engine/format"
)

// kind is the Python type of a value, as one bit, so that kinds can form a set.
type kind uint16

const (
	kindNone kind = 0
	kindBool kind = 1 << iota
	kindInt
	kindFloat
	kindDecimal
	kindStr
	kindBytes
	kindDate
	kindTime
	kindNaive // a datetime without a zone
	kindAware // a datetime with a zone
	kindDelta
	kindList
	kindDict
	kindArray // of numpy; its text has the numbers, and its items are its sizes
)

// kindText are the kinds that JSON writes as their text in quotes.
const kindText = kindStr | kindDate | kindTime | kindNaive | kindAware | kindDelta

// tags name the kinds that are pickled as a pair of a tag and a text; see runner.py.
var tags = map[string]kind{
	"\xff:decimal": kindDecimal, "\xff:date": kindDate, "\xff:time": kindTime,
	"\xff:naive": kindNaive, "\xff:aware": kindAware, "\xff:delta": kindDelta,
}

// value is a Python value that a function returned.
type value struct {
	kind  kind
	depth uint16  // of nesting
	dtype dtype   // of an array, or of a number from one
	n     int64   // a bool, an int that fits, or the bits of a float
	text  []byte  // every other scalar; of an int, nil if it fits n
	items []value // of a list; of a dict, each key (a str) and then its value
}

// isInt64 reports whether the value is an int that n holds.
func (v *value) isInt64() bool { return v.kind == kindInt && v.text == nil }

func (v *value) float() float64 { return math.Float64frombits(uint64(v.n)) }

// appendJSON appends the value as JSON. Numbers keep all their digits. NaN and infinity become null.
func (v *value) appendJSON(b []byte) []byte { return v.appendText(b, false) }

// appendText is appendJSON, but with nonFinite it writes NaN and Infinity, as package reader reads them.
func (v *value) appendText(b []byte, nonFinite bool) []byte {
	switch {
	case v.kind == kindNone:
		return append(b, "null"...)
	case v.kind == kindBool:
		return strconv.AppendBool(b, v.n != 0)
	case v.isInt64():
		return strconv.AppendInt(b, v.n, 10)
	case v.kind == kindFloat:
		return v.appendFloat(b, nonFinite)
	case v.kind == kindArray:
		return v.appendArray(b, nonFinite)
	case v.kind == kindInt || v.kind == kindDecimal:
		return append(b, v.text...)
	case v.kind == kindBytes:
		return format.AppendJSONBytes(b, v.text)
	case v.kind&kindText != 0:
		return format.AppendJSONString(b, asString(v.text))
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
		b = v.items[i].appendText(b, nonFinite)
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
	separator := byte('[')
	for i := range v.length() {
		element = v.element(i)
		b, separator = element.appendText(append(b, separator), nonFinite), ','
	}
	return append(b, ']')
}

// plainText returns the value as a key: JSON, but without quotes around a text.
func (v *value) plainText() []byte {
	if v.kind&kindText != 0 {
		return v.text
	}
	text := v.appendJSON(nil)
	if v.kind == kindBytes {
		return []byte(strings.ReplaceAll(string(text[1:len(text)-1]), `\\`, `\`))
	}
	return text
}

// digits returns how many digits an int or a Decimal has before and after its point, in a text
// such as -1.50 or 1E+5. One of the two may be negative.
func (v *value) digits() (whole, scale int) {
	mantissa, exponent, _ := strings.Cut(strings.ToUpper(string(v.text)), "E")
	shift, _ := strconv.ParseInt(exponent, 10, 32)
	before, after, _ := strings.Cut(mantissa, ".")
	scale = len(after) - int(shift)
	return len(strings.TrimLeft(before+after, "-0")) - scale, scale
}

// asString returns text as a string without a copy. The string must not be kept.
func asString(text []byte) string { return unsafe.String(unsafe.SliceData(text), len(text)) }
