package python

import (
	"bytes"
	"fmt"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/decimal128"

	"github.com/millrace/millrace/worker/reader"
)

// writer reports whether a value fits a column without loss. With keep it also appends the
// value; after a misfit the column is then unusable.
type writer func(v *value, keep bool) bool

// newWriter makes the writer for a builder of the field's type. With anyCase, keys match
// the fields of a STRUCT in upper or lower case.
func newWriter(f arrow.Field, b array.Builder, anyCase bool) writer {
	write := nestedWriter(f, b, anyCase)
	if write == nil {
		write = scalarWriter(f, b)
	}
	return func(v *value, keep bool) bool {
		if v.kind != kindNone {
			return write(v, keep)
		}
		if keep {
			b.AppendNull()
		}
		return true
	}
}

// nestedWriter returns nil for a type that isn't nested.
func nestedWriter(f arrow.Field, b array.Builder, anyCase bool) writer {
	collection := func(k kind, begin func(bool), fits func(*value) bool, items ...writer) writer {
		return func(v *value, keep bool) bool {
			if v.kind != k || fits != nil && !fits(v) {
				return false
			}
			if keep {
				begin(true)
			}
			for i := range v.items {
				if !items[i%len(items)](&v.items[i], keep) {
					return false
				}
			}
			return true
		}
	}
	switch t := f.Type.(type) {
	case *arrow.ListType:
		b := b.(*array.ListBuilder)
		return collection(kindList, b.Append, nil, newWriter(t.ElemField(), b.ValueBuilder(), anyCase))
	case *arrow.FixedSizeListType:
		b, complete := b.(*array.FixedSizeListBuilder), func(v *value) bool { return len(v.items) == int(t.Len()) }
		return collection(kindList, b.Append, complete, newWriter(t.ElemField(), b.ValueBuilder(), anyCase))
	case *arrow.MapType:
		b := b.(*array.MapBuilder)
		return collection(kindDict, b.Append, nil, newWriter(t.KeyField(), b.KeyBuilder(), anyCase), newWriter(t.ItemField(), b.ItemBuilder(), anyCase))
	case *arrow.StructType:
		b := b.(*array.StructBuilder)
		fields := newFields(t.Fields(), b.FieldBuilder, anyCase)
		return func(v *value, keep bool) bool {
			if keep {
				b.Append(true)
			}
			return v.kind == kindDict && fields.write(v, keep) < 0
		}
	}
	return nil
}

// fields writes dicts to the columns of a row, or to the fields of a STRUCT.
type fields struct {
	names   []string
	index   map[string]int
	anyCase bool
	writers []writer
	values  []*value // of the last dict, by field
	none    value
}

func newFields(list []arrow.Field, builder func(int) array.Builder, anyCase bool) *fields {
	f := &fields{index: map[string]int{}, anyCase: anyCase, values: make([]*value, len(list))}
	for i, field := range list {
		f.names, f.writers = append(f.names, field.Name), append(f.writers, newWriter(field, builder(i), anyCase))
		f.index[f.key(field.Name)] = i
	}
	return f
}

func (f *fields) key(name string) string {
	if f.anyCase {
		return strings.ToLower(name)
	}
	return name
}

// write writes a dict, and returns the first field that it doesn't fit, or -1. A missing key
// is NULL, and other keys are ignored.
func (f *fields) write(dict *value, keep bool) (misfit int) {
	for i := range f.values {
		f.values[i] = &f.none
	}
	for i := 0; i < len(dict.items); i += 2 {
		name, v := dict.items[i].text, &dict.items[i+1]
		if i/2 < len(f.names) && f.names[i/2] == string(name) {
			f.values[i/2] = v
		} else if at, ok := f.index[f.key(string(name))]; ok && (f.values[at] == &f.none || f.names[at] == string(name)) {
			f.values[at] = v
		}
	}
	for i, write := range f.writers {
		if !write(f.values[i], keep) {
			return i
		}
	}
	return -1
}

// scalar makes a writer of a conversion.
func scalar[T any](add func(T), convert func(*value) (T, bool)) writer {
	return func(v *value, keep bool) bool {
		converted, ok := convert(v)
		if ok && keep {
			add(converted)
		}
		return ok
	}
}

