package python

import (
	"encoding/binary"
	"math"
	"slices"
	"strconv"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/format"
)

// dtype is a numpy type for numbers or times, represented as an index into dtypes. It is 0 for native Python
// values.
type dtype uint8

type dtypeInfo struct {
	code  string // numpy's type letter, then the width in bytes, then the unit for a time
	kind  kind
	arrow arrow.DataType
}

var dtypes = []dtypeInfo{
	{},
	{"f2", kindFloat, &arrow.Float16Type{}}, {"f4", kindFloat, &arrow.Float32Type{}}, {"f8", kindFloat, &arrow.Float64Type{}},
	{"i1", kindInt, &arrow.Int8Type{}}, {"i2", kindInt, &arrow.Int16Type{}}, {"i4", kindInt, &arrow.Int32Type{}}, {"i8", kindInt, &arrow.Int64Type{}},
	{"u1", kindInt, &arrow.Uint8Type{}}, {"u2", kindInt, &arrow.Uint16Type{}}, {"u4", kindInt, &arrow.Uint32Type{}}, {"u8", kindInt, &arrow.Uint64Type{}},
	{"b1", kindBool, &arrow.BooleanType{}}, {"M8[D]", kindDate, &arrow.Date32Type{}},
	{"M8[s]", kindNaive, &arrow.TimestampType{Unit: arrow.Second}}, {"m8[s]", kindDelta, arrow.FixedWidthTypes.Duration_s},
	{"M8[ms]", kindNaive, &arrow.TimestampType{Unit: arrow.Millisecond}}, {"m8[ms]", kindDelta, arrow.FixedWidthTypes.Duration_ms},
	{"M8[us]", kindNaive, &arrow.TimestampType{Unit: arrow.Microsecond}}, {"m8[us]", kindDelta, arrow.FixedWidthTypes.Duration_us},
	{"M8[ns]", kindNaive, &arrow.TimestampType{Unit: arrow.Nanosecond}}, {"m8[ns]", kindDelta, arrow.FixedWidthTypes.Duration_ns},
}

const dtypeFloat16, dtypeFloat32 dtype = 1, 2

// dtypeFor returns the dtype that has the same byte layout as an Arrow type, or 0 if there is none.
func dtypeFor(t arrow.DataType) dtype {
	if stamp, ok := t.(*arrow.TimestampType); ok {
		t = &arrow.TimestampType{Unit: stamp.Unit}
	}
	if t.ID() == arrow.DATE32 {
		return 0
	}
	return dtype(1 + slices.IndexFunc(dtypes[1:], func(d dtypeInfo) bool { return arrow.TypeEqual(d.arrow, t) }))
}

// width returns the size of one number in bytes.
func (t dtype) width() int { return int(dtypes[t].code[1] - '0') }

// ndarray is the content of a numpy array.
type ndarray struct {
	sizes []int
	data  []byte // little-endian
	mask  []byte // 1 for each missing number; may be empty
}

const (
	// maxDimensions is numpy's limit.
	maxDimensions = 64
	// maxEmptyRows limits the number of rows that take no bytes in a frame, such as the rows of an array of shape
	// (n, 0).
	maxEmptyRows = 4 << 20
)

// arrayOf builds an array from five parts: its dtype code, shape, bytes, mask and time zone.
func (d *decoder) arrayOf(parts []value) (_ value, ok bool) {
	if len(parts) != 5 {
		return value{}, false
	}
	t := slices.IndexFunc(dtypes, func(d dtypeInfo) bool { return d.code == string(parts[0].text) })
	a := ndarray{data: parts[2].text, mask: parts[3].text}
	count := 1
	for _, size := range parts[1].items {
		a.sizes = append(a.sizes, int(size.n))
		count *= int(size.n)
		if count > len(a.data) {
			d.empty += count
		}
		if uint64(size.n) > math.MaxInt32 || d.empty > maxEmptyRows {
			return value{}, false
		}
	}
	maskFits := len(a.mask) == 0 || len(a.mask) == count
	isWhole := t > 0 && len(a.data) == count*dtype(t).width() && maskFits
	if !isWhole || len(a.sizes) > maxDimensions {
		return value{}, false
	}
	v := value{kind: kindArray, dtype: dtype(t), array: &a}
	if parts[4].kind == kindStr {
		v.items = []value{parts[4]}
	}
	if len(a.sizes) == 0 {
		return v.number(0), true
	}
	return v, true
}

// length returns the size of an array's first dimension.
func (v *value) length() int { return v.array.sizes[0] }

// element returns row i of an array. If the array has only one dimension, that row is a single number.
func (v *value) element(i int) value {
	a := v.array
	if len(a.sizes) == 1 {
		return v.number(i)
	}
	row := func(all []byte) []byte { return all[i*(len(all)/v.length()):][:len(all)/v.length()] }
	return value{kind: kindArray, dtype: v.dtype, array: &ndarray{a.sizes[1:], row(a.data), row(a.mask)}}
}

// asRows returns the array reshaped to the given sizes, as a value of kindRows.
func (v *value) asRows(sizes ...int) *value {
	return &value{kind: kindRows, dtype: v.dtype, items: v.items, array: &ndarray{sizes, v.array.data, v.array.mask}}
}

// numberKind returns the kind of an array's numbers.
func (v *value) numberKind() kind {
	if k := dtypes[v.dtype].kind; k != kindNaive || v.zone() == "" {
		return k
	}
	return kindAware
}

// number returns element i of the flattened array.
func (v *value) number(i int) value {
	if len(v.array.mask) > 0 && v.array.mask[i] != 0 {
		return value{}
	}
	var word [8]byte
	t := &dtypes[v.dtype]
	width := v.dtype.width()
	copy(word[:], v.array.data[i*width:][:width])
	bits := binary.LittleEndian.Uint64(word[:])
	n := value{kind: v.numberKind(), dtype: v.dtype, n: int64(bits), items: v.items}
	switch unused := 64 - 8*width; {
	case v.dtype == dtypeFloat16:
		n.n = int64(math.Float64bits(format.HalfValue(uint16(bits))))
	case v.dtype == dtypeFloat32:
		n.n = int64(math.Float64bits(float64(math.Float32frombits(uint32(bits)))))
	case t.code[0] == 'i':
		n.n = n.n << unused >> unused
	case t.code[0] == 'u' && bits > math.MaxInt64:
		n.text = strconv.AppendUint(nil, bits, 10)
	case t.kind == kindDate:
		n.n *= daySeconds
	case t.kind&kindTimes != 0:
		n.setTime(arrow.Timestamp(bits).ToTime(t.arrow.(arrow.TemporalWithUnit).TimeUnit()))
	}
	return n
}
