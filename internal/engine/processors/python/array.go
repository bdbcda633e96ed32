package python

import (
	"encoding/binary"
	"math"
	"slices"
	"strconv"
)

// dtype is a numpy type of numbers, as an index in dtypes. Python's own numbers have 0.
type dtype uint8

type dtypeInfo struct {
	code string // numpy's kind, and the width in bytes
	name string // DuckDB's
}

var dtypes = []dtypeInfo{
	{}, {"f4", "FLOAT"}, {"f8", "DOUBLE"}, {"b1", "BOOLEAN"},
	{"i1", "TINYINT"}, {"i2", "SMALLINT"}, {"i4", "INTEGER"}, {"i8", "BIGINT"},
	{"u1", "UTINYINT"}, {"u2", "USMALLINT"}, {"u4", "UINTEGER"}, {"u8", "UBIGINT"},
}

const dtypeFloat32 dtype = 1

// width returns the bytes of one number.
func (t dtype) width() int { return int(dtypes[t].code[1] - '0') }

// arrayTag begins the tuple of a numpy array. The code of its dtype, its shape and its little-endian bytes follow.
const arrayTag = "\xff:array"

// maxDimensions is numpy's limit.
const maxDimensions = 64

// arrayOf converts the tuple of a numpy array. It returns false for other tuples.
func arrayOf(tuple []value) (value, bool) {
	if len(tuple) != 4 || string(tuple[0].text) != arrayTag {
		return value{}, false
	}
	code, sizes, data := tuple[1].text, tuple[2].items, tuple[3].text
	t := slices.IndexFunc(dtypes, func(d dtypeInfo) bool { return d.code == string(code) })
	if t <= 0 || len(sizes) > maxDimensions {
		return value{}, false
	}
	width := int64(len(data))
	for _, size := range sizes {
		if size.n <= 0 || width%size.n != 0 {
			return value{}, false
		}
		width /= size.n
	}
	if width != int64(dtype(t).width()) {
		return value{}, false
	}
	return dtype(t).value(sizes, data), true
}

// element returns a row of an array, or a number if the array has one dimension.
func (v *value) element(i int) value {
	width := len(v.text) / v.length()
	return v.dtype.value(v.items[1:], v.text[i*width:][:width])
}

// length returns the first size of an array.
func (v *value) length() int { return int(v.items[0].n) }

// value returns an array, or a number if there are no sizes.
func (t dtype) value(sizes []value, data []byte) value {
	if len(sizes) > 0 {
		return value{kind: kindArray, dtype: t, items: sizes, text: data}
	}
	var word [8]byte
	copy(word[:], data)
	bits := binary.LittleEndian.Uint64(word[:])
	v := value{kind: kindInt, dtype: t, n: int64(bits)}
	switch letter, unused := dtypes[t].code[0], 64-8*len(data); {
	case t == dtypeFloat32:
		v.kind, v.n = kindFloat, int64(math.Float64bits(float64(math.Float32frombits(uint32(bits)))))
	case letter == 'f':
		v.kind = kindFloat
	case letter == 'b':
		v.kind = kindBool
	case letter == 'i':
		v.n = v.n << unused >> unused
	case bits > math.MaxInt64:
		v.text = strconv.AppendUint(nil, bits, 10)
	}
	return v
}
