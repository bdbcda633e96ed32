package source

import (
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/schema"

	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
)

// columnRange has the smallest and the largest value of a column in one file.
type columnRange struct {
	column    string
	low, high int64
}

// ColumnMinMax returns the smallest and the largest value of a column that a Parquet file stores as integers.
// Timestamps are in microseconds. If all values are NULL, low exceeds high. The range comes from unverified statistics,
// and so is only good for estimates. It is never known for a source of more than protocol.MaxInlineFiles files.
func (s *SniffResult) ColumnMinMax(path, column string) (low, high int64, isKnown bool) {
	ranges := s.columnRangesByPath[path]
	at := slices.IndexFunc(ranges, func(r columnRange) bool { return r.column == column })
	if at < 0 {
		return 0, 0, false
	}
	return ranges[at].low, ranges[at].high, true
}

// integerColumnRanges returns the ranges of the integer columns that have statistics.
func integerColumnRanges(stored *schema.Schema, summary remoteparquet.FooterSummary) (ranges []columnRange) {
	for leaf := range min(stored.NumColumns(), len(summary.MinByColumn)) {
		c := stored.Column(leaf)
		low, high := summary.MinByColumn[leaf], summary.MaxByColumn[leaf]
		isInteger := c.PhysicalType() == parquet.Types.Int32 || c.PhysicalType() == parquet.Types.Int64
		switch {
		case !isInteger, low == math.MinInt64: // MinInt64 means that the minimum is unknown
		case low == math.MaxInt64: // all values are NULL
			ranges = append(ranges, columnRange{c.Path(), low, high})
		case normalizeToMicros(c, low) <= normalizeToMicros(c, high): // false if unsigned values were decoded as negative
			ranges = append(ranges, columnRange{c.Path(), normalizeToMicros(c, low), normalizeToMicros(c, high)})
		}
	}
	return ranges
}

// normalizeToMicros converts a timestamp to microseconds, so that files of different writers can be compared. It
// returns other values unchanged.
func normalizeToMicros(c *schema.Column, value int64) int64 {
	t, isTime := c.LogicalType().(interface{ TimeUnit() schema.TimeUnitType })
	switch {
	case isTime && t.TimeUnit() == schema.TimeUnitMillis:
		return value * 1000
	case isTime && t.TimeUnit() == schema.TimeUnitNanos:
		return value / 1000
	}
	return value
}
