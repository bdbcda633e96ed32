package stream

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/contract/formats"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file decides whether a stream's query, state and sink can follow a change of its input's columns. It plans the
// stream for the new columns, and compares that plan with the running one. A change that affects neither the state nor
// the results is therefore always possible. An obstacle completes the sentence "It needs other columns, but …".

// maxGrownFields is the number of columns and nested fields beyond which a stream adds none. JSON whose keys are data
// would otherwise add them without end.
const maxGrownFields = 1000

// checkFieldLimit returns the error for a change that exceeds maxGrownFields, or "".
func checkFieldLimit(columns, changed []*workpb.Column) string {
	count := len(leafTypes(format.WithColumns(columns, changed)))
	if count <= maxGrownFields || count == len(leafTypes(columns)) {
		return ""
	}
	remedy := "select only the columns that you need; or read whole records with --format lines"
	if c := changed[0]; strings.Contains(c.GetType(), "STRUCT(") {
		remedy = "declare its column with " + note.FormatFlag("", "types", format.DeclareColumns([]*workpb.Column{{Name: c.GetName(), Type: "JSON"}}))
	}
	return fmt.Sprintf("it has a new field, but a stream grows to at most %d fields: %s", maxGrownFields, remedy)
}

// leafTypes returns the types of the scalar fields within columns, by the paths of format.LeafPaths.
func leafTypes(columns []*workpb.Column) map[string]arrow.DataType {
	types := map[string]arrow.DataType{}
	for _, leaf := range format.LeafPaths(format.ToArrowSchema(columns)) {
		types[leaf.Name] = leaf.Type
	}
	return types
}

// retypedLeaves returns the new type of each scalar field whose type changes. It is nil if the field becomes nested.
func retypedLeaves(before, after []*workpb.Column) map[string]arrow.DataType {
	retyped := map[string]arrow.DataType{}
	newTypes := leafTypes(after)
	for path, old := range leafTypes(before) {
		if newTypes[path] == nil || !arrow.TypeEqual(old, newTypes[path]) {
			retyped[path] = newTypes[path]
		}
	}
	return retyped
}

func haveSameNames(a, b []*workpb.Column) bool {
	return slices.Equal(format.ColumnNames(a), format.ColumnNames(b))
}

// findGrowthObstacle returns why the stream can't switch to the given input columns, or "" if it can.
func (l *leasedDriver) findGrowthObstacle(columns []*workpb.Column) (obstacle string, _ error) {
	replanned, keyTypes, err := l.growth.replan(l.ctx, columns)
	if failure, is := errors.AsType[*processor.Failure](err); is && failure.Class == pb.OutcomeClass_OUTCOME_CLASS_FATAL {
		reason, _, _ := strings.Cut(failure.Error(), "\n")
		return fmt.Sprintf("the job doesn't fit them (%.300s)", reason), nil
	}
	if err != nil {
		return "", err
	}

	if l.plan.GetDistinct() != nil {
		_, currentKeyTypes, err := l.growth.replan(l.ctx, l.job.GetPlan().GetColumns())
		if err != nil {
			return "", err
		}
		if !slices.Equal(keyTypes, currentKeyTypes) {
			return "they would change the key of DISTINCT", nil
		}
	}
	if obstacle, err := l.findStateObstacle(streamStepOf(replanned)); obstacle != "" || err != nil {
		return obstacle, err
	}
	return l.findSinkObstacle(replanned.GetResultColumns())
}

// findStateObstacle returns why the state can't be converted exactly for a new plan, or "" if it can.
func (l *leasedDriver) findStateObstacle(plan *workpb.StreamStep) (obstacle string, _ error) {
	if l.statefulFunc != nil && changesStateKey(l.plan, plan) {
		return "they would change the key of the function's states", nil
	}
	if l.state == nil {
		return "", nil
	}
	isWider := slices.EqualFunc(stateColumnTypes(l.plan), stateColumnTypes(plan), isWideningCast)
	if !isWider || !haveSameNames(l.plan.GetKept(), plan.GetKept()) {
		return "the stream's groups can't be converted to them", nil
	}

	retyped := retypedLeaves(l.plan.GetKept(), plan.GetKept())
	if len(retyped) == 0 {
		return "", nil
	}
	parts, release, err := l.state.snapshotRows(l.ctx)
	if err != nil {
		return "", err
	}
	defer release()
	for _, part := range parts {
		for batch, err := range part {
			if err != nil {
				return "", err
			}
			if !isRetypedExactly(batch, l.plan.GetKept(), retyped) {
				return roundingObstacle, nil
			}
		}
	}
	return "", nil
}

const roundingObstacle = "they would round or change values in the stream's groups or output"

// withExactDecimals returns a copy of changed columns in which integers widen to a DECIMAL instead of a DOUBLE.
func withExactDecimals(changed []*workpb.Column) (exact []*workpb.Column) {
	for _, c := range changed {
		c = proto.CloneOf(c)
		if c.GetType() == "DOUBLE" && c.GetInitialType() != "" {
			c.Type = textreader.WidestDecimalType
		}
		exact = append(exact, c)
	}
	return exact
}

// isRetypedExactly reports whether the values of a batch with the given columns survive the changes of retypedLeaves.
func isRetypedExactly(batch arrow.RecordBatch, columns []*workpb.Column, retyped map[string]arrow.DataType) bool {
	isExact := true
	for i, c := range columns {
		format.VisitLeaves(c.GetName(), batch.Column(i), func(path string, values arrow.Array) {
			to, isRetyped := retyped[path]
			for row := 0; isRetyped && isExact && row < values.Len(); row++ {
				isExact = values.IsNull(row) || to != nil && isIntegerThatFits(values, row, to)
			}
		})
	}
	return isExact
}

