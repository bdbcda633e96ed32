package python

import (
	"encoding/binary"
	"encoding/json"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/engine/format"
)

// numberCodes maps Arrow's number types to the type letters that both numpy and Python's struct module use.
var numberCodes = map[arrow.Type]string{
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
	return numberCodes[t.ID()]
}

// elementOf returns the element type of a list type, provided that Arrow stores the elements contiguously. It
// returns nil for all other types.
func elementOf(t arrow.DataType) arrow.DataType {
	switch t.ID() {
	case arrow.LIST, arrow.LARGE_LIST, arrow.FIXED_SIZE_LIST:
		return t.(arrow.ListLikeType).Elem()
	}
	return nil
}

// hasFixedNumbers reports whether a type is a number, or a fixed-size list of numbers at any depth.
func hasFixedNumbers(t arrow.DataType) bool {
	for t.ID() == arrow.FIXED_SIZE_LIST {
		t = elementOf(t)
	}
	return numberCodes[t.ID()] != ""
}

// hasTensors reports whether a list's elements have Arrow's tensor type, and therefore their own shape.
func hasTensors(t arrow.DataType) bool {
	list, ok := t.(arrow.ListLikeType)
	return ok && format.AnyField(list.ElemField(), format.IsTensor)
}

// becomesArray reports whether a field's lists are passed to Python as typed numpy arrays.
func becomesArray(f arrow.Field) bool {
	if formerType(f) != "ndarray" {
		return formerType(f) == "" && hasFixedNumbers(f.Type) && !hasTensors(f.Type)
	}
	t := f.Type
	for elementOf(t) != nil {
		t = elementOf(t)
	}
	return numpyType(t) != ""
}

// extent is the rows [from, end) of an array.
type extent struct {
	arrow.Array
	from, end int
}

// dense is the content of a numpy array.
type dense struct {
	shape []int
	items []extent // the array's elements, in one or more pieces
}

// denseOf flattens nested lists. The first dimension is the number of rows. It returns false if a list is NULL, or
// if lists at the same level differ in length.
func denseOf(rows ...extent) (dense, bool) {
	d := dense{make([]int, 1, 4), rows}
	for _, e := range rows {
		d.shape[0] += e.end - e.from
	}
	for elementOf(rows[0].DataType()) != nil {
		size := -1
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
			rows[k] = extent{lists.ListValues(), first, first + size*(e.end-e.from)}
		}
		d.shape = append(d.shape, max(size, 0))
	}
	return d, true
}

// bytes returns the items as numpy stores them. Most types need no copy.
func (e extent) bytes() (data []byte) {
	switch v := e.Array.(type) {
	case *array.Boolean:
		return e.flags(v.Value)
	case *array.Date32:
		for _, day := range v.Date32Values()[e.from:e.end] {
			data = binary.LittleEndian.AppendUint64(data, uint64(day))
		}
	default:
		if width := e.DataType().(arrow.FixedWidthDataType).BitWidth() / 8; e.from < e.end {
			return e.Data().Buffers()[1].Bytes()[e.Data().Offset()*width:][e.from*width : e.end*width]
		}
	}
	return data
}

// flags returns one byte for each row: 1 if isSet is true for the row, and 0 otherwise.
func (e extent) flags(isSet func(row int) bool) []byte {
	flags := make([]byte, e.end-e.from)
	for i := range flags {
		if isSet(e.from + i) {
			flags[i] = 1
		}
	}
	return flags
}

func (e extent) hasNull() bool { return e.NullN() > 0 && slices.Contains(e.flags(e.IsNull), 1) }

// pickle appends a call that builds the numpy array. The callee is the function `array` in arguments.py, and p
// must already end with a reference to it. The put function is used to append each bytearray.
func (d dense) pickle(p pickle, put func(pickle, ...[]byte) pickle) pickle {
	p = append(append(p, '(').text(numpyType(d.items[0].DataType())), '(')
	for _, size := range d.shape {
		p = p.integer(int64(size))
	}
	var data, nulls [][]byte
	for _, e := range d.items {
		data = append(data, e.bytes())
	}
	p = put(append(p, 't'), data...)
	if !slices.ContainsFunc(d.items, extent.hasNull) {
		return append(p.none(), 't', 'R')
	}
	for _, e := range d.items {
		nulls = append(nulls, e.flags(e.IsNull))
	}
	return append(put(p, nulls...), 't', 'R')
}

// tensor returns the appender for lists that become numpy arrays. If a list doesn't have a regular shape, the
// appender `irregular` handles it instead.
func (c *columns) tensor(f arrow.Field, values arrow.Array, irregular appender) appender {
	function := c.global(helpers, "array")
	shape := c.tensorShape(f)
	return func(p pickle, row int) pickle {
		d, ok := denseOf(extent{values, row, row + 1})
		if !ok {
			return irregular(p, row)
		}
		d.shape = d.shape[1:]
		if shape != nil {
			d.shape = shape
		}
		return d.pickle(p.memo(function), pickle.bytearray)
	}
}

// storedShape returns the shape of a field that has Arrow's tensor type. It returns nil for other fields, and if
// the shape is invalid.
func storedShape(f arrow.Field) (_ []int, isPermuted bool) {
	var tensor struct{ Shape, Permutation []int }
	text, _ := f.Metadata.GetValue("ARROW:extension:metadata")
	if !format.IsTensor(f) || json.Unmarshal([]byte(text), &tensor) != nil {
		return nil, false
	}
	left := int(format.FixedSize(f.Type))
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

// tensorSizes is like storedShape, for a function's results. It returns nil if the field has a permutation,
// because no array fits such a field.
func tensorSizes(f arrow.Field) []int {
	if shape, isPermuted := storedShape(f); !isPermuted {
		return shape
	}
	return nil
}

// tensorShape is like storedShape, for a function's arguments.
func (c *columns) tensorShape(f arrow.Field) []int {
	shape, isPermuted := storedShape(f)
	if isPermuted {
		c.noter("has tensors with a permutation, which keep the stored order of their dimensions")()
	}
	return shape
}
