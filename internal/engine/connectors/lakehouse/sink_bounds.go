package lakehouse

import (
	"cmp"
	"math"
	"math/big"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/parquet/metadata"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// This file derives the column statistics that a table's log stores for each data file from the file's Parquet footer.
// Readers skip files by these bounds, so a bound may be too wide or missing, but never too narrow. For example, a text
// minimum that is too long is truncated, whereas such a maximum is dropped.

// maxTextBoundBytes limits the length of a text column's minimum and maximum, so that whole documents don't end up in
// the log.
const maxTextBoundBytes = 64

// boundsFromFooter returns a Parquet file's column statistics, by column name. Nested columns are left out.
func boundsFromFooter(footer *metadata.FileMetaData, columns []lake.Field) map[string]lake.ColumnBounds {
	all := map[string]lake.ColumnBounds{}
	for k := range footer.Schema.NumColumns() {
		path := footer.Schema.Column(k).ColumnPath()
		if at := lake.FieldIndex(columns, path[0]); at >= 0 && len(path) == 1 {
			if b, known := mergeRowGroupBounds(footer, k, columns[at].Type); known {
				all[columns[at].Name] = b
			}
		}
	}
	return all
}

// mergeRowGroupBounds combines a column's statistics from all row groups. A row group in which the column contains NaN
// has no statistics.
func mergeRowGroupBounds(footer *metadata.FileMetaData, column int, typ string) (b lake.ColumnBounds, known bool) {
	var groups []metadata.TypedStatistics // the row groups with a non-NULL value
	for i := range footer.NumRowGroups() {
		chunk, err := footer.RowGroup(i).ColumnChunk(column)
		if err != nil {
			return b, false
		}
		stats, err := chunk.Statistics()
		if err != nil || stats == nil || !stats.HasNullCount() {
			return b, false
		}
		b.NullCount += stats.NullCount()
		if stats.NullCount() < footer.RowGroup(i).NumRows() {
			groups = append(groups, stats)
		}
	}

	var minValue, maxValue any
	for _, stats := range groups {
		low, high := rowGroupMinMax(stats, typ)
		if low == nil {
			return b, true
		}
		if minValue == nil || compareBounds(low, minValue) < 0 {
			minValue = low
		}
		if maxValue == nil || compareBounds(high, maxValue) > 0 {
			maxValue = high
		}
	}

	b.Min = formatBound(minValue, typ)
	b.Max = formatBound(maxValue, typ)
	if text, isText := minValue.(string); isText && b.Min == nil { // a prefix of the minimum is still a lower bound
		b.Min = formatBound(strings.ToValidUTF8(text[:min(len(text), maxTextBoundBytes)], ""), typ)
	}
	return b, true
}

// rowGroupMinMax returns a row group's minimum and maximum as *big.Int, float64 or string; nil if they are unknown.
func rowGroupMinMax(stats metadata.TypedStatistics, typ string) (low, high any) {
	if !stats.HasMinMax() {
		return nil, nil
	}
	switch s := stats.(type) {
	case *metadata.Int32Statistics:
		return big.NewInt(int64(s.Min())), big.NewInt(int64(s.Max()))
	case *metadata.Int64Statistics:
		return big.NewInt(s.Min()), big.NewInt(s.Max())
	case *metadata.Float32Statistics:
		return float64(s.Min()), float64(s.Max())
	case *metadata.Float64Statistics:
		return s.Min(), s.Max()
	case *metadata.ByteArrayStatistics:
		// A Parquet footer omits a minimum or maximum that is longer than 4 KiB. The omitted value is read as an
		// empty string.
		if typ == "VARCHAR" && len(s.Max()) > 0 && utf8.Valid(s.Min()) && utf8.Valid(s.Max()) {
			return string(s.Min()), string(s.Max())
		}
	case *metadata.FixedLenByteArrayStatistics:
		if strings.HasPrefix(typ, "DECIMAL") {
			return decodeTwosComplement(s.Min()), decodeTwosComplement(s.Max())
		}
	}
	return nil, nil
}

// decodeTwosComplement decodes a big-endian two's complement number.
func decodeTwosComplement(bytes []byte) *big.Int {
	n := new(big.Int).SetBytes(bytes)
	if len(bytes) > 0 && bytes[0] >= 0x80 {
		n.Sub(n, new(big.Int).Lsh(big.NewInt(1), uint(8*len(bytes))))
	}
	return n
}

// compareBounds compares two values that rowGroupMinMax returned.
func compareBounds(a, b any) int {
	switch a := a.(type) {
	case *big.Int:
		return a.Cmp(b.(*big.Int))
	case float64:
		return cmp.Compare(a, b.(float64))
	}
	return cmp.Compare(a.(string), b.(string))
}

// formatBound formats a minimum or maximum, as returned by rowGroupMinMax, as a value of the given type. It returns nil
// if a table's log can't represent the value.
func formatBound(value any, typ string) *string {
	switch v := value.(type) {
	case string:
		if len(v) <= maxTextBoundBytes {
			return &v
		}
	case float64:
		if !math.IsInf(v, 0) && !math.IsNaN(v) {
			return new(strconv.FormatFloat(v, 'g', -1, 64))
		}
	case *big.Int:
		return formatIntegerBound(v, textreader.ToArrowType(typ))
	}
	return nil
}

// formatIntegerBound returns the text of a value that Parquet stores as an integer.
func formatIntegerBound(n *big.Int, typ arrow.DataType) *string {
	var at time.Time
	layout := time.DateOnly
	switch t := typ.(type) {
	case *arrow.Decimal128Type:
		divisor := new(big.Int).Exp(big.NewInt(10), big.NewInt(int64(t.Scale)), nil)
		return new(new(big.Rat).SetFrac(n, divisor).FloatString(int(t.Scale)))
	case *arrow.Date32Type:
		at = arrow.Date32(n.Int64()).ToTime()
	case *arrow.TimestampType:
		at = time.UnixMicro(n.Int64())
		layout = time.DateTime + ".999999"
		if t.TimeZone != "" {
			layout += "-07"
		}
	case *arrow.Time64Type:
		return nil
	default:
		return new(n.String())
	}

	if !hasFourDigitYear(at) {
		return nil
	}
	return new(at.UTC().Format(layout))
}

// hasFourDigitYear reports whether a time's year is between 1 and 9999. Some readers of table logs can't parse other
// years.
func hasFourDigitYear(at time.Time) bool { return 1 <= at.UTC().Year() && at.UTC().Year() <= 9999 }
