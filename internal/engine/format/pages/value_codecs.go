package pages

import (
	"encoding/binary"
	"hash/maphash"
	"math"
	"math/bits"

	"github.com/apache/arrow-go/v18/parquet"
)

// The hashes are seeded, so that no input can make all values collide. A file's bytes don't depend on the seeds.
var (
	textHashSeed   = maphash.MakeSeed()
	numberHashSeed = maphash.String(textHashSeed, "numbers")
)

// fixedWidthCodec is the valueCodec for all types of a fixed size. An int64Copier has converted the values to int64,
// except for the elements of lists, which keep their size.
type fixedWidthCodec[T int32 | int64] struct {
	physicalType parquet.Type
	isUint64     bool // the values are the bits of uint64
}

// hash multiplies the seeded value, and folds the 128-bit product so that every input bit affects the high bits, which
// select the slot in the hash table.
func (fixedWidthCodec[T]) hash(value T) uint64 {
	const goldenRatio = 0x9e3779b97f4a7c15
	high, low := bits.Mul64(uint64(value)^numberHashSeed, goldenRatio)
	return (high ^ low) * goldenRatio
}

func (c fixedWidthCodec[T]) plainSizeBytes(values []T) int {
	if c.physicalType == parquet.Types.Boolean {
		return (len(values) + 7) / 8
	}
	return len(values) * c.physicalType.ByteSize()
}

func (c fixedWidthCodec[T]) appendPlain(page []byte, values []T) []byte {
	page, added := extendSlice(page, c.plainSizeBytes(values))
	switch c.physicalType {
	case parquet.Types.Boolean:
		clear(added)
		for i, value := range values {
			added[i/8] |= byte(value) << (i % 8)
		}
	case parquet.Types.Int32, parquet.Types.Float:
		for i, value := range values {
			binary.LittleEndian.PutUint32(added[4*i:], uint32(value))
		}
	default:
		for i, value := range values {
			binary.LittleEndian.PutUint64(added[8*i:], uint64(value))
		}
	}
	return page
}

func (c fixedWidthCodec[T]) minMax(values []T) (low, high []byte, ordered bool) {
	var bounds [2]T
	switch {
	case c.physicalType == parquet.Types.Float, c.physicalType == parquet.Types.Double:
		bounds, ordered = floatMinMax(values, 8*c.physicalType.ByteSize())
	case c.isUint64:
		bounds, ordered = integerMinMax[uint64](values), true
	default:
		bounds, ordered = integerMinMax[int64](values), true
	}
	return c.appendPlain(nil, bounds[:1]), c.appendPlain(nil, bounds[1:]), ordered
}

// integerMinMax returns the minimum and the maximum, in the order of the type O.
func integerMinMax[O int64 | uint64, T int32 | int64](values []T) [2]T {
	low := O(values[0])
	high := low
	for _, value := range values {
		low = min(low, O(value))
		high = max(high, O(value))
	}
	return [2]T{T(low), T(high)}
}

// floatMinMax is like integerMinMax, for floating-point numbers of 32 or 64 bits. It returns false if one is NaN.
func floatMinMax[T int32 | int64](values []T, bitWidth int) (_ [2]T, ordered bool) {
	decode := func(value T) float64 {
		if bitWidth == 32 {
			return float64(math.Float32frombits(uint32(value)))
		}
		return math.Float64frombits(uint64(value))
	}
	encode := func(f float64) T {
		if bitWidth == 32 {
			return T(math.Float32bits(float32(f)))
		}
		return T(math.Float64bits(f))
	}

	low := math.Inf(1)
	high := math.Inf(-1)
	for _, value := range values {
		f := decode(value)
		if math.IsNaN(f) {
			return [2]T{}, false
		}
		if f < low {
			low = f
		}
		if f > high {
			high = f
		}
	}

	// Parquet requires bounds that include both -0 and +0.
	if low == 0 {
		low = math.Copysign(0, -1)
	}
	if high == 0 {
		high = 0 // turns -0 into +0
	}
	return [2]T{encode(low), encode(high)}, true
}

// byteArrayCodec is the valueCodec for strings and bytes.
type byteArrayCodec struct{}

// lengthPrefixBytes is the size of the length that precedes a text.
const lengthPrefixBytes = 4

func (byteArrayCodec) hash(value string) uint64 { return maphash.String(textHashSeed, value) }

func (byteArrayCodec) plainSizeBytes(values []string) (size int) {
	for _, value := range values {
		size += lengthPrefixBytes + len(value)
	}
	return size
}

func (byteArrayCodec) appendPlain(page []byte, values []string) []byte {
	for _, value := range values {
		page = binary.LittleEndian.AppendUint32(page, uint32(len(value)))
		page = append(page, value...)
	}
	return page
}

func (byteArrayCodec) minMax(values []string) (low, high []byte, ordered bool) {
	minValue := values[0]
	maxValue := minValue
	for _, value := range values {
		if value < minValue {
			minValue = value
		} else if value > maxValue {
			maxValue = value
		}
	}
	return []byte(minValue), []byte(maxValue), true
}
