package python

import (
	"encoding/binary"
	"encoding/hex"
	"encoding/json"
	"fmt"
	"math"
	"math/big"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/bitutil"

	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file builds Arrow arrays of text, bytes, numbers and times from Python values (see results_build.go). For each
// column it chooses a valueEncoder once, and applies it to every value. An encoder rejects a value that it would
// change, such as 300 in an 8-bit integer or a time with nanoseconds in a column of microseconds. The only exception is
// that acceptEqualValues may round floats.

// valueEncoder appends a value in the binary form of one Arrow type, and reports whether the value fits that type.
type valueEncoder func(to []byte, v *pyValue) ([]byte, bool)

// buildBinaryArray is like buildArray, for text and bytes.
func (strictness typeStrictness) buildBinaryArray(values []*pyValue, f arrow.Field) arrow.ArrayData {
	var valid validityBuilder
	values = expandToRows(values)
	size := 0
	for _, v := range values {
		size += len(v.text)
	}

	data := make([]byte, 0, size)
	ends := make([]int64, len(values)+1)
	encode := strictness.textEncoder(f)
	ok := true
	for i, v := range values {
		if strictness.countsAsNull(v) {
			valid.addNulls(1)
		} else if data, ok = encode(data, v); ok {
			valid.rowCount++
		} else {
			return nil
		}
		ends[i+1] = int64(len(data))
	}
	return valid.newArrayDataWithOffsets(f.Type, ends, nil, data)
}

func lazyRegexp(text string) func() *regexp.Regexp {
	return sync.OnceValue(func() *regexp.Regexp { return regexp.MustCompile(text) })
}

var uuidPattern = lazyRegexp(`^[\da-f]{8}(-[\da-f]{4}){3}-[\da-f]{12}$`)

// textPatternsByDuckDBType has a pattern for the valid texts of each DuckDB type that Arrow lacks and stores as a
// string.
var textPatternsByDuckDBType = map[string]func() *regexp.Regexp{
	"UUID": uuidPattern, "UHUGEINT": lazyRegexp(`^\d{1,39}$`), "BIGNUM": lazyRegexp(`^-?\d+$`), "BIT": lazyRegexp(`^[01]+$`),
	"TIME WITH TIME ZONE": lazyRegexp(`^\d\d:\d\d:[\d.]+[-+][\d:]+$`),
}

// textEncoder returns the encoder for a text or binary field.
func (strictness typeStrictness) textEncoder(f arrow.Field) valueEncoder {
	kinds := kindStr
	typeTag := textreader.FieldTypeTag(f)
	switch isText := f.Type.(arrow.BinaryDataType).IsUtf8(); {
	case typeTag == "JSON":
		return strictness.encodeJSON
	case !isText && strictness == acceptEqualValues:
		kinds = binaryKinds
	case !isText && originalPythonType(f) == kindNames[kindBytearray]:
		kinds = kindBytearray
	case !isText:
		kinds = kindBytes
	case strictness == acceptEqualValues:
		kinds = textKinds
		typeTag = ""
	case typeTag == "UUID":
		kinds = kindUUID
	}

	return func(to []byte, v *pyValue) ([]byte, bool) {
		ok := v.kind&kinds != 0 || kinds == kindUUID && v.sourceField != nil
		return append(to, v.asText()...), ok && (typeTag == "" || isValidTextForType(typeTag, v.text))
	}
}

// isValidTextForType reports whether text is a valid value of the DuckDB type that typeTag names.
func isValidTextForType(typeTag string, text []byte) bool {
	if members, ok := strings.CutPrefix(typeTag, "ENUM("); ok {
		// Search for the quoted text among the members, which look like 'a', 'b'.
		return strings.Contains(", "+strings.TrimSuffix(members, ")")+",", ", '"+strings.ReplaceAll(string(text), "'", "''")+"',")
	}
	return textPatternsByDuckDBType[typeTag] == nil || textPatternsByDuckDBType[typeTag]().Match(text)
}

func (strictness typeStrictness) encodeJSON(to []byte, v *pyValue) ([]byte, bool) {
	// The value is already JSON text, so don't encode it again. Polars dropped the metadata that marked its field
	// as JSON.
	if strictness != acceptEqualValues && v.sourceField != nil {
		return append(to, v.text...), json.Valid(v.text)
	}
	return v.appendJSON(to), strictness == acceptEqualValues || v.roundTripsThroughJSON()
}

// roundTripsThroughJSON reports whether a value survives a round trip through JSON unchanged.
func (v *pyValue) roundTripsThroughJSON() bool {
	for i := range v.items {
		isNonStringKey := v.kind == kindDict && i%2 == 0 && v.items[i].kind != kindStr
		if isNonStringKey || !v.items[i].roundTripsThroughJSON() {
			return false
		}
	}
	if v.kind == kindFloat {
		return math.Abs(v.float()) <= math.MaxFloat64 // neither NaN nor infinite
	}
	return v.kind&^(kindBool|kindInt|kindStr|kindList|kindDict) == 0
}

// buildFixedWidthArray is like buildArray, for values of a fixed width.
func (strictness typeStrictness) buildFixedWidthArray(values []*pyValue, f arrow.Field) arrow.ArrayData {
	var valid validityBuilder
	width := (f.Type.(arrow.FixedWidthDataType).BitWidth() + 7) / 8
	rows := 0
	fieldDtype := dtypeFromArrow(f.Type)
	encode := strictness.fixedWidthEncoder(f, width)
	isFloat := arrow.IsFloating(f.Type.ID())
	if encode == nil {
		return nil
	}

	for _, v := range values {
		rows += v.rowCount()
	}
	data := []byte(nil)
	ok := true
	// Preallocate only for several values. A single value may be a large array, which append can copy without
	// zeroing the memory first.
	if len(values) > 1 {
		data = make([]byte, 0, rows*width+8)
	}
	add := func(v *pyValue) {
		if strictness.countsAsNull(v) && (v.kind != kindFloat || !isFloat) {
			valid.addNulls(v.rowCount())
			data = append(data, make([]byte, v.rowCount()*width)...)
		} else {
			data, ok = encode(data, v)
			valid.rowCount++
		}
	}

	var number pyValue
	for _, v := range values {
		hasOtherDtype := v.dtype != 0 && fieldDtype != 0 && v.dtype != fieldDtype && !isMillisForSecondsField(v.dtype, fieldDtype)
		if hasOtherDtype && strictness != acceptEqualValues {
			return nil
		}
		switch {
		case v.kind != kindNumpyColumn:
			add(v)
		case len(v.array.shape) > 1:
			return nil
		case v.dtype == fieldDtype && !slices.Contains(v.array.nullMask, 1):
			// The array already has Arrow's layout and no NULLs, so copy it whole.
			number = pyValue{kind: v.elementKind(), dtype: fieldDtype, items: v.items}
			// The encoded bytes are discarded. This call only checks that the time zone fits.
			_, ok = encode(data, &number)
			data = append(data, v.array.data...)
			valid.rowCount += v.arrayLength()
		default:
			for i := 0; i < v.arrayLength() && ok; i++ {
				number = v.flatElement(i)
				add(&number)
			}
		}
		if !ok {
			return nil
		}
	}

	// Booleans were encoded as bytes, so pack them into bits, in place.
	if f.Type.ID() == arrow.BOOL {
		for i, truth := range data {
			bitutil.SetBitTo(data, i, truth != 0)
		}
		data = data[:(rows+7)/8]
	}
	return valid.newArrayData(f.Type, nil, data)
}

// isMillisForSecondsField reports whether the values are in milliseconds while the field is in seconds. This happens
// with Polars, which has no time type in seconds.
func isMillisForSecondsField(values, field dtype) bool {
	return dtypes[values].numpyCode == strings.Replace(dtypes[field].numpyCode, "[s]", "[ms]", 1)
}

// appendInt appends the lowest width bytes of n in little-endian order.
func appendInt(to []byte, n int64, width int) []byte {
	return binary.LittleEndian.AppendUint64(to, uint64(n))[:len(to)+width]
}

// fixedWidthEncoder returns the encoder for a fixed-width field. It returns nil if no Python value can have the
// field's type.
func (strictness typeStrictness) fixedWidthEncoder(f arrow.Field, width int) valueEncoder {
	switch id, unused := f.Type.ID(), 64-8*width; {
	case id == arrow.BOOL, id == arrow.INT8 && textreader.FieldTypeTag(f) == "BOOLEAN":
		return func(to []byte, v *pyValue) ([]byte, bool) { return append(to, byte(v.scalarBits)), v.kind == kindBool }
	case arrow.IsSignedInteger(id):
		return func(to []byte, v *pyValue) ([]byte, bool) {
			// The value fits if truncating it to the width and extending the sign leaves it unchanged.
			return appendInt(to, v.scalarBits, width), v.isInt64() && v.scalarBits<<unused>>unused == v.scalarBits
		}
	case arrow.IsInteger(id):
		return func(to []byte, v *pyValue) ([]byte, bool) {
			if v.isInt64() {
				return appendInt(to, v.scalarBits, width), v.scalarBits >= 0 && v.scalarBits>>(8*width) == 0
			}
			n, err := strconv.ParseUint(unsafeString(v.text), 10, 8*width)
			return appendInt(to, int64(n), width), v.kind == kindInt && err == nil
		}
	case arrow.IsFloating(id):
		return func(to []byte, v *pyValue) ([]byte, bool) { return strictness.encodeFloat(to, v, width) }
	case arrow.IsDecimal(id):
		return strictness.decimalEncoder(f, width)
	case id == arrow.FIXED_SIZE_BINARY:
		isUUID := textreader.FieldTypeTag(f) == "UUID"
		return func(to []byte, v *pyValue) ([]byte, bool) {
			if isUUID && v.kind == kindUUID {
				more, err := hex.AppendDecode(to, []byte(strings.ReplaceAll(string(v.text), "-", "")))
				return more, err == nil && len(more) == len(to)+width
			}
			return append(to, v.text...), v.kind == kindBytes && len(v.text) == width
		}
	}
	return strictness.timeEncoder(f.Type, width)
}

func (strictness typeStrictness) encodeFloat(to []byte, v *pyValue, width int) ([]byte, bool) {
	f := v.float()
	ok := v.kind == kindFloat
	switch {
	case ok || strictness != acceptEqualValues:
	case v.isInt64():
		f = float64(v.scalarBits)
		ok = sqltype.FitsInDouble(v.scalarBits)
	case v.kind == kindDecimal:
		parsed, err := strconv.ParseFloat(unsafeString(v.text), 64)
		f = parsed
		ok = err == nil
	}

	bits := math.Float64bits(f)
	stored := f
	switch width {
	case 2:
		bits = uint64(format.Float16Bits(f))
		stored = format.Float16FromBits(format.Float16Bits(f))
	case 4:
		bits = uint64(math.Float32bits(float32(f)))
		stored = float64(float32(f))
	}

	mayRound := strictness == acceptEqualValues && !math.IsInf(stored, 0)
	isClose := stored == f || math.IsNaN(f) || mayRound
	return appendInt(to, int64(bits), width), ok && isClose
}

func (strictness typeStrictness) decimalEncoder(f arrow.Field, width int) valueEncoder {
	t := f.Type.(arrow.DecimalType)
	kinds := kindDecimal
	if strictness == acceptEqualValues {
		kinds |= kindInt
	} else if t.GetScale() == 0 && originalPythonType(f) == "" {
		kinds = kindInt
	}

	return func(to []byte, v *pyValue) ([]byte, bool) {
		if v.kind&kinds == 0 {
			return nil, false
		}

		// Rescale the digits to the field's scale, which may only drop or add trailing zeros.
		digits, scale := v.unscaledDigits()
		for ; scale > int(t.GetScale()) && strings.HasSuffix(digits, "0"); scale-- {
			digits = digits[:len(digits)-1]
		}
		zeros := int(t.GetScale()) - scale
		if digits == "" {
			return append(to, make([]byte, width)...), true
		} else if zeros < 0 || len(digits)+zeros > int(t.GetPrecision()) {
			return nil, false
		}

		// Store the result in little-endian two's complement.
		n, ok := new(big.Int).SetString(digits+strings.Repeat("0", zeros), 10)
		if !ok || n.BitLen() >= 8*width {
			return nil, false
		}
		if v.isInt64() && v.scalarBits < 0 || strings.HasPrefix(unsafeString(v.text), "-") {
			n.Sub(new(big.Int).Lsh(big.NewInt(1), uint(8*width)), n)
		}
		to = append(to, make([]byte, width)...)
		slices.Reverse(n.FillBytes(to[len(to)-width:]))
		return to, true
	}
}

// toTimeUnit returns a time in the given unit, and reports whether the conversion is exact.
func (v *pyValue) toTimeUnit(unit arrow.TimeUnit) (int64, bool) {
	tick := int64(unit.Multiplier())
	n := v.scalarBits*(1e9/tick) + int64(v.nanos)/tick
	back := arrow.Timestamp(n).ToTime(unit)
	return n, back.Unix() == v.scalarBits && back.Nanosecond() == int(v.nanos)
}

func (strictness typeStrictness) timeEncoder(t arrow.DataType, width int) valueEncoder {
	inUnit := func(unit arrow.TimeUnit, takes func(*pyValue) bool) valueEncoder {
		return func(to []byte, v *pyValue) ([]byte, bool) {
			n, ok := v.toTimeUnit(unit)
			return appendInt(to, n, width), ok && takes(v)
		}
	}
	switch t := t.(type) {
	case *arrow.TimestampType:
		return inUnit(t.Unit, func(v *pyValue) bool { return strictness.acceptsTimestamp(v, t.TimeZone) })
	case *arrow.DurationType:
		return inUnit(t.Unit, func(v *pyValue) bool { return v.kind == kindTimedelta })
	case arrow.TemporalWithUnit:
		return inUnit(t.TimeUnit(), func(v *pyValue) bool { return v.kind == kindTime })
	case *arrow.Date64Type:
		return inUnit(arrow.Millisecond, func(v *pyValue) bool {
			isMidnight := v.kind == kindNaiveDatetime && v.scalarBits%secondsPerDay == 0 && v.nanos == 0
			// Polars represents such a date as a datetime at midnight.
			return v.kind == kindDate || v.sourceField != nil && isMidnight
		})
	case *arrow.Date32Type:
		return func(to []byte, v *pyValue) ([]byte, bool) {
			days := v.scalarBits / secondsPerDay
			return appendInt(to, days, 4), v.kind == kindDate && days == int64(int32(days))
		}
	case *arrow.MonthDayNanoIntervalType:
		return func(to []byte, v *pyValue) ([]byte, bool) {
			days := v.scalarBits / secondsPerDay
			to = appendInt(to, days<<32, 8) // 32 bits of months, which are 0, and 32 bits of days
			to = appendInt(to, v.scalarBits%secondsPerDay*1e9+int64(v.nanos), 8)
			return to, v.kind == kindTimedelta && days == int64(int32(days))
		}
	}
	return nil
}

// acceptsTimestamp reports whether a timestamp field with the given time zone accepts a value.
func (strictness typeStrictness) acceptsTimestamp(v *pyValue, zone string) bool {
	switch {
	case zone == "":
		return v.kind == kindNaiveDatetime || strictness == acceptEqualValues && v.kind == kindDate
	case v.kind == kindAwareDatetime:
		return strictness == acceptEqualValues || v.timeZone() == zone || fixedZoneOffset(v.timeZone()) == fixedZoneOffset(zone)
	}
	isOfNumpy := v.dtype != 0 && v.items == nil // numpy has no zones
	return strictness >= acceptBatchRepresentation && v.kind == kindNaiveDatetime && isOfNumpy
}

// fixedZoneOffset returns the UTC offset of a fixed zone such as UTC or Etc/GMT+2. For other zones, it returns the name
// unchanged.
func fixedZoneOffset(zone string) string {
	if zone == "UTC" || zone == "Etc/UTC" {
		return "+00:00"
	}
	if hours, ok := strings.CutPrefix(zone, "Etc/GMT"); ok {
		west, _ := strconv.Atoi(hours)
		return fmt.Sprintf("%+03d:00", -west)
	}
	return zone
}
