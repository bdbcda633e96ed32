package stream

import (
	"context"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides whether a job can continue with the state that an earlier job has saved. The query must be the
// same, but its types may be wider, for example because --types now declares DOUBLE for a column that was inferred as
// BIGINT. The state's columns are then cast to the new types when the checkpoint is loaded.

// stateColumnTypes returns the types of the state's columns.
func stateColumnTypes(plan *workpb.StreamStep) (types []string) {
	for _, c := range plan.GetKept() {
		types = append(types, c.GetType())
	}
	return types
}

// isStateCompatible reports whether a plan can continue with the state in a checkpoint. The argument spec is the
// specDigest of the job that has this plan.
func (p *progress) isStateCompatible(plan *workpb.StreamStep, spec string) bool {
	// A function's states fit any function with the same key, and the planner refuses another key.
	if hasStates := len(plan.GetStateful()) > 0; hasStates || p.HasKeyedState {
		return hasStates == p.HasKeyedState
	}
	isSameQuery := p.StateDigest == stateDigest(plan) || p.SpecDigest == spec
	return isSameQuery && slices.EqualFunc(p.StateTypes, stateColumnTypes(plan), isWideningCast)
}

// isWideningCast reports whether saved values may be cast from one type to another. The cast must either preserve a
// value's meaning or fail. Text may be cast to any type, because a column that was empty in the sample becomes text.
func isWideningCast(from, to string) bool {
	fromType := textreader.ParseNestedType(from)
	toType := textreader.ParseNestedType(to)

	// Nested types of the same kind are compared child by child. A struct's fields are matched by name.
	if fromType.Kind != "" && fromType.Kind == toType.Kind {
		for i := range fromType.ChildTypes {
			at := i
			if fromType.Kind == "STRUCT" {
				at = slices.Index(toType.FieldNamePrefixes, fromType.FieldNamePrefixes[i])
			}
			if at < 0 || !isWideningCast(fromType.ChildTypes[i], toType.ChildTypes[at]) {
				return false
			}
		}
		return true
	}

	// Any number may become a DOUBLE, as a sum of integers does when its column turns out to have fractions.
	becomesDouble := to == "DOUBLE" && sqltype.IsNumber(from)
	return from == "VARCHAR" || becomesDouble || sqltype.CastIsExactOrFails(to, from) || textreader.WidenTypes(from, to) == to
}

// castAndAddRows casts a batch of a checkpoint to the plan's types, and passes it to add.
func (s *queryState) castAndAddRows(
	ctx context.Context, batch arrow.RecordBatch, add func(context.Context, []arrow.RecordBatch) error,
) error {
	var casts []string
	for _, c := range s.plan.GetKept() {
		name := duckdb.ColumnNamesSQL([]*workpb.Column{c})
		casts = append(casts, "CAST("+name+" AS "+c.GetType()+") AS "+name)
	}

	var cast sink.EpochResults
	defer cast.Release()
	err := s.withRowsAttached(ctx, iterateBatches([]arrow.RecordBatch{batch}), func() error {
		for rows, err := range s.streamQuery(ctx, "SELECT "+strings.Join(casts, ", ")+" FROM "+duckdb.StreamFunctionName+"()") {
			if err != nil {
				return err
			}
			if err := cast.WriteRecords(rows); err != nil {
				return err
			}
		}
		return nil
	})
	if err != nil && ctx.Err() == nil {
		return processor.Fatal("the stream's saved groups don't fit its new types: give --types that hold the earlier values too: %v", err)
	}
	if err != nil {
		return err
	}
	return add(ctx, cast.Records)
}
