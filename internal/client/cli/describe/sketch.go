package describe

import (
	"fmt"
	"math"
	"sort"
)

// distinctSketch estimates the number of distinct values with a fixed-size bit string (Flajolet and Martin, 1985). The
// string is divided into rows. A value's hash selects a row, and sets one bit in that row: the first bit with
// probability 1/2, the second with 1/4, and so on. The estimate comes from the number of set bits (K. Lang, 2017),
// and has a standard error of about 0.7/sqrt(rows). Unlike the results of approx_count_distinct, the bit strings
// of two batches can be merged.
type distinctSketch struct{ rowCount int }

const (
	// sketchRowBits is the number of bits in each row of a sketch. It is enough for 2^31 distinct values in each row.
	sketchRowBits = 32
	// totalSketchRows is the number of rows that are divided among the sketches of all columns. However, each sketch
	// gets at least minSketchRows and at most maxSketchRows.
	totalSketchRows              = 1 << 17
	minSketchRows, maxSketchRows = 1 << 9, 1 << 13
)

// newDistinctSketch returns the sketch to use for each column, given the number of columns.
func newDistinctSketch(columns int) distinctSketch {
	return distinctSketch{min(max(totalSketchRows/max(columns, 1), minSketchRows), maxSketchRows)}
}

// bitCountSQL returns an SQL aggregate that builds the sketch of a column, and counts the sketch's set bits. The upper
// half of a value's hash selects the row, and the number of trailing zeros in the lower half selects the bit.
func (s distinctSketch) bitCountSQL(column string) string {
	row := fmt.Sprintf("((hash(%s) >> 32)::BIGINT * %d >> 32)", column, s.rowCount)
	lower := fmt.Sprintf("((hash(%s) & %d)::BIGINT | %d)", column, 1<<(sketchRowBits-1)-1, int64(1)<<(sketchRowBits-1))
	// For an x with k trailing zeros, ~x & (x-1) has exactly k bits set. The top bit of lower is set, so k is at most
	// 31.
	bit := fmt.Sprintf("%s * %d + bit_count(~%s & (%[3]s - 1))", row, sketchRowBits, lower)
	// This term makes the expression NULL for a NULL value. With CASE instead, DuckDB would compute the hash three
	// times.
	const unlessNull = " + nullif((%s IS NULL)::INT, 1)"
	return fmt.Sprintf("bit_count(bitstring_agg(%s"+unlessNull+", 0, %d))", bit, column, s.rowCount*sketchRowBits-1)
}

// estimateDistinct returns the estimated number of distinct values, given the number of set bits in the sketch. It is
// the inverse of expectedSetBits.
func (s distinctSketch) estimateDistinct(bits int64) int64 {
	return int64(sort.Search(1<<50, func(n int) bool { return s.expectedSetBits(float64(n)+0.5) >= float64(bits) }))
}

// expectedSetBits returns the expected number of set bits in the sketch after n distinct values were added. If one
// value sets a given bit with probability p, that bit ends up set with probability 1-(1-p)^n, which Expm1 and Log1p
// compute accurately for a tiny p. The last bit of a row is as likely as the one before it, because it also stands for
// all longer runs of zeros.
func (s distinctSketch) expectedSetBits(n float64) (bits float64) {
	for bit := range sketchRowBits {
		chance := math.Ldexp(1/float64(s.rowCount), -min(bit+1, sketchRowBits-1))
		bits -= float64(s.rowCount) * math.Expm1(n*math.Log1p(-chance))
	}
	return bits
}
