package iceberg

import (
	"bytes"
	"cmp"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"math"
	"math/big"
	"slices"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"
)

// This file converts primitive values between three representations: the Go values that Avro decodes, the text that
// DuckDB casts, and the binary encoding of Iceberg's bounds. Partition values and statistics need these conversions.
//
// A value is a bool, int32, int64, float32, float64, string, []byte, or nil. Its column may have been widened since the
// value was written. So a column of type long may have int32 values, and so may a timestamp column that used to be a
// date column.

const (
	secondsPerDay   = 24 * 60 * 60
	timeLayout      = "15:04:05.999999999"
	timestampLayout = time.DateOnly + " " + timeLayout
	// maxBoundBytes is the maximum size of a bound that is kept. Writers usually truncate bounds to 16 characters.
	maxBoundBytes = 1024
)

// formatValue returns a value as text that DuckDB casts to the type. It fails if the value is not of that type.
func (t primitiveType) formatValue(value any) (text string, ok bool) {
	switch v := value.(type) {
	case bool:
		return strconv.FormatBool(v), t.name == "boolean"
	case int32:
		if t.name == "date" || t.isTimestamp() {
			return time.Unix(int64(v)*secondsPerDay, 0).UTC().Format(time.DateOnly), true
		}
		return strconv.Itoa(int(v)), t.name == "int" || t.name == "long"
	case int64:
		return t.formatInt64(v)
	case float32:
		return t.formatValue(float64(v))
	case float64:
		return strconv.FormatFloat(v, 'g', -1, 64), t.isFloat()
	case string:
		return v, t.name == "string" && utf8.ValidString(v)
	case []byte:
		return t.formatBytes(v)
	}
	return "", false
}

func (t primitiveType) formatInt64(n int64) (text string, ok bool) {
	switch t.name {
	case "long":
		return strconv.FormatInt(n, 10), true
	case "time":
		return time.UnixMicro(n).UTC().Format(timeLayout), 0 <= n && n < secondsPerDay*1e6
	case "timestamp":
		return time.UnixMicro(n).UTC().Format(timestampLayout), true
	case "timestamptz":
		return time.UnixMicro(n).UTC().Format(timestampLayout + "+00"), true
	case "timestamp_ns":
		return time.Unix(0, n).UTC().Format(timestampLayout), true
	}
	return "", false
}

func (t primitiveType) formatBytes(b []byte) (text string, ok bool) {
	switch {
	case t.name == "decimal" && isBetween(1, len(b), 16): // in two's complement
		n := new(big.Int).SetBytes(b)
		if b[0] >= 0x80 {
			n.Sub(n, bigPow(256, len(b)))
		}
		return t.formatDecimal(n)
	case t.name == "uuid" && len(b) == 16:
		return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:]), true
	}

	var escaped strings.Builder
	for _, c := range b {
		fmt.Fprintf(&escaped, `\x%02X`, c)
	}
	return escaped.String(), t.name == "binary"
}

// formatDecimal returns the text of a decimal, given its digits without the point. It fails if there are too many.
func (t primitiveType) formatDecimal(n *big.Int) (text string, ok bool) {
	return new(big.Rat).SetFrac(n, bigPow(10, t.scale)).FloatString(t.scale), n.CmpAbs(bigPow(10, t.precision)) < 0
}

// toTwosComplement returns a decimal in two's complement, given its digits without the point.
func (t primitiveType) toTwosComplement(n *big.Int) []byte {
	size := t.decimalSizeBytes()
	return new(big.Int).Mod(n, bigPow(256, size)).FillBytes(make([]byte, size))
}

func bigPow(base int64, n int) *big.Int {
	return new(big.Int).Exp(big.NewInt(base), big.NewInt(int64(n)), nil)
}

