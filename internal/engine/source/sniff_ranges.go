package source

import (
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/schema"

	"github.com/millrace/millrace/internal/engine/remoteparquet"
)

// columnRange has the smallest and the largest value of a column in one file.
type columnRange struct {
	column    string
	low, high int64
}

// ValueRange returns the smallest and the largest value of a column that a Parquet file stores as integers. Timestamps
// are in microseconds. If all values are NULL, low exceeds high. The range comes from unverified statistics, and so is
// only good for estimates. It is never known for a source of more than protocol.MaxInlineFiles files.
func (s *Sniffed) ValueRange(path, column string) (low, high int64, isKnown bool) {
	ranges := s.rangesByPath[path]
	at := slices.IndexFunc(ranges, func(r columnRange) bool { return r.column == column })
	if at < 0 {
		return 0, 0, false
	}
	return ranges[at].low, ranges[at].high, true
}

// columnRanges returns the ranges of the integer columns that have statistics.
func columnRanges(stored *schema.Schema, summary remoteparquet.Summary) (ranges []columnRange) {
	for leaf := range min(stored.NumColumns(), len(summary.Min)) {
		c := stored.Column(leaf)
		low, high := summary.Min[leaf], summary.Max[leaf]
		isInteger := c.PhysicalType() == parquet.Types.Int32 || c.PhysicalType() == parquet.Types.Int64
		switch {
		case !isInteger, low == math.MinInt64:
		case low == math.MaxInt64: // all values are NULL
			ranges = append(ranges, columnRange{c.Path(), low, high})
		case inCommonUnit(c, low) <= inCommonUnit(c, high): // false if unsigned values were decoded as negative
			ranges = append(ranges, columnRange{c.Path(), inCommonUnit(c, low), inCommonUnit(c, high)})
		}
	}
	return ranges
}

// inCommonUnit converts a timestamp to microseconds, so that files of different writers can be compared. It returns
// other values unchanged.
func inCommonUnit(c *schema.Column, value int64) int64 {
	t, isTime := c.LogicalType().(interface{ TimeUnit() schema.TimeUnitType })
	switch {
	case isTime && t.TimeUnit() == schema.TimeUnitMillis:
		return value * 1000
	case isTime && t.TimeUnit() == schema.TimeUnitNanos:
		return value / 1000
	}
	return value
}
