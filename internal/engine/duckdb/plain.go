//go:build cgo

package duckdb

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
	"github.com/millrace/millrace/internal/engine/reader"
)

// maxDecimalDigits is the precision of DuckDB's widest decimals.
const maxDecimalDigits = 38

// jsonType is the Arrow metadata by which DuckDB recognizes JSON text.
var jsonType = arrow.NewMetadata([]string{"ARROW:extension:name", "ARROW:extension:metadata"}, []string{"arrow.json", ""})

// plainType returns the type that an array of type t has after the function plain has converted it.
func plainType(t arrow.DataType) arrow.DataType {
	switch t := t.(type) {
	case *arrow.DictionaryType:
		return plainType(t.ValueType)
	case *arrow.RunEndEncodedType:
		return plainType(t.Encoded())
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
		return arrow.MapOfFields(plainField(t.KeyField()), plainField(t.ItemField()))
	case *arrow.FixedSizeListType:
		if format.IsLargeArray(t) {
			return arrow.ListOfField(plainField(t.ElemField()))
		}
		return arrow.FixedSizeListOfField(t.Len(), plainField(t.ElemField()))
	case arrow.ListLikeType:
		return arrow.ListOfField(plainField(t.ElemField()))
	case *arrow.StructType:
		return arrow.StructOf(plainFields(t)...)
	case *arrow.SparseUnionType:
		codes := make([]arrow.UnionTypeCode, t.NumFields())
		for i := range codes {
			codes[i] = arrow.UnionTypeCode(i) // DuckDB assumes that a type code is the index of its field
		}
		return arrow.SparseUnionOf(plainFields(t), codes)
	case arrow.ExtensionType:
		if _, nested := t.StorageType().(arrow.NestedType); nested {
			return plainType(t.StorageType())
		}
	}
	return t
}

func plainField(f arrow.Field) arrow.Field {
	f.Type = plainType(f.Type)
	if f.Metadata.Equal(reader.JSONText) && f.Type.ID() == arrow.STRING {
		f.Metadata = jsonType
	}
	// Remove a geometry's coordinate system, because DuckDB can look one up only within a query.
	return format.BareGeometry(f)
}

func plainFields(t arrow.NestedType) []arrow.Field {
	fields := make([]arrow.Field, t.NumFields())
	for i, f := range t.Fields() {
		fields[i] = plainField(f)
	}
	return fields
}

// plain converts an Arrow array to a simpler form that DuckDB reads correctly. This works around several problems.
// DuckDB ignores the offsets of nested slices, and converts a dictionary again for each vector. It also misreads
// view types, and some numbers and intervals. If the array is a slice, only the sliced values are copied. The
// caller releases the result.
func plain(a arrow.Array) (arrow.Array, error) {
	if format.IsLargeArray(a.DataType()) {
		lists, err := format.Cast(context.Background(), a, arrow.ListOfField(a.DataType().(arrow.ListLikeType).ElemField()))
		if err != nil {
			return nil, err
		}
		defer lists.Release()
		return plain(lists)
	}
	t := plainType(a.DataType())
	switch a := a.(type) {
	case *array.Dictionary:
		if _, views := a.Dictionary().DataType().(arrow.BinaryViewDataType); !views {
			return pick(a.Dictionary(), a.Indices())
		}
		return format.Cast(context.Background(), a, t)
	case *array.StringView, *array.BinaryView, *array.Float16, *array.Decimal256, *array.DayTimeInterval:
		return format.Cast(context.Background(), a, t)
	case *array.RunEndEncoded:
		runs := make([]int64, a.Len())
		for i := range runs {
			runs[i] = int64(a.GetPhysicalIndex(i))
		}
		return pickAt(a.Values(), runs)
	case *array.Struct:
		return nest(a, nil, children(a.NumField(), a.Field)...)
	case *array.SparseUnion:
		codes := make([]int8, a.Len())
		for i := range codes {
			codes[i] = int8(a.ChildID(i))
		}
		return nest(a, arrow.Int8Traits.CastToBytes(codes), children(a.NumFields(), a.Field)...)
	case array.ListLike:
		return plainLists(a)
	case array.ExtensionArray:
		if !arrow.TypeEqual(t, a.DataType()) {
			return plain(a.Storage())
		}
	}
	a.Retain()
	return a, nil
}

