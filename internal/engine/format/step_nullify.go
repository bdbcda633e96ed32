package format

import (
	"context"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	"github.com/millrace/millrace/internal/base/sqlname"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// NewNullifyColumnsStep makes the step that replaces the values of unused columns by NULL.
func NewNullifyColumnsStep(step *workpb.BlankStep) processor.StepFunc {
	return func(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
		for batch, err := range ReadInputRecords(ctx, a, in) {
			if err != nil {
				return err
			}
			if batch.NumCols() == 0 && batch.NumRows() == 0 {
				continue
			}

			batch = nullifyColumns(batch, step)
			err = out.WriteRecords(batch)
			batch.Release()
			if err != nil {
				return err
			}
		}
		return nil
	}
}

// nullifyColumns gives the type Null to the columns that the step names, or to all other columns if the step's Others
// is set. The caller releases the result.
func nullifyColumns(batch arrow.RecordBatch, step *workpb.BlankStep) arrow.RecordBatch {
	fields := batch.Schema().Fields()
	columns := slices.Clone(batch.Columns())
	for i, name := range UniqueColumnNames(batch.Schema()) {
		if slices.Contains(step.GetNames(), sqlname.FoldCase(name)) != step.GetOthers() {
			fields[i] = arrow.Field{Name: fields[i].Name, Type: arrow.Null, Nullable: true}
			columns[i] = array.NewNull(int(batch.NumRows()))
		}
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, batch.NumRows())
}
