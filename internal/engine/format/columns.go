package format

import (
	"fmt"
	"slices"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// ColumnNames returns the names of columns.
func ColumnNames(columns []*workpb.Column) []string {
	names := make([]string, len(columns))
	for i, c := range columns {
		names[i] = c.GetName()
	}
	return names
}

// UniqueColumnNames returns the names of a schema's columns, and renames duplicates as DuckDB does. A column without a
// name is named after its position.
func UniqueColumnNames(schema *arrow.Schema) []string {
	names := make([]string, schema.NumFields())
	for i, field := range schema.Fields() {
		names[i] = field.Name
		if field.Name == "" {
			names[i] = fmt.Sprintf("v%d", i)
		}
	}
	return textreader.DeduplicateNames(names)
}

// FieldIndex returns the index of the column with a name, or -1. It prefers an exact match, and otherwise ignores
// case.
func FieldIndex(schema *arrow.Schema, name string) int {
	if exact := schema.FieldIndices(name); len(exact) > 0 {
		return exact[0]
	}
	return slices.IndexFunc(schema.Fields(), func(f arrow.Field) bool { return sqlname.Equal(f.Name, name) })
}

// ToArrowSchema returns the Arrow schema that DuckDB uses when it exports the given columns.
func ToArrowSchema(columns []*workpb.Column) *arrow.Schema {
	fields := make([]arrow.Field, len(columns))
	for i, c := range columns {
		fields[i] = arrow.Field{Name: c.GetName(), Type: textreader.ToArrowType(c.GetType()), Nullable: true}
	}
	return WithTypeTags(arrow.NewSchema(fields, nil), columns)
}

// numericGetter returns a function that reads a row of a column of From values, converted to To.
func numericGetter[From int8 | int16 | int32 | int64 | uint8 | uint16 | uint32 | float32 | float64, To int64 | float64](
	col arrow.Array,
) func(int) To {
	values := arrow.GetValues[From](col.Data(), 1)
	return func(row int) To { return To(values[row]) }
}

var intGettersByType = map[arrow.Type]func(arrow.Array) func(int) int64{
	arrow.INT8:  numericGetter[int8, int64],
	arrow.INT16: numericGetter[int16, int64],
	arrow.INT32: numericGetter[int32, int64],
	arrow.INT64: numericGetter[int64, int64],
	arrow.UINT8: numericGetter[uint8, int64], arrow.UINT16: numericGetter[uint16, int64], arrow.UINT32: numericGetter[uint32, int64],
}

// IntGetter returns a function that reads the rows of a column as int64. It returns nil unless the column's type
// fits in an int64.
func IntGetter(col arrow.Array) func(row int) int64 {
	if read := intGettersByType[col.DataType().ID()]; read != nil {
		return read(col)
	}
	return nil
}

// FloatGetter is like IntGetter, but for floating-point numbers.
func FloatGetter(col arrow.Array) func(row int) float64 {
	switch c := col.(type) {
	case *array.Float16:
		return func(row int) float64 { return float64(c.Value(row).Float32()) }
	case *array.Float32:
		return numericGetter[float32, float64](c)
	case *array.Float64:
		return numericGetter[float64, float64](c)
	}
	return nil
}

// TimeGetter is like IntGetter, but for dates and timestamps, which it returns in UTC. A time of day or a duration is
// returned as that much time after the start of 1970.
func TimeGetter(col arrow.Array) func(row int) time.Time {
	switch c := col.(type) {
	case *array.Date32:
		return func(row int) time.Time { return time.Unix(int64(c.Value(row))*secondsPerDay, 0).UTC() }
	case *array.Date64:
		return func(row int) time.Time { return c.Value(row).ToTime() }
	}

	t, ok := col.DataType().(arrow.TemporalWithUnit)
	if !ok {
		return nil
	}

	read := numericGetter[int64, int64]
	unit := t.TimeUnit()
	if t.BitWidth() == 32 {
		read = numericGetter[int32, int64]
	}
	ticks := read(col)
	return func(row int) time.Time { return arrow.Timestamp(ticks(row)).ToTime(unit) }
}
