package python

import (
	"encoding/binary"
	"encoding/json"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format"
)

// This file passes Arrow's lists of numbers to Python as numpy arrays. Both store the numbers contiguously, so an array
// can be built from Arrow's buffer and a shape, without a Python object for each number. That requires a regular shape:
// [[1, 2], [3, 4]] becomes an array of shape (2, 2), whereas [[1, 2], [3]] remains a list.

// numpyTypeCodes maps Arrow's number types to the type codes that both numpy and Python's struct module use.
var numpyTypeCodes = map[arrow.Type]string{
	arrow.BOOL: "?", arrow.FLOAT16: "e", arrow.FLOAT32: "f", arrow.FLOAT64: "d",
	arrow.INT8: "b", arrow.INT16: "h", arrow.INT32: "i", arrow.INT64: "l",
	arrow.UINT8: "B", arrow.UINT16: "H", arrow.UINT32: "I", arrow.UINT64: "L",
}

// numpyType returns the numpy dtype for an Arrow type, or "" if numpy must hold the values as objects.
func numpyType(t arrow.DataType) string {
	switch t := t.(type) {
	case *arrow.TimestampType:
		return "M8[" + t.Unit.String() + "]"
	case *arrow.DurationType:
		return "m8[" + t.Unit.String() + "]"
	case *arrow.Date32Type:
		return "M8[D]"
	}
	return numpyTypeCodes[t.ID()]
}

// listElementType returns the element type of a list type, provided that Arrow stores the elements contiguously. It
// returns nil for all other types.
func listElementType(t arrow.DataType) arrow.DataType {
	switch t.ID() {
	case arrow.LIST, arrow.LARGE_LIST, arrow.FIXED_SIZE_LIST:
		return t.(arrow.ListLikeType).Elem()
	}
	return nil
}

// isFixedShapeNumeric reports whether a type is a number, or a fixed-size list of numbers at any depth.
func isFixedShapeNumeric(t arrow.DataType) bool {
	for t.ID() == arrow.FIXED_SIZE_LIST {
		t = listElementType(t)
	}
	return numpyTypeCodes[t.ID()] != ""
}

// hasTensorElements reports whether a list's elements have Arrow's tensor type, and therefore their own shape.
func hasTensorElements(t arrow.DataType) bool {
	list, ok := t.(arrow.ListLikeType)
	return ok && format.AnyNestedField(list.ElemField(), format.IsTensor)
}

// becomesNumpyArray reports whether a field's lists are passed to Python as typed numpy arrays.
func becomesNumpyArray(f arrow.Field) bool {
	if originalPythonType(f) != "ndarray" {
		return originalPythonType(f) == "" && isFixedShapeNumeric(f.Type) && !hasTensorElements(f.Type)
	}
	t := f.Type
	for listElementType(t) != nil {
		t = listElementType(t)
	}
	return numpyType(t) != ""
}

// arraySlice is the rows [from, end) of an array.
type arraySlice struct {
	arrow.Array
	from, end int
}

// denseTensor is the content of a numpy array.
type denseTensor struct {
	shape  []int
	chunks []arraySlice // the array's elements, in one or more chunks
}

// flattenNestedLists flattens nested lists. The first dimension is the number of rows. It returns false if a list is
// NULL, or if lists at the same level differ in length. It overwrites the elements of rows.
func flattenNestedLists(rows ...arraySlice) (denseTensor, bool) {
	d := denseTensor{make([]int, 1, 4), rows}
	for _, e := range rows {
		d.shape[0] += e.end - e.from
	}

	// Each iteration descends one level, and adds the common length of that level's lists to the shape.
	for listElementType(rows[0].DataType()) != nil {
		size := -1 // not known yet
		if fixed, ok := rows[0].DataType().(*arrow.FixedSizeListType); ok {
			size = int(fixed.Len())
		}
		for k, e := range rows {
			lists := e.Array.(array.ListLike)
			first := 0
			for i := e.end - 1; i >= e.from; i-- {
				from, end := lists.ValueOffsets(i)
				if lists.IsNull(i) || size >= 0 && size != int(end-from) {
					return d, false
				}
				first = int(from)
				size = int(end - from)
			}
			rows[k] = arraySlice{lists.ListValues(), first, first + size*(e.end-e.from)}
		}
		d.shape = append(d.shape, max(size, 0))
	}
	return d, true
}

