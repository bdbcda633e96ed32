package format

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"math"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/compute"
	"github.com/apache/arrow-go/v18/arrow/extensions"
	"github.com/apache/arrow-go/v18/arrow/float16"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/sqlname"
)

// Cast converts values to another type, as DuckDB would. The caller releases the result.
//
// It handles only the conversions that Arrow's own cast lacks or performs differently. A case that doesn't return falls
// back to Arrow's cast.
func Cast(ctx context.Context, col arrow.Array, to arrow.DataType) (arrow.Array, error) {
	if arrow.TypeEqual(col.DataType(), to) {
		col.Retain()
		return col, nil
	}
	if col.DataType().ID() == arrow.NULL {
		return array.MakeArrayOfNull(memory.DefaultAllocator, to, col.Len()), nil
	}

	switch t := to.(type) {
	case *arrow.StringType:
		if !isText(col.DataType()) {
			return castToText(col), nil
		}
	case *arrow.TimestampType:
		if c, ok := col.(*array.Timestamp); ok {
			return castTimestampUnit(ctx, c, t)
		}
	case *arrow.MonthDayNanoIntervalType:
		if interval := intervalGetter(col); interval != nil {
			return mapRows(col, to, interval), nil
		}
	case *arrow.FixedSizeBinaryType:
		if interval := intervalGetter(col); interval != nil && t.ByteWidth == parquetIntervalBytes {
			return castToParquetIntervals(col, interval)
		}
	case *extensions.UUIDType, *extensions.JSONType:
		if c, ok := col.(*array.String); ok {
			return castToExtension(c, to.(arrow.ExtensionType))
		}
		// Arrow's reader of Parquet returns JSON as bytes.
		if d := col.Data(); d.DataType().ID() == arrow.BINARY && arrow.TypeEqual(to, jsonType) {
			return array.MakeFromData(array.NewData(to, d.Len(), d.Buffers(), nil, d.NullN(), d.Offset())), nil
		}
	// Arrow's cast panics if a larger scale makes a number overflow 128 bits, and it does so in its own goroutine.
	case *arrow.Decimal128Type:
		if from, ok := col.DataType().(*arrow.Decimal128Type); ok && from.Precision+t.Scale-from.Scale > maxDecimalDigits {
			return convertNumbers(col, t)
		}
	case *arrow.Float16Type:
		if c, ok := col.(*array.Float32); ok {
			return mapRows(c, to, func(i int) float16.Num { return float16.FromBits(Float16Bits(float64(c.Value(i)))) }), nil
		}
	case *arrow.Float32Type:
		if c, ok := col.(*array.Float16); ok {
			return mapRows(c, to, func(i int) float32 { return float32(Float16FromBits(c.Value(i).Uint16())) }), nil
		}
	case *arrow.BooleanType:
		if c, ok := col.(*extensions.Bool8Array); ok {
			return mapRows(c, to, c.Value), nil
		}
	case *arrow.ListType, *arrow.MapType, *arrow.LargeListType, *arrow.FixedSizeListType:
		return castListLike(ctx, col, t.(arrow.NestedType))
	case *arrow.SparseUnionType:
		if c, ok := col.(*array.DenseUnion); ok && arrow.TypeEqual(ToSliceableType(c.DataType()), t) {
			return castToSparseUnion(c, t)
		}
	case *arrow.StructType:
		if from, ok := col.DataType().(*arrow.StructType); ok && slices.EqualFunc(from.Fields(), t.Fields(), sameName) {
			return castChildren(ctx, col, t)
		}
		if wider := alignStructFields(col, t); wider != nil {
			defer wider.Release()
			return castChildren(ctx, wider, t)
		}
	}
	return compute.CastToType(ctx, col, to)
}

// castListLike is Cast for a list, a map or a fixed-size array as the target.
func castListLike(ctx context.Context, col arrow.Array, to arrow.NestedType) (arrow.Array, error) {
	from := col.DataType()
	list, isList := col.(array.ListLike)
	switch {
	case to.ID() == arrow.LIST && slices.Contains([]arrow.Type{arrow.FIXED_SIZE_LIST, arrow.LIST_VIEW, arrow.LARGE_LIST_VIEW}, from.ID()):
		return castToVariableLists(ctx, list, to.(*arrow.ListType))
	case from.ID() == to.ID() && FixedArrayLength(from) == FixedArrayLength(to):
		return castChildren(ctx, col, to)
	case isList && FixedArrayLength(to) > 0:
		return castToFixedSizeArrays(ctx, list, to.(*arrow.FixedSizeListType))
	}
	return compute.CastToType(ctx, col, to)
}

// FixedArrayLength returns the length of a fixed-size array type, or 0 for any other type.
func FixedArrayLength(t arrow.DataType) int32 {
	if fixed, ok := t.(*arrow.FixedSizeListType); ok {
		return fixed.Len()
	}
	return 0
}