func scalarWriter(f arrow.Field, b array.Builder) writer {
	switch b := b.(type) {
	case *array.StringBuilder:
		return textWriter(f, b.BinaryBuilder)
	case *array.BinaryBuilder:
		return textWriter(f, b)
	case *array.BooleanBuilder:
		return scalar(b.Append, toBool)
	case *array.Int8Builder:
		return scalar(b.Append, toInt)
	case *array.Int16Builder:
		return scalar(b.Append, toInt)
	case *array.Int32Builder:
		return scalar(b.Append, toInt)
	case *array.Int64Builder:
		return scalar(b.Append, toInt)
	case *array.Uint8Builder:
		return scalar(b.Append, toInt)
	case *array.Uint16Builder:
		return scalar(b.Append, toInt)
	case *array.Uint32Builder:
		return scalar(b.Append, toInt)
	case *array.Uint64Builder:
		return scalar(b.Append, toInt)
	case *array.Float32Builder:
		return scalar(b.Append, toFloat)
	case *array.Float64Builder:
		return scalar(b.Append, toFloat)
	case *array.Decimal128Builder:
		return scalar(b.Append, toDecimal(f.Type.(*arrow.Decimal128Type)))
	case *array.Date32Builder:
		return scalar(b.Append, toDate)
	case *array.Time64Builder:
		return scalar(b.Append, toTime)
	case *array.TimestampBuilder:
		return scalar(b.Append, toTimestamp(f.Type.(*arrow.TimestampType)))
	case *array.MonthDayNanoIntervalBuilder:
		return scalar(b.Append, toInterval)
	}
	panic(fmt.Sprintf("no writer for the type %s", f.Type))
}

// textWriter writes JSON, VARCHAR, BLOB, or pickles.
func textWriter(f arrow.Field, b *array.BinaryBuilder) writer {
	var text []byte
	convert := (*value).plainText
	switch {
	case f.Metadata.Equal(reader.JSONText):
		convert = func(v *value) []byte { text = v.appendJSON(text[:0]); return text }
	case f.Metadata.Equal(pickled):
		convert = func(v *value) []byte { text = append(pickle(text[:0]).value(v), '.'); return text }
	case f.Type.ID() == arrow.BINARY:
		return scalar(b.Append, func(v *value) ([]byte, bool) { return v.text, v.kind == kindBytes || v.kind == kindStr })
	}
	return func(v *value, keep bool) bool {
		if keep {
			b.Append(convert(v))
		}
		return true
	}
}

func toBool(v *value) (truth, ok bool) {
	if v.kind == kindStr {
		truth, err := strconv.ParseBool(string(v.text))
		return truth, err == nil
	}
	return v.n == 1, (v.kind == kindBool || v.isInt64()) && (v.n == 0 || v.n == 1)
}

// numberText returns a number, or a str that may hold one, as text.
func numberText(v *value) (string, bool) {
	if v.kind == kindBool {
		return strconv.FormatInt(v.n, 10), true
	}
	return string(bytes.TrimSpace(v.plainText())), v.kind&(kindInt|kindFloat|kindDecimal|kindStr) != 0
}

// exact returns a number times ten to the power of scale, if that is a whole number.
func exact(v *value, precision, scale int) (*big.Int, bool) {
	text, numeric := numberText(v)
	n, ok := parseNumber(text)
	if !numeric || !ok {
		return nil, false
	}
	return n.scaled(precision, scale)
}

func toInt[T int8 | int16 | int32 | int64 | uint8 | uint16 | uint32 | uint64](v *value) (T, bool) {
	n := v.n
	if !v.isInt64() {
		whole, ok := exact(v, maxDigits, 0)
		if !ok {
			return 0, false
		}
		if !whole.IsInt64() {
			u := whole.Uint64()
			return T(u), whole.IsUint64() && T(u) > 0 && uint64(T(u)) == u
		}
		n = whole.Int64()
	}
	return T(n), int64(T(n)) == n && (T(n) < 0) == (n < 0)
}

