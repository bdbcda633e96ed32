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

	"github.com/millrace/millrace/worker/reader"
)

// maxDecimalDigits is the precision of DuckDB's widest decimals.
const maxDecimalDigits = 38

// plainType is the type that plain gives to values of a type.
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
	case *arrow.MapType:
		return arrow.MapOfFields(plainField(t.KeyField()), plainField(t.ItemField()))
	case *arrow.FixedSizeListType:
		return arrow.FixedSizeListOfField(t.Len(), plainField(t.ElemField()))
	case arrow.ListLikeType:
		return arrow.ListOfField(plainField(t.ElemField()))
	case *arrow.StructType:
		return arrow.StructOf(plainFields(t)...)
	case *arrow.SparseUnionType:
		return arrow.SparseUnionOf(plainFields(t), unionCodes(t.NumFields()))
	case arrow.ExtensionType:
		if _, nested := t.StorageType().(arrow.NestedType); nested {
			return plainType(t.StorageType())
		}
	}
	return t
}

func plainField(f arrow.Field) arrow.Field {
	f.Type = plainType(f.Type)
	if f.Metadata.Equal(reader.JSONText) {
		f.Metadata = jsonType
	}
	return f
}

func plainFields(t arrow.NestedType) []arrow.Field {
	fields := make([]arrow.Field, t.NumFields())
	for i, f := range t.Fields() {
		fields[i] = plainField(f)
	}
	return fields
}

// unionCodes are the type codes of a union as DuckDB understands them: each is
// the number of its field.
func unionCodes(fields int) []arrow.UnionTypeCode {
	codes := make([]arrow.UnionTypeCode, fields)
	for i := range codes {
		codes[i] = arrow.UnionTypeCode(i)
	}
	return codes
}

// plain is values in a form that DuckDB reads rightly; release it. Numbers and
// text are as they were. Of nested values DuckDB loses the offsets that slices
// have; a dictionary it would convert anew for each vector; and views and some
// numbers and intervals it reads wrongly or not at all. What is copied is as long
// as the values, however much lies around them.
func plain(a arrow.Array) (arrow.Array, error) {
	t := plainType(a.DataType())
	switch a := a.(type) {
	case *array.Dictionary:
		if _, views := a.Dictionary().DataType().(arrow.BinaryViewDataType); !views {
			return pick(a.Dictionary(), a.Indices())
		}
		return cast(a, t)
	case *array.StringView, *array.BinaryView, *array.Float16, *array.Decimal256:
		return cast(a, t)
	case *array.RunEndEncoded:
		runs := make([]int64, a.Len())
		for i := range runs {
			runs[i] = int64(a.GetPhysicalIndex(i))
		}
		return pickAt(a.Values(), runs)
	case *array.DayTimeInterval:
		return plainDayTimes(a), nil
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

func cast(a arrow.Array, t arrow.DataType) (arrow.Array, error) {
	if arrow.TypeEqual(t, a.DataType()) {
		a.Retain()
		return a, nil
	}
	return compute.CastArray(context.Background(), a, compute.SafeCastOptions(t))
}

// plainDayTimes is intervals in the one type that DuckDB reads rightly.
func plainDayTimes(a *array.DayTimeInterval) arrow.Array {
	b := array.NewMonthDayNanoIntervalBuilder(memory.DefaultAllocator)
	defer b.Release()
	for i, v := range a.DayTimeIntervalValues() {
		if a.IsNull(i) {
			b.AppendNull()
			continue
		}
		b.Append(arrow.MonthDayNanoInterval{Days: v.Days, Nanoseconds: int64(v.Milliseconds) * 1e6})
	}
	return b.NewArray()
}

// pick is the plain values at indices.
func pick(values, indices arrow.Array) (arrow.Array, error) {
	values, err := plain(values)
	if err != nil {
		return nil, err
	}
	defer values.Release()
	return compute.TakeArray(context.Background(), values, indices)
}

func pickAt(values arrow.Array, at []int64) (arrow.Array, error) {
	data := array.NewData(arrow.PrimitiveTypes.Int64, len(at),
		[]*memory.Buffer{nil, memory.NewBufferBytes(arrow.Int64Traits.CastToBytes(at))}, nil, 0, 0)
	defer data.Release()
	indices := array.NewInt64Data(data)
	defer indices.Release()
	return pick(values, indices)
}

// plainLists is lists of any kind with their elements one behind the other.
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
		if _, last = a.ValueOffsets(i); last-first > math.MaxInt32 {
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

// errLongLists are the lists of one vector, whose elements an int32 can't count.
var errLongLists = errors.New("the lists of 2048 rows have more than 2^31 elements")

// plainViews copies the elements of lists that may lie anywhere.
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

// nest is a's values over the children given, which are made plain. Second is
// the buffer behind the validity bitmap; nil where the type has none.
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

// validity is the validity bitmap of a, from its first value on; nil without nulls.
func validity(a arrow.Array) *memory.Buffer {
	if a.NullN() == 0 {
		return nil
	}
	bits := make([]byte, bitutil.BytesForBits(int64(a.Len())))
	bitutil.CopyBitmap(a.NullBitmapBytes(), a.Data().Offset(), a.Len(), bits, 0)
	return memory.NewBufferBytes(bits)
}