// castToExtension converts a text column to the UUID or the JSON extension type.
func castToExtension(c *array.String, to arrow.ExtensionType) (arrow.Array, error) {
	if to.StorageType().ID() == arrow.STRING {
		return array.NewExtensionArrayWithStorage(to, c), nil
	}
	b := extensions.NewUUIDBuilder(memory.DefaultAllocator)
	defer b.Release()
	for i := range c.Len() {
		if c.IsNull(i) {
			b.AppendNull()
		} else if err := b.AppendValueFromString(c.Value(i)); err != nil {
			return nil, err
		}
	}
	return b.NewArray(), nil
}

// castTimestampUnit converts timestamps to another unit, rounding down if that unit is coarser. DuckDB's infinite
// values stay infinite.
func castTimestampUnit(ctx context.Context, c *array.Timestamp, to *arrow.TimestampType) (_ arrow.Array, err error) {
	from := c.DataType().(*arrow.TimestampType).Unit.Multiplier()
	wanted := to.Unit.Multiplier()
	if from == wanted {
		return compute.CastToType(ctx, c, to)
	}

	ratio := arrow.Timestamp(max(from, wanted) / min(from, wanted))
	converted := mapRows(c, to, func(i int) arrow.Timestamp {
		switch v := c.Value(i); {
		case v == math.MaxInt64 || v == -math.MaxInt64: // infinity
			return v
		case from < wanted: // round down, even before 1970
			return (v - (v%ratio+ratio)%ratio) / ratio
		case v*ratio/ratio != v: // overflow
			err = fmt.Errorf("the timestamp %s is out of the range of %s", temporalAppender(c, styleText)(nil, i), SQLTypeName(to))
		}
		return c.Value(i) * ratio
	})
	return converted, err
}

// parquetIntervalBytes is the size of a Parquet interval in bytes. It holds months, days and milliseconds.
const parquetIntervalBytes = 12

// intervalGetter returns a function that reads the rows of a column as intervals, or nil if the column doesn't hold
// intervals.
func intervalGetter(col arrow.Array) func(row int) arrow.MonthDayNanoInterval {
	switch c := col.(type) {
	case *array.FixedSizeBinary:
		if c.DataType().(*arrow.FixedSizeBinaryType).ByteWidth != parquetIntervalBytes {
			return nil
		}
		return func(i int) arrow.MonthDayNanoInterval {
			part := func(n int) uint32 { return binary.LittleEndian.Uint32(c.Value(i)[4*n:]) }
			return arrow.MonthDayNanoInterval{Months: int32(part(0)), Days: int32(part(1)), Nanoseconds: int64(part(2)) * 1e6}
		}
	case *array.MonthDayNanoInterval:
		return c.Value
	case *array.MonthInterval:
		return func(i int) arrow.MonthDayNanoInterval { return arrow.MonthDayNanoInterval{Months: int32(c.Value(i))} }
	case *array.Duration:
		tick := int64(c.DataType().(*arrow.DurationType).Unit.Multiplier())
		day := int64(24*time.Hour) / tick
		return func(i int) arrow.MonthDayNanoInterval {
			return arrow.MonthDayNanoInterval{Days: int32(int64(c.Value(i)) / day), Nanoseconds: int64(c.Value(i)) % day * tick}
		}
	case *array.DayTimeInterval:
		return func(i int) arrow.MonthDayNanoInterval {
			return arrow.MonthDayNanoInterval{Days: c.Value(i).Days, Nanoseconds: int64(c.Value(i).Milliseconds) * 1e6}
		}
	}
	return nil
}

var errIntervalUnsupported = errors.New("intervals in Parquet have no negative parts, no fractions of a millisecond, and at most 1193 hours")

// castToParquetIntervals converts intervals to Parquet's binary form. It fails if Parquet can't hold one of them.
func castToParquetIntervals(col arrow.Array, interval func(row int) arrow.MonthDayNanoInterval) (_ arrow.Array, err error) {
	var stored []byte
	converted := mapRows(col, parquetIntervalType, func(i int) []byte {
		v := interval(i)
		millis := v.Nanoseconds / 1e6
		fits := min(int64(v.Months), int64(v.Days), millis) >= 0 && millis <= math.MaxUint32 && v.Nanoseconds%1e6 == 0
		if !fits && err == nil {
			err = fmt.Errorf("it has the interval %s, but %w", temporalAppender(col, styleText)(nil, i), errIntervalUnsupported)
		}

		stored = stored[:0]
		for _, part := range [...]uint32{uint32(v.Months), uint32(v.Days), uint32(millis)} {
			stored = binary.LittleEndian.AppendUint32(stored, part)
		}
		return stored
	})
	return converted, err
}

// mapRows builds a column of the given type by calling value for each row of col. NULL stays NULL.
func mapRows[T any](col arrow.Array, to arrow.DataType, value func(row int) T) arrow.Array {
	b := array.NewBuilder(memory.DefaultAllocator, to)
	defer b.Release()
	typed := b.(interface{ Append(T) })
	for i := range col.Len() {
		if isNull(col, i) {
			b.AppendNull()
		} else {
			typed.Append(value(i))
		}
	}
	return b.NewArray()
}

func sameName(a, b arrow.Field) bool { return sqlname.Equal(a.Name, b.Name) }