// parseValue reads a value as DuckDB prints it.
func (t primitiveType) parseValue(text string) (any, error) {
	switch t.name {
	case "boolean":
		return strconv.ParseBool(text)
	case "int":
		n, err := strconv.ParseInt(text, 10, 32)
		return int32(n), err
	case "long":
		return strconv.ParseInt(text, 10, 64)
	case "float":
		f, err := strconv.ParseFloat(text, 32)
		return float32(f), err
	case "double":
		return strconv.ParseFloat(text, 64)
	case "date":
		day, err := time.Parse(time.DateOnly, text)
		return int32(day.Unix() / secondsPerDay), err
	case "time":
		at, err := time.Parse(timestampLayout, "1970-01-01 "+text)
		return at.UnixMicro(), err
	case "timestamp", "timestamptz":
		for _, zone := range []string{"", "Z07", "Z07:00", "Z07:00:00"} {
			if at, err := time.Parse(timestampLayout+zone, strings.Replace(text, "T", " ", 1)); err == nil {
				return at.UnixMicro(), nil
			}
		}
	case "decimal":
		n, ok := new(big.Rat).SetString(text)
		// The number must have no more digits than the scale and the precision allow.
		if ok && n.Mul(n, new(big.Rat).SetInt(bigPow(10, t.scale))).IsInt() && n.Num().CmpAbs(bigPow(10, t.precision)) < 0 {
			return t.toTwosComplement(n.Num()), nil
		}
	case "string":
		return text, nil
	case "uuid":
		return hex.DecodeString(strings.ReplaceAll(text, "-", ""))
	case "binary":
		unquoted, err := strconv.Unquote(`"` + strings.ReplaceAll(text, `"`, `\x22`) + `"`)
		return []byte(unquoted), err
	}
	return nil, fmt.Errorf("%q is not a value of Iceberg's type %s", text, t.name)
}

// decimalSizeBytes returns the size of a decimal in Avro: the fewest bytes that hold its digits and a sign.
func (t primitiveType) decimalSizeBytes() int { return bigPow(10, t.precision).BitLen()/8 + 1 }

// trimSignExtension removes the bytes that only repeat the sign of a number in two's complement.
func trimSignExtension(b []byte) []byte {
	// The shift yields 0x00 or 0xFF, according to the sign of the second byte.
	for len(b) > 1 && int8(b[0]) == int8(b[1])>>7 {
		b = b[1:]
	}
	return b
}

// encodeValue returns a value in the binary form that Iceberg uses for bounds.
func (t primitiveType) encodeValue(value any) []byte {
	switch v := value.(type) {
	case string:
		return []byte(v)
	case []byte:
		if t.name == "decimal" {
			return trimSignExtension(v)
		}
		return v
	}
	encoded, _ := binary.Append(nil, binary.LittleEndian, value) // can't fail: the other types have a fixed size
	return encoded
}

// decodeBound returns the value of a bound, or nil if the bound is unusable. Bounds of UUIDs are unusable, because
// writers disagree on their order.
func (t primitiveType) decodeBound(b []byte) any {
	switch {
	case !isBetween(1, len(b), maxBoundBytes) || t.name == "uuid" || t.name == "binary":
		return nil
	case t.name == "string":
		return string(b)
	case t.name == "decimal":
		return b
	case len(b) == 1:
		return b[0] != 0
	case len(b) == 4 && t.isFloat():
		return math.Float32frombits(binary.LittleEndian.Uint32(b))
	case len(b) == 8 && t.isFloat():
		return math.Float64frombits(binary.LittleEndian.Uint64(b))
	case len(b) == 4:
		return int32(binary.LittleEndian.Uint32(b))
	case len(b) == 8:
		return int64(binary.LittleEndian.Uint64(b))
	}
	return nil
}

// formatBound converts a value to a bound for lake.DataFile. It returns nil if DuckDB might read the text as a
// different value.
func (t primitiveType) formatBound(value any) *string {
	text, ok := t.formatValue(value)
	lacksFourDigitYear := (t.isTimestamp() || t.name == "date") && strings.IndexByte(text, '-') != len("2006")
	mayBeMisread := isNaN(value) || lacksFourDigitYear || strings.Contains(text, "\x00")
	if !ok || mayBeMisread {
		return nil
	}
	return &text
}

