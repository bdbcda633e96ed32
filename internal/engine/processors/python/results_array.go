package python

import (
	"encoding/binary"
	"math"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
)

// This file represents the numpy arrays among a function's results. An array arrives as its raw bytes, with a dtype and
// a shape, and stays in that form, so that it can usually be copied into an Arrow buffer at once. The methods below
// extract single rows and elements for the cases in which the values have to be converted.

// dtype is a numpy type for numbers or times, represented as an index into dtypes. It is 0 for native Python
// values.
type dtype uint8

type dtypeInfo struct {
	numpyCode string // numpy's type code, then the width in bytes, then the unit for a time
	kind      pyKind
	arrowType arrow.DataType
}

var dtypes = []dtypeInfo{
	{},
	{"f2", kindFloat, &arrow.Float16Type{}}, {"f4", kindFloat, &arrow.Float32Type{}}, {"f8", kindFloat, &arrow.Float64Type{}},
	{"i1", kindInt, &arrow.Int8Type{}}, {"i2", kindInt, &arrow.Int16Type{}}, {"i4", kindInt, &arrow.Int32Type{}},
	{"i8", kindInt, &arrow.Int64Type{}},
	{"u1", kindInt, &arrow.Uint8Type{}}, {"u2", kindInt, &arrow.Uint16Type{}}, {"u4", kindInt, &arrow.Uint32Type{}},
	{"u8", kindInt, &arrow.Uint64Type{}},
	{"b1", kindBool, &arrow.BooleanType{}}, {"M8[D]", kindDate, &arrow.Date32Type{}},
	{"M8[s]", kindNaiveDatetime, &arrow.TimestampType{Unit: arrow.Second}},
	{"m8[s]", kindTimedelta, arrow.FixedWidthTypes.Duration_s},
	{"M8[ms]", kindNaiveDatetime, &arrow.TimestampType{Unit: arrow.Millisecond}},
	{"m8[ms]", kindTimedelta, arrow.FixedWidthTypes.Duration_ms},
	{"M8[us]", kindNaiveDatetime, &arrow.TimestampType{Unit: arrow.Microsecond}},
	{"m8[us]", kindTimedelta, arrow.FixedWidthTypes.Duration_us},
	{"M8[ns]", kindNaiveDatetime, &arrow.TimestampType{Unit: arrow.Nanosecond}},
	{"m8[ns]", kindTimedelta, arrow.FixedWidthTypes.Duration_ns},
}

// These are indexes into dtypes.
const dtypeFloat16, dtypeFloat32 dtype = 1, 2

// dtypeFromArrow returns the dtype that has the same byte layout as an Arrow type, or 0 if there is none.
func dtypeFromArrow(t arrow.DataType) dtype {
	if stamp, ok := t.(*arrow.TimestampType); ok {
		t = &arrow.TimestampType{Unit: stamp.Unit}
	}
	if t.ID() == arrow.DATE32 {
		return 0 // Arrow uses 32 bits for a date, and numpy 64
	}
	return dtype(1 + slices.IndexFunc(dtypes[1:], func(d dtypeInfo) bool { return arrow.TypeEqual(d.arrowType, t) }))
}

// byteWidth returns the size of one number in bytes.
func (t dtype) byteWidth() int { return int(dtypes[t].numpyCode[1] - '0') }

// ndarray is the content of a numpy array.
type ndarray struct {
	shape    []int
	data     []byte // little-endian
	nullMask []byte // 1 for each missing number; may be empty
}

const (
	// maxNumpyDimensions is numpy's limit.
	maxNumpyDimensions = 64
	// maxZeroByteRows limits the number of rows that take no bytes in a frame, such as the rows of an array of shape
	// (n, 0).
	maxZeroByteRows = 4 << 20
)

