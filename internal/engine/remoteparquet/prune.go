package remoteparquet

import (
	"cmp"
	"encoding/binary"
	"math"
	"math/big"
	"slices"
	"strconv"
	"strings"

	"github.com/apache/arrow-go/v18/parquet"

	"github.com/millrace/millrace/internal/base/sqlname"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// statistics describe the values of a chunk. Any field may be absent.
type statistics struct {
	bounds bounds
	// signed holds the deprecated minimum and maximum. Old Parquet writers computed them by comparing all values
	// as signed.
	signed bounds
	nulls  *int64
}

// bounds are an encoded minimum and maximum.
type bounds struct{ min, max []byte }

// mayMatch reports whether any row of a group may pass a condition. When in doubt, it returns true.
func (f *Footer) mayMatch(g *decodedGroup, c *workpb.Condition) bool {
	return c.MayPass(func(test *workpb.Condition) workpb.Statistics {
		at := slices.IndexFunc(f.leaves, func(l leaf) bool { return l.flat && sqlname.Equal(l.column, test.GetColumn().GetName()) })
		if at < 0 {
			return workpb.NoStatistics
		}
		s := g.chunks[at].statistics
		least, most := f.leaves[at].compare(s, test)
		return workpb.Statistics{
			Least:     least,
			Most:      most,
			HasNulls:  s.nulls == nil || *s.nulls != 0,
			HasValues: s.nulls == nil || *s.nulls != g.rows,
		}
	})
}

// compare compares a chunk's minimum and maximum with a condition's value, and returns both results, as
// cmp.Compare would. If the bounds are unknown, it returns -1 and 1, as if the value lay between them.
func (o order) compare(s statistics, c *workpb.Condition) (least, most int) {
	b := s.bounds
	if isInteger := o.physical == parquet.Types.Int32 || o.physical == parquet.Types.Int64; b.min == nil && isInteger && !o.unsigned {
		b = s.signed
	}
	switch value := c.GetValue(); {
	case b.min == nil || b.max == nil:
	case o.family == "" || o.family != familyOf(c.GetColumn().GetType()):
	// The stored maximum may be truncated, so treat every string that starts with it as within the bounds.
	case o.family == "VARCHAR":
		return strings.Compare(string(b.min), value), cmp.Or(strings.Compare(string(b.max), value[:min(len(value), len(b.max))]), 1)
	case o.family == "FLOAT" || o.family == "DOUBLE":
		return compareFloats(b, c)
	default:
		low := o.integer(b.min, -1)
		high := o.integer(b.max, 1)
		if number, ok := new(big.Int).SetString(value, 10); ok && ascending(low, high) {
			return low.Cmp(number), high.Cmp(number)
		}
	}
	return -1, 1
}

func ascending(low, high *big.Int) bool { return low != nil && high != nil && low.Cmp(high) <= 0 }

// compareFloats is like compare, for FLOAT and DOUBLE. Parquet's bounds omit NaN, which SQL treats as the greatest
// number. So the maximum can be used only for an equality test.
func compareFloats(b bounds, c *workpb.Condition) (least, most int) {
	low := float(b.min)
	high := float(b.max)
	value, err := strconv.ParseFloat(c.GetValue(), 64)
	switch ordered := low <= high; {
	case err != nil || math.IsNaN(value) || !ordered:
		return -1, 1
	case c.GetOperator() == "=":
		return cmp.Compare(low, value), cmp.Compare(high, value)
	}
	return cmp.Compare(low, value), 1
}

func float(encoded []byte) float64 {
	switch len(encoded) {
	case 4:
		return float64(math.Float32frombits(binary.LittleEndian.Uint32(encoded)))
	case 8:
		return math.Float64frombits(binary.LittleEndian.Uint64(encoded))
	}
	return math.NaN()
}

// integer decodes a minimum or maximum, and converts it to the unit that DuckDB uses. It returns nil if the value
// can't be decoded. If the conversion of a time loses precision, outward is added so that the bound stays valid.
// Pass -1 for a minimum and 1 for a maximum.
func (o order) integer(encoded []byte, outward int64) *big.Int {
	const widestDecimal = 16 // bytes
	switch o.physical {
	case parquet.Types.Int32, parquet.Types.Int64:
		if len(encoded) != o.physical.ByteSize() {
			return nil
		}
		encoded = slices.Clone(encoded)
		slices.Reverse(encoded)
	case parquet.Types.FixedLenByteArray:
		if len(encoded) != o.length || o.length == 0 || o.length > widestDecimal {
			return nil
		}
	default:
		return nil
	}
	n := new(big.Int).SetBytes(encoded)
	if !o.unsigned && encoded[0] >= 0x80 {
		n.Sub(n, new(big.Int).Lsh(big.NewInt(1), uint(8*len(encoded))))
	}
	switch {
	case o.shift == 0:
		return n
	// This value may stand for infinity, which DuckDB writes as the same number in all units. So treat the bound
	// as unknown.
	case n.CmpAbs(big.NewInt(math.MaxInt64)) >= 0:
		return nil
	case o.shift > 0:
		return n.Mul(n, big.NewInt(1000))
	}
	return big.NewInt(n.Int64()/1000 + outward)
}
