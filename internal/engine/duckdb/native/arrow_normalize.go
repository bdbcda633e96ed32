//go:build cgo

package native

import (
	"context"
	"errors"
	"math"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/compute"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
)

// DuckDB misreads some valid Arrow arrays, so each array is normalized before DuckDB receives it: dictionaries and
// run-end encodings are expanded, views and rare numeric types are cast to common types, and nested arrays are rebuilt
// to start at offset 0. normalizeType and normalizeArray must agree, because DuckDB interprets an array's memory
// according to the type that it was given in advance.

// maxDecimalDigits is the precision of DuckDB's widest decimals.
const maxDecimalDigits = 38

// jsonExtensionMetadata is the Arrow metadata by which DuckDB recognizes JSON text.
var jsonExtensionMetadata = arrow.NewMetadata([]string{"ARROW:extension:name", "ARROW:extension:metadata"}, []string{"arrow.json", ""})

// normalizeType returns the type that an array of type t has after normalizeArray has converted it.
func normalizeType(t arrow.DataType) arrow.DataType {
	switch t := t.(type) {
	case *arrow.DictionaryType:
		return normalizeType(t.ValueType)
	case *arrow.RunEndEncodedType:
		return normalizeType(t.Encoded())
	case *arrow.StringViewType:
		return arrow.BinaryTypes.String
	case *arrow.BinaryViewType:
		return arrow.BinaryTypes.Binary
	case *arrow.Float16Type:
		return arrow.PrimitiveTypes.Float32
	case *arrow.DayTimeIntervalType:
		return arrow.FixedWidthTypes.MonthDayNanoInterval
	case *arrow.Decimal256Type:
		if t.Precision <= maxDecimalDigits {
			return &arrow.Decimal128Type{Precision: t.Precision, Scale: t.Scale}
		}
		return arrow.PrimitiveTypes.Float64
	case *arrow.MapType:
		return arrow.MapOfFields(normalizeField(t.KeyField()), normalizeField(t.ItemField()))
	case *arrow.FixedSizeListType:
		if format.IsOversizedArray(t) {
			return arrow.ListOfField(normalizeField(t.ElemField()))
		}
		return arrow.FixedSizeListOfField(t.Len(), normalizeField(t.ElemField()))
	case arrow.ListLikeType:
		return arrow.ListOfField(normalizeField(t.ElemField()))
	case *arrow.StructType:
		return arrow.StructOf(normalizeFields(t)...)
	case *arrow.SparseUnionType:
		codes := make([]arrow.UnionTypeCode, t.NumFields())
		for i := range codes {
			codes[i] = arrow.UnionTypeCode(i) // DuckDB assumes that a type code is the index of its field
		}
		return arrow.SparseUnionOf(normalizeFields(t), codes)
	case arrow.ExtensionType:
		if _, nested := t.StorageType().(arrow.NestedType); nested {
			return normalizeType(t.StorageType())
		}
	}
	return t
}

func normalizeField(f arrow.Field) arrow.Field {
	f.Type = normalizeType(f.Type)
	if f.Metadata.Equal(textreader.JSONTypeTag) && f.Type.ID() == arrow.STRING {
		f.Metadata = jsonExtensionMetadata
	}
	// Remove a geometry's coordinate system, because DuckDB can look one up only within a query.
	return format.WithoutCoordinateSystem(f)
}

func normalizeFields(t arrow.NestedType) []arrow.Field {
	fields := make([]arrow.Field, t.NumFields())
	for i, f := range t.Fields() {
		fields[i] = normalizeField(f)
	}
	return fields
}

// normalizeArray converts an Arrow array to a simpler form that DuckDB reads correctly. This works around several
// problems. DuckDB ignores the offsets of nested slices, and converts a dictionary again for each vector. It also
// misreads view types, and some numbers and intervals. If the array is a slice, only the sliced values are copied. The
// caller releases the result.
func normalizeArray(a arrow.Array) (arrow.Array, error) {
	if format.IsOversizedArray(a.DataType()) {
		lists, err := format.Cast(context.Background(), a, arrow.ListOfField(a.DataType().(arrow.ListLikeType).ElemField()))
		if err != nil {
			return nil, err
		}
		defer lists.Release()
		return normalizeArray(lists)
	}

	t := normalizeType(a.DataType())
	switch a := a.(type) {
	case *array.Dictionary:
		if _, views := a.Dictionary().DataType().(arrow.BinaryViewDataType); !views {
			return takeNormalized(a.Dictionary(), a.Indices())
		}
		return format.Cast(context.Background(), a, t)
	case *array.StringView, *array.BinaryView, *array.Float16, *array.Decimal256, *array.DayTimeInterval:
		return format.Cast(context.Background(), a, t)
	case *array.RunEndEncoded:
		runs := make([]int64, a.Len())
		for i := range runs {
			runs[i] = int64(a.GetPhysicalIndex(i))
		}
		return takeNormalizedAt(a.Values(), runs)
	case *array.Struct:
		return rebuildNestedArray(a, nil, childArrays(a.NumField(), a.Field)...)
	case *array.SparseUnion:
		codes := make([]int8, a.Len())
		for i := range codes {
			codes[i] = int8(a.ChildID(i))
		}
		return rebuildNestedArray(a, arrow.Int8Traits.CastToBytes(codes), childArrays(a.NumFields(), a.Field)...)
	case array.ListLike:
		return normalizeLists(a)
	case array.ExtensionArray:
		if !arrow.TypeEqual(t, a.DataType()) {
			return normalizeArray(a.Storage())
		}
	}
	a.Retain()
	return a, nil
}

