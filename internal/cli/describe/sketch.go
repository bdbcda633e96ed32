package describe

import (
	"fmt"
	"math"
	"sort"
)

// sketch counts distinct values in a bit string of a fixed size (Flajolet and Martin, 1985). A value's
// hash chooses a row, and in it a bit: the first with probability 1/2, the second with 1/4, and so on.
// The number of bits that are set gives the estimate (K. Lang, 2017), with a standard error of about
// 0.7/sqrt(rows). Unlike approx_count_distinct, the bit strings of two batches can be merged.
type sketch struct{ rows int }

const (
	// rowBits is the length of a row. It is enough for 2^31 distinct values in each row.
	rowBits = 32
	// allRows is the number of rows that the sketches of all columns share, within the bounds for each.
	allRows          = 1 << 17
	minRows, maxRows = 1 << 9, 1 << 13
)

// newSketch returns the sketch for each of the given number of columns.
func newSketch(columns int) sketch {
	return sketch{min(max(allRows/max(columns, 1), minRows), maxRows)}
}

// bitsOf returns the SQL for the number of bits that the values of a column set. The upper half of a
// value's hash chooses the row, and the trailing zeros of the lower half choose the bit in it.
func (s sketch) bitsOf(column string) string {
	row := fmt.Sprintf("((hash(%s) >> 32)::BIGINT * %d >> 32)", column, s.rows)
	lower := fmt.Sprintf("((hash(%s) & %d)::BIGINT | %d)", column, 1<<(rowBits-1)-1, int64(1)<<(rowBits-1))
	bit := fmt.Sprintf("%s * %d + bit_count(~%s & (%[3]s - 1))", row, rowBits, lower)
	const unlessNull = " + nullif((%s IS NULL)::INT, 1)" // within CASE, DuckDB would compute the hash three times
	return fmt.Sprintf("bit_count(bitstring_agg(%s"+unlessNull+", 0, %d))", bit, column, s.rows*rowBits-1)
}

// estimate returns the number of distinct values that is expected to set the given number of bits.
func (s sketch) estimate(bits int64) int64 {
	return int64(sort.Search(1<<50, func(n int) bool { return s.expectedBits(float64(n)+0.5) >= float64(bits) }))
}

// expectedBits returns the mean number of bits that n distinct values set.
func (s sketch) expectedBits(n float64) (bits float64) {
	for bit := range rowBits {
		chance := math.Ldexp(1/float64(s.rows), -min(bit+1, rowBits-1))
		bits -= float64(s.rows) * math.Expm1(n*math.Log1p(-chance))
	}
	return bits
}
