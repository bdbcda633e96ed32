package source

import (
	"context"
	"fmt"
	"math"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/format"
)

// castWithoutRounding is like format.Cast, but fails if a DOUBLE may have rounded a large number. Arrow checks this
// only for its own integers, and not for decimals or for the integers that it carries as decimals or text.
func castWithoutRounding(ctx context.Context, col arrow.Array, from arrow.Field, to arrow.DataType) (arrow.Array, error) {
	cast, err := format.Cast(ctx, col, to)
	if err != nil || arrow.TypeEqual(from.Type, to) {
		return cast, err
	}

	if row := firstRoundedRow(from, cast); row >= 0 {
		cast.Release()
		return nil, fmt.Errorf("DOUBLE may round its value %s: %s", format.NewTextAppender(col)(nil, row), incompatibleTypesAdvice)
	}
	return cast, nil
}

// firstRoundedRow returns the first row in which a cast may have rounded a large number, at any depth, or -1.
func firstRoundedRow(from arrow.Field, cast arrow.Array) int {
	mayBeRounded := newRoundingTest(from, cast)
	for row := 0; mayBeRounded != nil && row < cast.Len(); row++ {
		if mayBeRounded(row) {
			return row
		}
	}
	return -1
}

// newRoundingTest returns the test of firstRoundedRow for one row, or nil if the types rule out any rounding.
func newRoundingTest(from arrow.Field, cast arrow.Array) func(row int) bool {
	var tests []func(row int) bool
	switch values := cast.(type) {
	case *array.Float64:
		if !arrow.IsInteger(from.Type.ID()) && sqltype.CastMayRound("DOUBLE", format.FieldSQLType(from)) {
			tests = append(tests, func(row int) bool { return math.Abs(values.Value(row)) >= sqltype.MaxExactDoubleInteger })
		}
	case array.ListLike:
		list, isList := from.Type.(arrow.ListLikeType)
		if !isList {
			return nil
		}
		if test := newRoundingTest(list.ElemField(), values.ListValues()); test != nil {
			tests = append(tests, func(row int) bool {
				start, end := values.ValueOffsets(row)
				for start < end && !test(int(start)) {
					start++
				}
				return start < end
			})
		}
	case *array.Struct:
		stored, isStruct := from.Type.(*arrow.StructType)
		for i := 0; isStruct && i < values.NumField(); i++ {
			field, _ := stored.FieldByName(values.DataType().(*arrow.StructType).Field(i).Name)
			if field.Type == nil {
				continue
			}
			if test := newRoundingTest(field, values.Field(i)); test != nil {
				tests = append(tests, test)
			}
		}
	}

	if len(tests) == 0 {
		return nil
	}
	return func(row int) bool {
		return cast.IsValid(row) && slices.ContainsFunc(tests, func(test func(int) bool) bool { return test(row) })
	}
}