// takeNormalized converts an array with normalizeArray, and returns the values at the given indices.
func takeNormalized(values, indices arrow.Array) (arrow.Array, error) {
	values, err := normalizeArray(values)
	if err != nil {
		return nil, err
	}
	defer values.Release()
	return compute.TakeArray(context.Background(), values, indices)
}

func takeNormalizedAt(values arrow.Array, positions []int64) (arrow.Array, error) {
	b := array.NewInt64Builder(memory.DefaultAllocator)
	defer b.Release()
	b.AppendValues(positions, nil)
	indices := b.NewArray()
	defer indices.Release()
	return takeNormalized(values, indices)
}

// normalizeLists converts any kind of list array to ordinary lists whose elements are stored contiguously.
func normalizeLists(a array.ListLike) (arrow.Array, error) {
	if a.Len() == 0 {
		return array.MakeArrayOfNull(memory.DefaultAllocator, normalizeType(a.DataType()), 0), nil
	}
	switch a.(type) {
	case *array.ListView, *array.LargeListView:
		return normalizeListViews(a)
	}

	first, _ := a.ValueOffsets(0)
	offsets := make([]int32, a.Len()+1)
	last := first
	for i := range a.Len() {
		_, last = a.ValueOffsets(i)
		if last-first > math.MaxInt32 {
			return nil, errTooManyListElements
		}
		offsets[i+1] = int32(last - first)
	}

	elements := array.NewSlice(a.ListValues(), first, last)
	defer elements.Release()
	if _, fixed := a.(*array.FixedSizeList); fixed {
		return rebuildNestedArray(a, nil, elements)
	}
	return rebuildNestedArray(a, arrow.Int32Traits.CastToBytes(offsets), elements)
}

// errTooManyListElements means that the lists in one vector have too many elements for an int32.
var errTooManyListElements = errors.New("the lists of 2048 rows have more than 2^31 elements")

// normalizeListViews converts list views to ordinary lists. It copies the elements, because list views may store them
// in any order.
func normalizeListViews(a array.ListLike) (arrow.Array, error) {
	var at []int64
	offsets := make([]int32, a.Len()+1)
	for i := range a.Len() {
		if from, to := a.ValueOffsets(i); a.IsValid(i) {
			if to-from > int64(math.MaxInt32-len(at)) {
				return nil, errTooManyListElements
			}
			for ; from < to; from++ {
				at = append(at, from)
			}
		}
		offsets[i+1] = int32(len(at))
	}

	elements, err := takeNormalizedAt(a.ListValues(), at)
	if err != nil {
		return nil, err
	}
	defer elements.Release()
	return rebuildNestedArray(a, arrow.Int32Traits.CastToBytes(offsets), elements)
}

func childArrays(n int, child func(int) arrow.Array) []arrow.Array {
	all := make([]arrow.Array, n)
	for i := range all {
		all[i] = child(i)
	}
	return all
}

// rebuildNestedArray rebuilds a nested array after converting each of the given children with normalizeArray. The byte
// slice is the array's second buffer, which follows the validity bitmap. It is nil if the type has no such buffer.
func rebuildNestedArray(a arrow.Array, secondBuffer []byte, children ...arrow.Array) (arrow.Array, error) {
	parts := make([]arrow.ArrayData, len(children))
	for i, child := range children {
		child, err := normalizeArray(child)
		if err != nil {
			return nil, err
		}
		defer child.Release()
		parts[i] = child.Data()
	}

	buffers := []*memory.Buffer{copyValidityBitmap(a)}
	if secondBuffer != nil {
		buffers = append(buffers, memory.NewBufferBytes(secondBuffer))
	}
	data := array.NewData(normalizeType(a.DataType()), a.Len(), buffers, parts, a.NullN(), 0)
	defer data.Release()
	return array.MakeFromData(data), nil
}

// copyValidityBitmap returns the validity bitmap of an array, shifted to start at offset 0. It returns nil if the array
// has no NULLs.
func copyValidityBitmap(a arrow.Array) *memory.Buffer {
	if a.NullN() == 0 {
		return nil
	}
	bits := make([]byte, bitutil.BytesForBits(int64(a.Len())))
	bitutil.CopyBitmap(a.NullBitmapBytes(), a.Data().Offset(), a.Len(), bits, 0)
	return memory.NewBufferBytes(bits)
}
