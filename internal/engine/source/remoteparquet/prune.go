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

// This file skips row groups by their statistics. For example, no row of a group can satisfy price > 100 if the maximum
// of its price chunk is 80. Skipping a group wrongly would lose rows, so statistics that are missing, malformed or of a
// different type than the condition's value count as unknown, and the group is fetched.

// chunkStatistics describe the values of a chunk. Any field may be absent.
type chunkStatistics struct {
	bounds encodedBounds
	// legacySignedBounds holds the deprecated minimum and maximum. Old Parquet writers computed them by comparing all
	// values as signed.
	legacySignedBounds encodedBounds
	nullCount          *int64
}

// encodedBounds are an encoded minimum and maximum.
type encodedBounds struct{ min, max []byte }

// rowGroupMayMatch reports whether any row of a group may pass a condition. When in doubt, it returns true.
func (f *Footer) rowGroupMayMatch(g *decodedRowGroup, c *workpb.Condition) bool {
	return c.MayPass(func(test *workpb.Condition) workpb.Statistics {
		at := slices.IndexFunc(f.leafColumns, func(l leafColumn) bool {
			return l.isFlatColumn && sqlname.Equal(l.topLevelName, test.GetColumn().GetName())
		})
		if at < 0 {
			return workpb.NoStatistics
		}

		s := g.columnChunks[at].chunkStatistics
		minVsValue, maxVsValue := f.leafColumns[at].compareBounds(s, test)
		return workpb.Statistics{
			Least:     minVsValue,
			Most:      maxVsValue,
			HasNulls:  s.nullCount == nil || *s.nullCount != 0,
			HasValues: s.nullCount == nil || *s.nullCount != g.rowCount,
		}
	})
}

// compareBounds compares a chunk's minimum and maximum with a condition's value, and returns both results, as
// cmp.Compare would. If the bounds are unknown, it returns -1 and 1, as if the value lay between them.
func (o columnOrder) compareBounds(s chunkStatistics, c *workpb.Condition) (minVsValue, maxVsValue int) {
	b := s.bounds
	isInteger := o.physicalType == parquet.Types.Int32 || o.physicalType == parquet.Types.Int64
	if b.min == nil && isInteger && !o.isUnsigned {
		b = s.legacySignedBounds
	}

	switch value := c.GetValue(); {
	case b.min == nil || b.max == nil: // the bounds are missing
	case o.typeFamily == "" || o.typeFamily != sqlTypeFamily(c.GetColumn().GetType()): // they aren't comparable
	// The stored maximum may be truncated, so treat every string that starts with it as within the bounds.
	case o.typeFamily == "VARCHAR":
		valuePrefix := value[:min(len(value), len(b.max))]
		return strings.Compare(string(b.min), value), cmp.Or(strings.Compare(string(b.max), valuePrefix), 1)
	case o.typeFamily == "FLOAT" || o.typeFamily == "DOUBLE":
		return compareFloatBounds(b, c)
	default:
		low := o.decodeIntegerBound(b.min, -1)
		high := o.decodeIntegerBound(b.max, 1)
		if number, ok := new(big.Int).SetString(value, 10); ok && isValidRange(low, high) {
			return low.Cmp(number), high.Cmp(number)
		}
	}
	return -1, 1
}

func isValidRange(low, high *big.Int) bool { return low != nil && high != nil && low.Cmp(high) <= 0 }

// compareFloatBounds is like compareBounds, for FLOAT and DOUBLE. Parquet's bounds omit NaN, which SQL treats as the
// greatest number. So the maximum can be used only for an equality test.
func compareFloatBounds(b encodedBounds, c *workpb.Condition) (minVsValue, maxVsValue int) {
	low := decodeFloat(b.min)
	high := decodeFloat(b.max)
	value, err := strconv.ParseFloat(c.GetValue(), 64)
	switch ordered := low <= high; { // false if a bound is NaN
	case err != nil || math.IsNaN(value) || !ordered:
		return -1, 1
	case c.GetOperator() == "=":
		return cmp.Compare(low, value), cmp.Compare(high, value)
	}
	return cmp.Compare(low, value), 1
}

// decodeFloat decodes a FLOAT or a DOUBLE. It returns NaN if the length fits neither.
func decodeFloat(encoded []byte) float64 {
	switch len(encoded) {
	case 4:
		return float64(math.Float32frombits(binary.LittleEndian.Uint32(encoded)))
	case 8:
		return math.Float64frombits(binary.LittleEndian.Uint64(encoded))
	}
	return math.NaN()
}

// decodeIntegerBound decodes a minimum or maximum, and converts it to the unit that DuckDB uses. It returns nil if the
// value can't be decoded. If the conversion of a time loses precision, outward is added so that the bound stays valid.
// Pass -1 for a minimum and 1 for a maximum.
func (o columnOrder) decodeIntegerBound(encoded []byte, outward int64) *big.Int {
	const widestDecimal = 16 // bytes

	// Bring the bytes into big-endian order. Integers are stored as little-endian, but decimals already are big-endian.
	switch o.physicalType {
	case parquet.Types.Int32, parquet.Types.Int64:
		if len(encoded) != o.physicalType.ByteSize() {
			return nil
		}
		encoded = slices.Clone(encoded)
		slices.Reverse(encoded)
	case parquet.Types.FixedLenByteArray:
		if len(encoded) != o.fixedLengthBytes || o.fixedLengthBytes == 0 || o.fixedLengthBytes > widestDecimal {
			return nil
		}
	default:
		return nil
	}

	n := new(big.Int).SetBytes(encoded)
	if !o.isUnsigned && encoded[0] >= 0x80 { // a negative number in two's complement
		n.Sub(n, new(big.Int).Lsh(big.NewInt(1), uint(8*len(encoded))))
	}

	// Convert milliseconds (exponent 3) and nanoseconds (exponent -3) to microseconds.
	switch {
	case o.timeUnitExponent == 0:
		return n
	// This value may stand for infinity, which DuckDB writes as the same number in all units. So treat the bound
	// as unknown.
	case n.CmpAbs(big.NewInt(math.MaxInt64)) >= 0:
		return nil
	case o.timeUnitExponent > 0:
		return n.Mul(n, big.NewInt(1000))
	}
	return big.NewInt(n.Int64()/1000 + outward)
}