// toFloat returns the nearest floating-point number.
func toFloat[T float32 | float64](v *value) (T, bool) {
	f := v.float()
	if v.kind != kindFloat {
		text, numeric := numberText(v)
		var err error
		if f, err = strconv.ParseFloat(text, 64); !numeric || err != nil || strings.ContainsAny(text, "_xX") {
			return 0, false
		}
	}
	return T(f), math.IsInf(float64(T(f)), 0) == math.IsInf(f, 0)
}

// toDecimal ignores the noise in a float's last digits, so that 0.1 + 0.2 is 0.3.
func toDecimal(t *arrow.Decimal128Type) func(*value) (decimal128.Num, bool) {
	return func(v *value) (decimal128.Num, bool) {
		n, ok := exact(v, int(t.Precision), int(t.Scale))
		if !ok && v.kind == kindFloat && t.Scale > 0 {
			rounded := value{kind: kindDecimal, text: strconv.AppendFloat(nil, v.float(), 'e', doubleDigits-1, 64)}
			n, ok = exact(&rounded, int(t.Precision), int(t.Scale))
		}
		if !ok {
			return decimal128.Num{}, false
		}
		return decimal128.FromBigInt(n), true
	}
}

// zoneLayouts are the ways to write an offset from UTC, by their length.
var zoneLayouts = map[int]string{1: "Z07", 3: "Z07", 5: "Z0700", 6: "Z07:00", 9: "Z07:00:00"}

// parseTime parses a date or a datetime, also as a str in ISO 8601. Without an offset it
// is in the given zone.
func parseTime(v *value, zone *time.Location) (time.Time, bool) {
	text, layout := string(v.text), time.DateOnly
	if date := len(layout); len(text) > date {
		clock, offset := text[date+1:], ""
		if at := strings.IndexAny(clock, "Z+-"); at >= 0 {
			clock, offset = clock[:at], clock[at:]
		}
		if layout = time.DateTime; text[date] == 'T' {
			layout = "2006-01-02T15:04:05"
		}
		if len(clock) == len("15:04") {
			layout = strings.TrimSuffix(layout, ":05")
		}
		layout += zoneLayouts[len(offset)]
	}
	t, err := time.ParseInLocation(layout, text, zone)
	return t, err == nil && v.kind&kindText != 0
}

func toDate(v *value) (arrow.Date32, bool) {
	const day = 24 * 60 * 60
	t, ok := parseTime(v, time.UTC)
	return arrow.Date32(t.Unix() / day), ok && t.Unix()%day == 0 && t.Nanosecond() == 0
}

func toTime(v *value) (arrow.Time64, bool) {
	t, ok := parseTime(&value{kind: v.kind, text: append([]byte("1970-01-01 "), v.text...)}, time.UTC)
	return arrow.Time64(t.UnixMicro()), ok && t.Nanosecond()%1000 == 0 && !bytes.ContainsAny(v.text, "Z+-")
}

// toTimestamp converts a time with an offset to UTC. In a column with a zone, a time
// without an offset is in that zone.
func toTimestamp(t *arrow.TimestampType) func(*value) (arrow.Timestamp, bool) {
	zone, err := time.LoadLocation(t.TimeZone)
	if err != nil {
		zone = time.UTC
	}
	tick := int64(t.Unit.Multiplier())
	perSecond := int64(time.Second) / tick
	return func(v *value) (arrow.Timestamp, bool) {
		at, ok := parseTime(v, zone)
		seconds, nanos := at.Unix(), int64(at.Nanosecond())
		return arrow.Timestamp(seconds*perSecond + nanos/tick), ok && nanos%tick == 0 && max(seconds, -seconds) < math.MaxInt64/perSecond
	}
}

// deltaLayout is the text of a timedelta, which DuckDB can cast to an INTERVAL.
const deltaLayout = "%d days %d seconds %d microseconds"

func toInterval(v *value) (arrow.MonthDayNanoInterval, bool) {
	var days int32
	var seconds, micros int64
	_, err := fmt.Sscanf(string(v.text), deltaLayout, &days, &seconds, &micros)
	return arrow.MonthDayNanoInterval{Days: days, Nanoseconds: seconds*1e9 + micros*1e3}, err == nil
}