// alignStructFields converts a struct column to the fields of another struct type, matching fields by name. New fields
// are NULL. It returns nil if a field would be lost, or if the column is not a struct.
func alignStructFields(col arrow.Array, to *arrow.StructType) arrow.Array {
	from, ok := col.DataType().(*arrow.StructType)
	if !ok {
		return nil
	}

	d := col.Data()
	fields := to.Fields()
	found := 0
	children := make([]arrow.ArrayData, len(fields))
	for i, f := range fields {
		children[i] = array.NewNull(d.Offset() + d.Len()).Data()
		if at, ok := from.FieldIdx(f.Name); ok {
			children[i] = d.Children()[at]
			found++
		}
		fields[i].Type = children[i].DataType()
	}

	if found < from.NumFields() {
		return nil
	}
	data := array.NewData(arrow.StructOf(fields...), d.Len(), d.Buffers(), children, d.NullN(), d.Offset())
	defer data.Release()
	return array.MakeFromData(data)
}

// castToVariableLists converts list views or fixed-size lists to ordinary lists. It drops any elements that are stored
// for a NULL list.
func castToVariableLists(ctx context.Context, c array.ListLike, to *arrow.ListType) (arrow.Array, error) {
	values, err := Cast(ctx, c.ListValues(), to.Elem())
	if err != nil {
		return nil, err
	}
	defer values.Release()

	kept := []elementRange{{}}
	valid := make([]byte, bitutil.BytesForBits(int64(c.Len())))
	ends := make([]int32, c.Len()+1)
	for i := range c.Len() {
		ends[i+1] = ends[i]
		if c.IsNull(i) {
			continue
		}
		bitutil.SetBit(valid, i)
		from, to := c.ValueOffsets(i)
		if last := &kept[len(kept)-1]; last.to == from {
			last.to = to
		} else {
			kept = append(kept, elementRange{from, to})
		}
		ends[i+1] += int32(to - from)
	}

	all, err := concatenateRanges(values, kept)
	if err != nil {
		return nil, err
	}
	defer all.Release()
	buffers := []*memory.Buffer{memory.NewBufferBytes(valid), memory.NewBufferBytes(arrow.Int32Traits.CastToBytes(ends))}
	data := array.NewData(to, c.Len(), buffers, []arrow.ArrayData{all.Data()}, c.NullN(), 0)
	defer data.Release()
	return array.MakeFromData(data), nil
}

// elementRange is the elements [from, to) of an array.
type elementRange struct{ from, to int64 }

// concatenateRanges returns an array without an offset that has some ranges of values. The caller releases it.
func concatenateRanges(values arrow.Array, ranges []elementRange) (arrow.Array, error) {
	if len(ranges) == 1 && ranges[0] == (elementRange{0, int64(values.Len())}) && values.Data().Offset() == 0 {
		values.Retain()
		return values, nil
	}
	parts := make([]arrow.Array, len(ranges))
	for i, r := range ranges {
		parts[i] = array.NewSlice(values, r.from, r.to)
		defer parts[i].Release()
	}
	return array.Concatenate(parts, memory.DefaultAllocator)
}

// castChildren casts the children of lists, maps and structs.
func castChildren(ctx context.Context, col arrow.Array, to arrow.NestedType) (arrow.Array, error) {
	from := col.Data()
	parts := make([]arrow.ArrayData, len(from.Children()))
	for i, child := range from.Children() {
		values := array.MakeFromData(child)
		defer values.Release()
		part, err := Cast(ctx, values, to.Fields()[i].Type)
		if err != nil {
			return nil, err
		}
		defer part.Release()
		parts[i] = part.Data()
	}
	data := array.NewData(to, from.Len(), from.Buffers(), parts, from.NullN(), from.Offset())
	defer data.Release()
	return array.MakeFromData(data), nil
}

// castToText converts a column to text.
func castToText(col arrow.Array) arrow.Array {
	b := array.NewStringBuilder(memory.DefaultAllocator)
	defer b.Release()
	value := arrayAppender(col, styleText)
	var buf []byte
	for i := range col.Len() {
		if isNull(col, i) {
			b.AppendNull()
			continue
		}
		buf = value(buf[:0], i)
		b.BinaryBuilder.Append(buf)
	}
	return b.NewArray()
}

// Float16FromBits returns the value of a float16. Arrow's functions are wrong for subnormal numbers.
func Float16FromBits(bits uint16) float64 {
	// The exponent (0x7c00) is zero, so the value is the mantissa (0x3ff) times 2^-24.
	if bits&0x7c00 == 0 {
		return math.Copysign(float64(bits&0x3ff)*0x1p-24, float64(int16(bits)))
	}
	return float64(float16.FromBits(bits).Float32())
}

// Float16Bits is the reverse of Float16FromBits.
func Float16Bits(f float64) uint16 {
	if math.Abs(f) < 0x1p-14 { // subnormal
		return uint16(math.Float64bits(f)>>63<<15) | uint16(math.Abs(f)*0x1p24)
	}
	return float16.New(float32(f)).Uint16()
}