// pick converts an array with the function plain, and returns the values at the given indices.
func pick(values, indices arrow.Array) (arrow.Array, error) {
	values, err := plain(values)
	if err != nil {
		return nil, err
	}
	defer values.Release()
	return compute.TakeArray(context.Background(), values, indices)
}

func pickAt(values arrow.Array, at []int64) (arrow.Array, error) {
	b := array.NewInt64Builder(memory.DefaultAllocator)
	defer b.Release()
	b.AppendValues(at, nil)
	indices := b.NewArray()
	defer indices.Release()
	return pick(values, indices)
}

// plainLists converts any kind of list array to ordinary lists whose elements are stored contiguously.
func plainLists(a array.ListLike) (arrow.Array, error) {
	if a.Len() == 0 {
		return array.MakeArrayOfNull(memory.DefaultAllocator, plainType(a.DataType()), 0), nil
	}
	switch a.(type) {
	case *array.ListView, *array.LargeListView:
		return plainViews(a)
	}
	first, _ := a.ValueOffsets(0)
	offsets := make([]int32, a.Len()+1)
	last := first
	for i := range a.Len() {
		_, last = a.ValueOffsets(i)
		if last-first > math.MaxInt32 {
			return nil, errLongLists
		}
		offsets[i+1] = int32(last - first)
	}
	elements := array.NewSlice(a.ListValues(), first, last)
	defer elements.Release()
	if _, fixed := a.(*array.FixedSizeList); fixed {
		return nest(a, nil, elements)
	}
	return nest(a, arrow.Int32Traits.CastToBytes(offsets), elements)
}

// errLongLists means that the lists in one vector have too many elements for an int32.
var errLongLists = errors.New("the lists of 2048 rows have more than 2^31 elements")

// plainViews converts list views to ordinary lists. It copies the elements, because list views may store them in
// any order.
func plainViews(a array.ListLike) (arrow.Array, error) {
	var at []int64
	offsets := make([]int32, a.Len()+1)
	for i := range a.Len() {
		if from, to := a.ValueOffsets(i); a.IsValid(i) {
			if to-from > int64(math.MaxInt32-len(at)) {
				return nil, errLongLists
			}
			for ; from < to; from++ {
				at = append(at, from)
			}
		}
		offsets[i+1] = int32(len(at))
	}
	elements, err := pickAt(a.ListValues(), at)
	if err != nil {
		return nil, err
	}
	defer elements.Release()
	return nest(a, arrow.Int32Traits.CastToBytes(offsets), elements)
}

func children(n int, child func(int) arrow.Array) []arrow.Array {
	all := make([]arrow.Array, n)
	for i := range all {
		all[i] = child(i)
	}
	return all
}

// nest rebuilds a nested array after converting each of the given children with the function plain. The byte slice
// is the array's second buffer, which follows the validity bitmap. It is nil if the type has no such buffer.
func nest(a arrow.Array, second []byte, children ...arrow.Array) (arrow.Array, error) {
	parts := make([]arrow.ArrayData, len(children))
	for i, child := range children {
		child, err := plain(child)
		if err != nil {
			return nil, err
		}
		defer child.Release()
		parts[i] = child.Data()
	}
	buffers := []*memory.Buffer{validity(a)}
	if second != nil {
		buffers = append(buffers, memory.NewBufferBytes(second))
	}
	data := array.NewData(plainType(a.DataType()), a.Len(), buffers, parts, a.NullN(), 0)
	defer data.Release()
	return array.MakeFromData(data), nil
}

// validity returns the validity bitmap of an array, shifted to start at offset 0. It returns nil if the array has
// no NULLs.
func validity(a arrow.Array) *memory.Buffer {
	if a.NullN() == 0 {
		return nil
	}
	bits := make([]byte, bitutil.BytesForBits(int64(a.Len())))
	bitutil.CopyBitmap(a.NullBitmapBytes(), a.Data().Offset(), a.Len(), bits, 0)
	return memory.NewBufferBytes(bits)
}
