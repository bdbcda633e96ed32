package iceberg

import (
	"encoding/binary"
	"fmt"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow/decimal128"
	ice "github.com/apache/iceberg-go"
	"github.com/google/uuid"
)

const (
	secondsPerDay   = 24 * 60 * 60
	timeLayout      = "15:04:05.999999999"
	timestampLayout = time.DateOnly + " " + timeLayout
	// maxBoundBytes limits a bound that is kept. Writers usually cut theirs to 16 characters.
	maxBoundBytes = 1024
)

// plain returns a partition value in the one form that all writers' spellings of it share, also after its
// column was widened: nil, bool, int64, float64, string, []byte, or *big.Int for an unscaled decimal.
func plain(value any) any {
	switch v := value.(type) {
	case int32:
		return int64(v)
	case ice.Date:
		return int64(v)
	case ice.Time:
		return int64(v)
	case ice.Timestamp:
		return int64(v)
	case ice.TimestampNano:
		return int64(v)
	case float32:
		return float64(v)
	case ice.DecimalLiteral:
		return v.Val.BigInt()
	case uuid.UUID:
		return v[:]
	}
	return value
}

// partitionText returns a partition value as text that DuckDB casts to the column's type.
func partitionText(t ice.Type, value any) (text string, ok bool) {
	if _, isDate := value.(ice.Date); isDate && isTimestamp(t) { // the column was widened
		t = ice.DateType{}
	}
	return textOf(t, plain(value))
}

func isTimestamp(t ice.Type) bool {
	return t == ice.TimestampType{} || t == ice.TimestampTzType{} || t == ice.TimestampNsType{}
}

// textOf returns a plain value as text that DuckDB casts to a type. It fails if the value is not of that type.
func textOf(t ice.Type, value any) (text string, ok bool) {
	switch v := value.(type) {
	case bool:
		return strconv.FormatBool(v), t == ice.BooleanType{}
	case int64:
		return integerText(t, v)
	case float64:
		return strconv.FormatFloat(v, 'g', -1, 64), isFloat(t)
	case string:
		return v, t == ice.StringType{} && utf8.ValidString(v)
	case *big.Int:
		d, isDecimal := t.(ice.DecimalType)
		return new(big.Rat).SetFrac(v, powerOfTen(d.Scale())).FloatString(d.Scale()), isDecimal
	case []byte:
		if id, err := uuid.FromBytes(v); t == (ice.UUIDType{}) {
			return id.String(), err == nil
		}
		var escaped strings.Builder
		for _, b := range v {
			fmt.Fprintf(&escaped, `\x%02X`, b)
		}
		return escaped.String(), t == ice.BinaryType{}
	}
	return "", false
}

func isFloat(t ice.Type) bool { return t == ice.Float32Type{} || t == ice.Float64Type{} }

func powerOfTen(n int) *big.Int { return new(big.Int).Exp(big.NewInt(10), big.NewInt(int64(n)), nil) }

// integerText formats the types that Iceberg stores as integers.
func integerText(t ice.Type, n int64) (text string, ok bool) {
	switch t.(type) {
	case ice.Int32Type:
		return strconv.FormatInt(n, 10), n == int64(int32(n))
	case ice.Int64Type:
		return strconv.FormatInt(n, 10), true
	case ice.DateType:
		return time.Unix(n*secondsPerDay, 0).UTC().Format(time.DateOnly), n == int64(int32(n))
	case ice.TimeType:
		return time.UnixMicro(n).UTC().Format(timeLayout), 0 <= n && n < secondsPerDay*1e6
	case ice.TimestampType:
		return time.UnixMicro(n).UTC().Format(timestampLayout), true
	case ice.TimestampTzType:
		return time.UnixMicro(n).UTC().Format(timestampLayout) + "+00", true
	case ice.TimestampNsType:
		return time.Unix(0, n).UTC().Format(timestampLayout), true
	}
	return "", false
}

