package lake

import (
	"cmp"
	"fmt"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides from a table's log alone whether a query can skip a data file. It compares the file's minimum and
// maximum with the constant in each condition: x > 10 can't match a file whose maximum of x is 7. A partition value
// counts as both the minimum and the maximum. Bounds are text, and one that can't be parsed never excludes a file.

// MayMatch reports whether any row of the file may pass a condition, judging by the file's partition values and bounds.
// When in doubt, it returns true.
func (f *DataFile) MayMatch(c *workpb.Condition) bool { return c.MayPass(f.statisticsForCondition) }

// statisticsForCondition returns what the log says about the column of one comparison. Least and Most are the results
// of comparing the column's minimum and maximum with the comparison's constant.
func (f *DataFile) statisticsForCondition(test *workpb.Condition) workpb.Statistics {
	b, known := f.BoundsByColumn[test.GetColumn().GetName()]
	s := workpb.Statistics{HasNulls: b.NullCount != 0, HasValues: b.NullCount < 0 || b.NullCount != f.RowCount}
	if value, isConstant := f.PartitionValues[test.GetColumn().GetName()]; isConstant {
		b = ColumnBounds{Min: value, Max: value}
		s.HasNulls = value == nil
		s.HasValues = value != nil
	} else if !known {
		return workpb.NoStatistics
	}

	s.Least = compareBoundToCondition(b.Min, test, -1)
	s.Most = compareBoundToCondition(b.Max, test, 1)
	if typ := test.GetColumn().GetType(); test.GetOperator() != "=" && (typ == "FLOAT" || typ == "DOUBLE") {
		// The upper bound may omit NaN, which is the greatest number in SQL. So assume that the file has greater
		// values.
		s.Most = 1
	}
	return s
}

// compareBoundToCondition compares a bound with a condition's value. If they can't be compared, it returns the argument
// unknown.
func compareBoundToCondition(bound *string, c *workpb.Condition, unknown int) int {
	switch typ := c.GetColumn().GetType(); {
	case bound == nil:
	case typ == "VARCHAR":
		return strings.Compare(*bound, c.GetValue())
	case typ == "FLOAT", typ == "DOUBLE":
		if a, b := parseFloatOrNaN(*bound, typ), parseFloatOrNaN(c.GetValue(), typ); !math.IsNaN(a) && !math.IsNaN(b) {
			return cmp.Compare(a, b)
		}
	default:
		if a, b := parseToDuckDBNumber(*bound, typ), parseDecimal(c.GetValue()); a != nil && b != nil {
			return a.Cmp(b)
		}
	}
	return unknown
}

// parseFloatOrNaN parses a floating-point number. It returns NaN if the text is not a number.
func parseFloatOrNaN(text, typ string) float64 {
	bits := 64
	if typ == "FLOAT" {
		bits = 32
	}
	f, err := strconv.ParseFloat(text, bits)
	if err != nil {
		return math.NaN()
	}
	return f
}

// parseDecimal parses a decimal number with an optional sign and point, and returns nil for other text. It rejects
// exponents, which could use unlimited memory.
func parseDecimal(text string) *big.Rat {
	const maxLength = 80
	if len(text) > maxLength || strings.Trim(text, "-.0123456789") != "" {
		return nil
	}
	n, _ := new(big.Rat).SetString(text)
	return n
}

// parseToDuckDBNumber converts the text of a value to the number that DuckDB stores for it, such as days since 1970 for
// a DATE. Condition.value uses the same representation. It returns nil if it can't convert the value.
func parseToDuckDBNumber(text, typ string) *big.Rat {
	const secondsPerDay = 24 * 60 * 60
	var width, scale int64
	switch typ {
	case "TINYINT", "SMALLINT", "INTEGER", "BIGINT":
		return parseDecimal(text)
	case "DATE":
		if t, err := time.Parse(time.DateOnly, text); err == nil {
			return big.NewRat(t.Unix(), secondsPerDay)
		}
	case "TIMESTAMP":
		if t, err := time.Parse(time.DateTime, strings.Replace(text, "T", " ", 1)); err == nil {
			return big.NewRat(t.UnixMicro(), 1)
		}
	case "TIMESTAMP WITH TIME ZONE":
		if t, ok := ParseTime(text, nil); ok {
			return big.NewRat(t.UnixMicro(), 1)
		}
	default:
		if _, err := fmt.Sscanf(typ, "DECIMAL(%d,%d)", &width, &scale); err == nil && parseDecimal(text) != nil {
			multiplier := new(big.Int).Exp(big.NewInt(10), big.NewInt(scale), nil)
			return new(big.Rat).Mul(parseDecimal(text), new(big.Rat).SetInt(multiplier))
		}
	}
	return nil
}

// ParseTime parses a date or a timestamp in ISO 8601 or SQL syntax. Text without an offset is interpreted in the
// given zone, and is rejected if zone is nil.
func ParseTime(text string, zone *time.Location) (time.Time, bool) {
	text = strings.Replace(text, "T", " ", 1)
	for _, layout := range []string{time.DateTime + "Z07:00", time.DateTime + "Z07", "2006-01-02 15:04Z07:00"} {
		if t, err := time.Parse(layout, text); err == nil {
			return t, true
		}
	}
	for _, layout := range []string{time.DateTime, "2006-01-02 15:04", time.DateOnly} {
		if t, err := time.ParseInLocation(layout, text, cmp.Or(zone, time.UTC)); err == nil {
			return t, zone != nil
		}
	}
	return time.Time{}, false
}