// transformBounds returns the lower and upper bounds of a column's values within a partition. A bound is nil if it
// is unknown.
func (t primitiveType) transformBounds(transform string, value any) (lower, upper any) {
	if width, isTruncate := strings.CutPrefix(transform, "truncate["); isTruncate {
		n, err := strconv.ParseInt(strings.TrimSuffix(width, "]"), 10, 32)
		if err != nil || n < 1 {
			return nil, nil
		}
		// Give no bounds if the end of the range overflows. Truncating the smallest integers wraps around, so they
		// land in a partition near the largest integers.
		switch v := value.(type) {
		case int32:
			if last := v + int32(n-1); last >= v {
				return v, last
			}
		case int64:
			if last := v + n - 1; last >= v {
				return v, last
			}
		case string:
			return v, nil
		}
		return nil, nil
	}

	// Give no bounds for partitions up to 0. Writers before Iceberg 0.11 put times before 1970 into the following
	// partition, which can be partition 0.
	n, _ := value.(int32)
	start := timePartitionStart(transform, int(n))
	end := timePartitionStart(transform, int(n)+1)
	switch {
	case n <= 0 || start.IsZero() || end.Year() > 9999:
	case t.name == "date":
		return int32(start.Unix() / secondsPerDay), int32((end.Unix() - 1) / secondsPerDay)
	case t.name == "timestamp" || t.name == "timestamptz":
		return start.UnixMicro(), end.UnixMicro() - 1
	}
	return nil, nil
}

// timePartitionStart returns the start of the nth year, month, day or hour since 1970, or zero for other transforms.
func timePartitionStart(transform string, n int) time.Time {
	epoch := time.Unix(0, 0).UTC()
	switch transform {
	case "year":
		return epoch.AddDate(n, 0, 0)
	case "month":
		return epoch.AddDate(0, n, 0)
	case "day":
		return epoch.AddDate(0, 0, n)
	case "hour":
		return time.Unix(int64(n)*60*60, 0).UTC()
	}
	return time.Time{}
}

func isNaN(value any) bool {
	narrow, _ := value.(float32)
	wide, _ := value.(float64)
	return math.IsNaN(float64(narrow)) || math.IsNaN(wide)
}

// summarizePartition returns the range of a partition field's values. Other engines use it to skip manifests.
func (t primitiveType) summarizePartition(values []any) partitionSummary {
	s := partitionSummary{HasNull: slices.ContainsFunc(values, isNull), HasNaN: new(slices.ContainsFunc(values, isNaN))}
	values = slices.DeleteFunc(slices.DeleteFunc(values, isNull), isNaN)
	if len(values) > 0 {
		s.LowerBound = new(t.encodeValue(slices.MinFunc(values, t.compareValues)))
		s.UpperBound = new(t.encodeValue(slices.MaxFunc(values, t.compareValues)))
	}
	return s
}

func isNull(value any) bool { return value == nil }

// compareValues orders two results of parseValue as Iceberg does.
func (t primitiveType) compareValues(a, b any) int {
	switch a := a.(type) {
	case int32:
		return cmp.Compare(a, b.(int32))
	case int64:
		return cmp.Compare(a, b.(int64))
	case float32:
		return t.compareValues(float64(a), float64(b.(float32)))
	case float64: // also compare the signs, because Iceberg orders -0 before 0
		return cmp.Or(cmp.Compare(a, b.(float64)), cmp.Compare(math.Copysign(1, a), math.Copysign(1, b.(float64))))
	case []byte:
		// Both decimals have the same length, so compare the signed first byte, and then all bytes.
		if t.name == "decimal" {
			return cmp.Or(cmp.Compare(int8(a[0]), int8(b.([]byte)[0])), bytes.Compare(a, b.([]byte)))
		}
	}
	return bytes.Compare(t.encodeValue(a), t.encodeValue(b))
}