// decodeBound returns the plain value of a lower or upper bound, or nil if it is missing or of no use. A bound
// keeps the width that its column had when the file was written. UUIDs have none: writers disagree on their order.
func decodeBound(t ice.Type, b []byte) any {
	if len(b) == 0 || len(b) > maxBoundBytes {
		return nil
	}
	switch t.(type) {
	case ice.StringType:
		return string(b)
	case ice.BooleanType:
		return b[0] != 0
	case ice.DecimalType:
		n := new(big.Int).SetBytes(b)
		if b[0] >= 0x80 {
			n.Sub(n, new(big.Int).Lsh(big.NewInt(1), uint(8*len(b))))
		}
		return n
	case ice.UUIDType, ice.BinaryType, nil:
		return nil
	}
	switch {
	case len(b) == 4 && isFloat(t):
		return float64(math.Float32frombits(binary.LittleEndian.Uint32(b)))
	case len(b) == 8 && isFloat(t):
		return math.Float64frombits(binary.LittleEndian.Uint64(b))
	case len(b) == 4 && !isTimestamp(t):
		return int64(int32(binary.LittleEndian.Uint32(b)))
	case len(b) == 8:
		return int64(binary.LittleEndian.Uint64(b))
	}
	return nil
}

// boundText returns a plain value as a bound, or nil unless DuckDB is sure to read it as the same value.
func boundText(t ice.Type, value any) *string {
	text, ok := textOf(t, value)
	if f, is := value.(float64); !ok || is && math.IsNaN(f) || strings.Contains(text, "\x00") {
		return nil
	}
	if isTimestamp(t) || t == (ice.DateType{}) {
		if hasFourDigitYear := strings.IndexByte(text, '-') == 4; !hasFourDigitYear {
			return nil
		}
	}
	return &text
}

// transformBounds returns plain values that enclose a column in a partition, or nil for an unknown side.
func transformBounds(transform ice.Transform, t ice.Type, value any) (lower, upper any) {
	n, isInteger := value.(int64)
	if truncate, is := transform.(ice.TruncateTransform); is {
		// Truncating the smallest integers overflows, and gives a partition near the largest ones.
		last := n + int64(truncate.Width) - 1
		if overflows := last < n || t == (ice.Int32Type{}) && last > math.MaxInt32; isInteger && !overflows {
			return n, last
		} else if t == (ice.StringType{}) {
			return value, nil
		}
		return nil, nil
	}
	// Writers before Iceberg 0.11 put times before 1970 one partition too late, which can be partition 0.
	if !isInteger || n <= 0 || n > 1<<26 {
		return nil, nil
	}
	start, end := periodStart(transform, int(n)), periodStart(transform, int(n)+1)
	switch {
	case start.IsZero() || end.Year() > 9999:
	case t == ice.DateType{}:
		return start.Unix() / secondsPerDay, (end.Unix() - 1) / secondsPerDay
	case t == ice.TimestampType{} || t == ice.TimestampTzType{}:
		return start.UnixMicro(), end.UnixMicro() - 1
	}
	return nil, nil
}

// periodStart returns the start of the nth year, month, day or hour since 1970, or zero for other transforms.
func periodStart(transform ice.Transform, n int) time.Time {
	epoch := time.Unix(0, 0).UTC()
	switch transform.(type) {
	case ice.YearTransform:
		return epoch.AddDate(n, 0, 0)
	case ice.MonthTransform:
		return epoch.AddDate(0, n, 0)
	case ice.DayTransform:
		return epoch.AddDate(0, 0, n)
	case ice.HourTransform:
		return time.Unix(int64(n)*60*60, 0).UTC()
	}
	return time.Time{}
}

// parseValue reads a value as DuckDB prints it.
func parseValue(t ice.Type, text string) (ice.Literal, error) {
	switch t := t.(type) {
	case ice.TimestampType, ice.TimestampTzType:
		for _, zone := range []string{"", "Z07", "Z07:00", "Z07:00:00"} {
			if at, err := time.Parse(timestampLayout+zone, strings.Replace(text, "T", " ", 1)); err == nil {
				return ice.TimestampLiteral(at.UnixMicro()), nil
			}
		}
		return nil, fmt.Errorf("%q is not a time in the years 1 to 9999", text)
	case ice.DecimalType:
		n, ok := new(big.Rat).SetString(text)
		if !ok || !n.Mul(n, new(big.Rat).SetInt(powerOfTen(t.Scale()))).IsInt() || n.Num().CmpAbs(powerOfTen(t.Precision())) >= 0 {
			return nil, fmt.Errorf("%q is not a %s", text, t)
		}
		return ice.DecimalLiteral{Val: decimal128.FromBigInt(n.Num()), Scale: t.Scale()}, nil
	case ice.BinaryType:
		bytes, err := strconv.Unquote(`"` + strings.ReplaceAll(text, `"`, `\x22`) + `"`)
		return ice.BinaryLiteral(bytes), err
	case ice.Int32Type:
		n, err := strconv.ParseInt(text, 10, 32)
		return ice.Int32Literal(n), err
	}
	return ice.StringLiteral(text).To(t)
}
