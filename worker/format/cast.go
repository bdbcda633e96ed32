package format

import (
	"context"
	"encoding/binary"
	"slices"
	"strings"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/bitutil"
	"github.com/apache/arrow-go/v18/arrow/compute"
	"github.com/apache/arrow-go/v18/arrow/memory"
)

// Cast converts values to another type, as DuckDB would. The caller releases the result.
func Cast(ctx context.Context, col arrow.Array, to arrow.DataType) (arrow.Array, error) {
	if arrow.TypeEqual(col.DataType(), to) {
		col.Retain()
		return col, nil
	}
	switch t := to.(type) {
	case *arrow.StringType:
		if !isText(col.DataType()) {
			return textColumn(col), nil
		}
	case *arrow.TimestampType:
		if c, ok := col.(*array.Timestamp); ok {
			return castTimes(ctx, c, t)
		}
	case *arrow.MonthDayNanoIntervalType:
		if c, ok := col.(*array.FixedSizeBinary); ok && c.DataType().(*arrow.FixedSizeBinaryType).ByteWidth == parquetInterval {
			return intervals(c), nil
		}
		if c, ok := col.(*array.Duration); ok {
			return durations(c), nil
		}
	case *arrow.ListType, *arrow.MapType:
		if fixed, ok := col.(*array.FixedSizeList); ok && to.ID() == arrow.LIST {
			return castFixed(ctx, fixed, to.(*arrow.ListType))
		}
		if col.DataType().ID() == to.ID() {
			return castNested(ctx, col, t.(arrow.NestedType))
		}
	case *arrow.StructType:
		if from, ok := col.DataType().(*arrow.StructType); ok && slices.EqualFunc(from.Fields(), t.Fields(), sameName) {
			return castNested(ctx, col, t)
		}
	}
	return compute.CastToType(ctx, col, to)
}

// castTimes rounds down to a coarser unit.
func castTimes(ctx context.Context, c *array.Timestamp, to *arrow.TimestampType) (arrow.Array, error) {
	ticks := arrow.Timestamp(to.Unit.Multiplier() / c.DataType().(*arrow.TimestampType).Unit.Multiplier())
	if ticks <= 1 {
		return compute.CastToType(ctx, c, to)
	}
	b := array.NewTimestampBuilder(memory.DefaultAllocator, to)
	defer b.Release()
	for i, v := range c.TimestampValues() {
		if c.IsNull(i) {
			b.AppendNull()
			continue
		}
		b.Append((v - (v%ticks+ticks)%ticks) / ticks)
	}
	return b.NewArray(), nil
}

// parquetInterval is how many bytes an interval has in Parquet: months, days and
// milliseconds.
const parquetInterval = 12

func intervals(c *array.FixedSizeBinary) arrow.Array {
	b := array.NewMonthDayNanoIntervalBuilder(memory.DefaultAllocator)
	defer b.Release()
	for i := range c.Len() {
		if c.IsNull(i) {
			b.AppendNull()
			continue
		}
		part := func(n int) uint32 { return binary.LittleEndian.Uint32(c.Value(i)[4*n:]) }
		b.Append(arrow.MonthDayNanoInterval{Months: int32(part(0)), Days: int32(part(1)), Nanoseconds: int64(part(2)) * 1e6})
	}
	return b.NewArray()
}

// durations converts durations to intervals of days and nanoseconds.
func durations(c *array.Duration) arrow.Array {
	b := array.NewMonthDayNanoIntervalBuilder(memory.DefaultAllocator)
	defer b.Release()
	tick := int64(c.DataType().(*arrow.DurationType).Unit.Multiplier())
	day := int64(24*time.Hour) / tick
	for i, ticks := range c.DurationValues() {
		if c.IsNull(i) {
			b.AppendNull()
		} else {
			b.Append(arrow.MonthDayNanoInterval{Days: int32(int64(ticks) / day), Nanoseconds: int64(ticks) % day * tick})
		}
	}
	return b.NewArray()
}

func sameName(a, b arrow.Field) bool { return strings.EqualFold(a.Name, b.Name) }

// castFixed converts lists of a fixed size to ordinary lists. A NULL list keeps no elements.
func castFixed(ctx context.Context, c *array.FixedSizeList, to *arrow.ListType) (arrow.Array, error) {
	values, err := Cast(ctx, c.ListValues(), to.Elem())
	if err != nil {
		return nil, err
	}
	defer values.Release()
	kept := []arrow.Array{array.NewSlice(values, 0, 0)}
	defer func() {
		for _, part := range kept {
			part.Release()
		}
	}()
	valid, ends := make([]byte, bitutil.BytesForBits(int64(c.Len()))), make([]int32, c.Len()+1)
	for i := range c.Len() {
		ends[i+1] = ends[i]
		if c.IsNull(i) {
			continue
		}
		bitutil.SetBit(valid, i)
		from, to := c.ValueOffsets(i)
		kept = append(kept, array.NewSlice(values, from, to))
		ends[i+1] += int32(to - from)
	}
	all, err := array.Concatenate(kept, memory.DefaultAllocator)
	if err != nil {
		return nil, err
	}
	defer all.Release()
	buffers := []*memory.Buffer{memory.NewBufferBytes(valid), memory.NewBufferBytes(arrow.Int32Traits.CastToBytes(ends))}
	data := array.NewData(to, c.Len(), buffers, []arrow.ArrayData{all.Data()}, c.NullN(), 0)
	defer data.Release()
	return array.MakeFromData(data), nil
}

// castNested casts the children of lists, maps and structs.
func castNested(ctx context.Context, col arrow.Array, to arrow.NestedType) (arrow.Array, error) {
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