// numpyBytes returns the items as numpy stores them. Most types need no copy.
func (s arraySlice) numpyBytes() (data []byte) {
	switch v := s.Array.(type) {
	case *array.Boolean:
		return s.byteMask(v.Value)
	case *array.Date32:
		for _, day := range v.Date32Values()[s.from:s.end] {
			data = binary.LittleEndian.AppendUint64(data, uint64(day))
		}
	default:
		if width := s.DataType().(arrow.FixedWidthDataType).BitWidth() / 8; s.from < s.end {
			return s.Data().Buffers()[1].Bytes()[s.Data().Offset()*width:][s.from*width : s.end*width]
		}
	}
	return data
}

// byteMask returns one byte for each row: 1 if isSet is true for the row, and 0 otherwise.
func (s arraySlice) byteMask(isSet func(row int) bool) []byte {
	flags := make([]byte, s.end-s.from)
	for i := range flags {
		if isSet(s.from + i) {
			flags[i] = 1
		}
	}
	return flags
}

func (s arraySlice) hasNull() bool { return s.NullN() > 0 && slices.Contains(s.byteMask(s.IsNull), 1) }

// appendPickle appends a call that builds the numpy array. The callee is the function `array` in arguments.py, and p
// must already end with a reference to it. The arguments are the dtype, the shape, the data, and the mask of NULLs or
// None. The function put appends each bytearray.
func (d denseTensor) appendPickle(p pickle, put func(pickle, ...[]byte) pickle) pickle {
	p = append(append(p, opMark).appendString(numpyType(d.chunks[0].DataType())), opMark)
	for _, size := range d.shape {
		p = p.appendInt(int64(size))
	}
	var data, nulls [][]byte
	for _, e := range d.chunks {
		data = append(data, e.numpyBytes())
	}
	p = put(append(p, opTuple), data...)
	if !slices.ContainsFunc(d.chunks, arraySlice.hasNull) {
		return append(p.appendNone(), opTuple, opReduce)
	}
	for _, e := range d.chunks {
		nulls = append(nulls, e.byteMask(e.IsNull))
	}
	return append(put(p, nulls...), opTuple, opReduce)
}

// tensorAppender returns the appender for lists that become numpy arrays. If a list doesn't have a regular shape, the
// appender `irregular` handles it instead.
func (vp *valuePickler) tensorAppender(f arrow.Field, values arrow.Array, irregular pickleAppender) pickleAppender {
	function := vp.memoizeGlobal(helperModuleName, "array")
	shape := vp.argumentTensorShape(f)
	return func(p pickle, row int) pickle {
		d, ok := flattenNestedLists(arraySlice{values, row, row + 1})
		if !ok {
			return irregular(p, row)
		}
		d.shape = d.shape[1:]
		if shape != nil {
			d.shape = shape
		}
		return d.appendPickle(p.appendMemoRef(function), pickle.appendBytearray)
	}
}

// parseTensorShape returns the shape of a field that has Arrow's tensor type. It returns nil for other fields, and if
// the shape is invalid.
func parseTensorShape(f arrow.Field) (_ []int, isPermuted bool) {
	var tensor struct{ Shape, Permutation []int }
	text, _ := f.Metadata.GetValue("ARROW:extension:metadata")
	if !format.IsTensor(f) || json.Unmarshal([]byte(text), &tensor) != nil {
		return nil, false
	}

	// The product of the dimensions must be the length of the stored list.
	left := int(format.FixedArrayLength(f.Type))
	for _, size := range tensor.Shape {
		if size <= 0 || left%size != 0 {
			return nil, false
		}
		left /= size
	}
	if left != 1 || len(tensor.Shape) == 0 {
		return nil, false
	}
	return tensor.Shape, !slices.IsSorted(tensor.Permutation)
}

// resultTensorShape is like parseTensorShape, for a function's results. It returns nil if the field has a permutation,
// because no array fits such a field.
func resultTensorShape(f arrow.Field) []int {
	if shape, isPermuted := parseTensorShape(f); !isPermuted {
		return shape
	}
	return nil
}

// argumentTensorShape is like parseTensorShape, for a function's arguments.
func (vp *valuePickler) argumentTensorShape(f arrow.Field) []int {
	shape, isPermuted := parseTensorShape(f)
	if isPermuted {
		vp.newChangeReporter("has tensors with a permutation, which keep the stored order of their dimensions")()
	}
	return shape
}