// decodeNumpyArray builds an array from five parts: its dtype code, shape, bytes, mask and time zone.
func (d *pickleDecoder) decodeNumpyArray(parts []pyValue) (_ pyValue, ok bool) {
	if len(parts) != 5 {
		return pyValue{}, false
	}

	t := slices.IndexFunc(dtypes, func(d dtypeInfo) bool { return d.numpyCode == string(parts[0].text) })
	a := ndarray{data: parts[2].text, nullMask: parts[3].text}
	count := 1
	for _, size := range parts[1].items {
		a.shape = append(a.shape, int(size.scalarBits))
		count *= int(size.scalarBits)
		// An array of shape (1000000000, 0) takes no bytes, but converting it would allocate for every row.
		if count > len(a.data) {
			d.emptyArrayRowCount += count
		}
		if uint64(size.scalarBits) > math.MaxInt32 || d.emptyArrayRowCount > maxZeroByteRows {
			return pyValue{}, false
		}
	}

	maskFits := len(a.nullMask) == 0 || len(a.nullMask) == count
	isWhole := t > 0 && len(a.data) == count*dtype(t).byteWidth() && maskFits
	if !isWhole || len(a.shape) > maxNumpyDimensions {
		return pyValue{}, false
	}

	v := pyValue{kind: kindNumpyArray, dtype: dtype(t), array: &a}
	if parts[4].kind == kindStr {
		v.items = []pyValue{parts[4]}
	}
	if len(a.shape) == 0 {
		return v.flatElement(0), true
	}
	return v, true
}

// arrayLength returns the size of an array's first dimension.
func (v *pyValue) arrayLength() int { return v.array.shape[0] }

// arrayRow returns row i of an array. If the array has only one dimension, that row is a single number.
func (v *pyValue) arrayRow(i int) pyValue {
	a := v.array
	if len(a.shape) == 1 {
		return v.flatElement(i)
	}
	row := func(all []byte) []byte { return all[i*(len(all)/v.arrayLength()):][:len(all)/v.arrayLength()] }
	return pyValue{kind: kindNumpyArray, dtype: v.dtype, array: &ndarray{a.shape[1:], row(a.data), row(a.nullMask)}}
}

// reshapeAsColumn returns the array reshaped to the given sizes, as a value of kindNumpyColumn.
func (v *pyValue) reshapeAsColumn(sizes ...int) *pyValue {
	return &pyValue{kind: kindNumpyColumn, dtype: v.dtype, items: v.items, array: &ndarray{sizes, v.array.data, v.array.nullMask}}
}

// elementKind returns the kind of an array's numbers.
func (v *pyValue) elementKind() pyKind {
	if k := dtypes[v.dtype].kind; k != kindNaiveDatetime || v.timeZone() == "" {
		return k
	}
	return kindAwareDatetime
}

// flatElement returns element i of the flattened array.
func (v *pyValue) flatElement(i int) pyValue {
	if len(v.array.nullMask) > 0 && v.array.nullMask[i] != 0 {
		return pyValue{}
	}

	var word [8]byte
	t := &dtypes[v.dtype]
	width := v.dtype.byteWidth()
	copy(word[:], v.array.data[i*width:][:width])
	bits := binary.LittleEndian.Uint64(word[:])

	n := pyValue{kind: v.elementKind(), dtype: v.dtype, scalarBits: int64(bits), items: v.items}
	switch unused := 64 - 8*width; {
	case v.dtype == dtypeFloat16:
		n.scalarBits = int64(math.Float64bits(format.Float16FromBits(uint16(bits))))
	case v.dtype == dtypeFloat32:
		n.scalarBits = int64(math.Float64bits(float64(math.Float32frombits(uint32(bits)))))
	case t.numpyCode[0] == 'i':
		n.scalarBits = n.scalarBits << unused >> unused // extend the sign
	case t.numpyCode[0] == 'u' && bits > math.MaxInt64:
		n.text = strconv.AppendUint(nil, bits, 10)
	case t.kind == kindDate:
		n.scalarBits *= secondsPerDay
	case t.kind&temporalKinds != 0:
		n.setTime(arrow.Timestamp(bits).ToTime(t.arrowType.(arrow.TemporalWithUnit).TimeUnit()))
	}
	return n
}