// isIntegerThatFits reports whether a value is an integer that a wider type holds exactly. A cast to a DECIMAL fails
// rather than rounds, and the one that inference chooses has room for any BIGINT.
func isIntegerThatFits(values arrow.Array, row int, to arrow.DataType) bool {
	var n int64
	switch v := values.(type) {
	case *array.Int64:
		n = v.Value(row)
	case *array.Decimal128: // a sum of integers
		big := v.Value(row).BigInt()
		if !big.IsInt64() || v.DataType().(*arrow.Decimal128Type).Scale != 0 {
			return false
		}
		n = big.Int64()
	default:
		return false
	}
	return to.ID() == arrow.DECIMAL128 || to.ID() == arrow.FLOAT64 && sqltype.FitsInDouble(n)
}

// changesStateKey reports whether a column that is the key of a function's states has another type in a new plan.
func changesStateKey(before, after *workpb.StreamStep) bool {
	keyType := func(plan *workpb.StreamStep, name string) string {
		last := plan.GetRows()[len(plan.GetRows())-1]
		return format.FindColumn(slices.Concat(last.GetSql().GetResult(), last.GetRead().GetColumns()), name).GetType()
	}
	return slices.ContainsFunc(before.GetStateful()[0].GetPython().GetOptions().GetStateBy(), func(name string) bool {
		// Only a column without values changes from text to another type.
		return keyType(before, name) != keyType(after, name) && keyType(before, name) != "VARCHAR"
	})
}

// findSinkObstacle returns why the sink can't store results with the given columns, or "" if it can.
func (l *leasedDriver) findSinkObstacle(result []*workpb.Column) (obstacle string, _ error) {
	plan := l.job.GetPlan()
	changed := changedColumns(plan.GetResultColumns(), result)
	if len(changed) == 0 {
		return "", nil
	}
	if table, hasColumns := l.sink.(sink.SchemaEvolver); hasColumns {
		return table.CheckChangedColumns(l.ctx, format.ToArrowSchema(changed))
	}
	if plan.GetOutputTable() != nil {
		return findLakeTableObstacle(plan, changed), nil
	}

	if plan.GetResultFormat() == pb.Format_FORMAT_CSV && !haveSameNames(plan.GetResultColumns(), result) {
		return "CSV output can't gain a column, unlike JSON", nil
	}
	for _, c := range changed {
		existing := format.FindColumn(plan.GetFileEncoding().GetExisting().GetColumns(), c.GetName())
		if existing != nil && !format.AreTypesCompatible(plan.GetFileEncoding().GetFormat(), existing, c) {
			return fmt.Sprintf("the output's earlier files have the type %.200s", existing.GetType()), nil
		}
	}

	// Readers can unite integers with a number type that holds them, but they would convert other values to the earlier text.
	if storesTypes(l.job) {
		before := leafTypes(plan.GetResultColumns())
		for path, to := range retypedLeaves(plan.GetResultColumns(), result) {
			if before[path].ID() == arrow.STRING {
				return fmt.Sprintf("the output already stores %.100q as text", path), nil
			}
			if to != nil && to.ID() == arrow.FLOAT64 && slices.Contains(l.FieldsBeyondDouble, path) {
				return roundingObstacle, nil
			}
		}
	}
	return "", nil
}

// recordFieldsBeyondDouble updates progress.FieldsBeyondDouble for results that are about to be written.
func (d *driver) recordFieldsBeyondDouble(results []arrow.RecordBatch) {
	if !storesTypes(d.job) {
		return
	}
	inspect := func(path string, values arrow.Array) {
		decimal, isDecimal := values.DataType().(*arrow.Decimal128Type)
		isInteger := values.DataType().ID() == arrow.INT64 || isDecimal && decimal.Scale == 0
		if !isInteger || slices.Contains(d.FieldsBeyondDouble, path) {
			return
		}
		for row := range values.Len() {
			if !isIntegerThatFits(values, row, arrow.PrimitiveTypes.Float64) && values.IsValid(row) {
				d.FieldsBeyondDouble = append(slices.Clip(d.FieldsBeyondDouble), path)
				return
			}
		}
	}
	for _, batch := range results {
		for i, column := range batch.Columns() {
			format.VisitLeaves(batch.ColumnName(i), column, inspect)
		}
	}
}

// storesTypes reports whether a job's output keeps the types of its columns, as Parquet files do.
func storesTypes(job *workpb.JobContext) bool {
	output := job.GetSpec().GetSink()
	hasTypedFormat := formats.Lookup(job.GetPlan().GetResultFormat()).SchemaSource == formats.StoredSchema
	return hasTypedFormat && output.GetFiles() != nil || output.GetKafka().GetRegistry() != ""
}

// findLakeTableObstacle is findSinkObstacle for a Delta Lake or Iceberg table, which can gain fields but not change their types.
func findLakeTableObstacle(plan *workpb.Plan, changed []*workpb.Column) string {
	for _, c := range changed {
		isInTable := slices.ContainsFunc(plan.GetOutputTable().GetColumns(), func(f *workpb.LakeField) bool {
			return f.GetName() == c.GetName() && f.GetType() == c.GetType()
		})
		before := format.FindColumn(plan.GetResultColumns(), c.GetName())
		if before != nil && !isInTable && len(retypedLeaves([]*workpb.Column{before}, []*workpb.Column{c})) > 0 {
			return "the output table's types can't change"
		}
	}
	return ""
}
