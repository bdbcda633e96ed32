package python

import (
	"encoding/binary"
	"math"
	"math/big"
	"strconv"
	"strings"

	"github.com/millrace/millrace/worker/format"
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
	n     int64   // a bool, an int that fits, or the bits of a float
	text  []byte  // every other scalar; of an int, nil if it fits n
	items []value // of a list; of a dict, each key (a str) and then its value
}

func floatValue(f float64) value {
	if math.IsNaN(f) || math.IsInf(f, 0) {
		return value{}
	}
	return value{kind: kindFloat, n: int64(math.Float64bits(f))}
}

func intValue(v *big.Int) value {
	if v.IsInt64() {
		return value{kind: kindInt, n: v.Int64()}
	}
	return value{kind: kindInt, text: v.Append(nil, 10)}
}

func (v *value) float() float64 { return math.Float64frombits(uint64(v.n)) }

// isInt64 reports whether the value is an int that n holds.
func (v *value) isInt64() bool { return v.kind == kindInt && v.text == nil }

// appendJSON appends the value as JSON. Numbers keep all their digits.
func (v *value) appendJSON(b []byte) []byte {
	switch {
	case v.kind == kindNone:
		return append(b, "null"...)
	case v.kind == kindBool:
		return strconv.AppendBool(b, v.n != 0)
	case v.isInt64():
		return strconv.AppendInt(b, v.n, 10)
	case v.kind == kindFloat:
		return format.AppendJSONFloat(b, v.float())
	case v.kind == kindInt || v.kind == kindDecimal:
		return append(b, v.text...)
	case v.kind == kindBytes:
		return format.AppendJSONBytes(b, v.text)
	case v.kind&kindText != 0:
		return format.AppendJSONString(b, string(v.text))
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
		b = v.items[i].appendJSON(b)
	}
	return append(b, brackets[1])
}

// plainText returns the value as a VARCHAR: JSON, but without quotes around a text.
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

// value appends a value in the form that decoder reads.
func (p pickle) value(v *value) pickle {
	switch v.kind {
	case kindNone:
		return p.none()
	case kindBool:
		return p.boolean(v.n != 0)
	case kindFloat:
		return binary.BigEndian.AppendUint64(append(p, 'G'), uint64(v.n))
	case kindStr:
		return p.text(string(v.text))
	case kindBytes:
		return p.bytes(v.text)
	case kindList:
		return append(append(p, ']', '(').values(v.items), 'e')
	case kindDict:
		return append(append(p, '}', '(').values(v.items), 'u')
	case kindInt:
		if v.isInt64() {
			return p.integer(v.n)
		}
		return append(append(append(p, 'L'), v.text...), '\n')
	}
	for tag, k := range tags {
		if k == v.kind {
			p = p.bytes([]byte(tag))
		}
	}
	return append(p.text(string(v.text)), 0x86)
}

func (p pickle) values(items []value) pickle {
	for i := range items {
		p = p.value(&items[i])
	}
	return p
}

// number is a decimal number: its digits, divided by ten to the power of its scale.
type number struct {
	negative bool
	digits   string // without leading zeros; empty for zero
	scale    int
}

// parseNumber parses a number such as -1.50 or 1E+5.
func parseNumber(text string) (n number, ok bool) {
	if at := strings.IndexAny(text, "eE"); at >= 0 {
		exponent, err := strconv.ParseInt(text[at+1:], 10, 32)
		if err != nil {
			return n, false
		}
		text, n.scale = text[:at], -int(exponent)
	}
	if text, n.negative = strings.CutPrefix(text, "-"); !n.negative {
		text = strings.TrimPrefix(text, "+")
	}
	whole, fraction, _ := strings.Cut(text, ".")
	digits := whole + fraction
	n.digits, n.scale = strings.TrimLeft(digits, "0"), n.scale+len(fraction)
	return n, digits != "" && strings.Trim(digits, "0123456789") == ""
}

// scaled returns the number times ten to the power of scale. It fails if the result has a
// fraction, or more digits than precision.
func (n number) scaled(precision, scale int) (*big.Int, bool) {
	digits := strings.TrimRight(n.digits, "0")
	if digits == "" {
		return new(big.Int), true
	}
	zeros := len(n.digits) - len(digits) + scale - n.scale
	if zeros < 0 || len(digits)+zeros > precision {
		return nil, false
	}
	v, ok := new(big.Int).SetString(digits+strings.Repeat("0", zeros), 10)
	if n.negative {
		v.Neg(v)
	}
	return v, ok
}
