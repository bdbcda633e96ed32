package source

import (
	"context"
	"errors"
	"fmt"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// schemaUnifier converts the records of all files in a batch to one schema, which has the plan's column order and
// types. If a file lacks a column, the column is filled with NULLs.
type schemaUnifier struct {
	columns          []*workpb.Column // from the plan, or from the first file if the plan has none
	hasMultipleParts bool             // the batch has more than one part

	lock               sync.Mutex
	outputSchema       *arrow.Schema // nil before the first records
	inputSchema        *arrow.Schema // the schema of the latest input records
	inputColumnIndexes []int         // the index of each column in inputSchema; -1 if it is missing
}

// incompatibleTypesAdvice is the advice for files whose types for a column can't be unified.
const incompatibleTypesAdvice = "query these files in separate jobs, or rewrite them with one type"

// convert validates records and converts them. The caller releases the result.
func (u *schemaUnifier) convert(ctx context.Context, b arrow.RecordBatch) (arrow.RecordBatch, error) {
	b, err := format.ValidateUntrustedBatch(b)
	if err != nil {
		return nil, err
	}
	defer b.Release()

	u.lock.Lock()
	defer u.lock.Unlock()
	u.mapInputColumns(b.Schema())

	columns := make([]arrow.Array, len(u.inputColumnIndexes))
	for i, from := range u.inputColumnIndexes {
		field := u.outputSchema.Field(i)
		if from < 0 {
			columns[i] = array.MakeArrayOfNull(memory.DefaultAllocator, field.Type, int(b.NumRows()))
		} else {
			columns[i], err = castWithoutRounding(ctx, b.Column(from), b.Schema().Field(from), field.Type)
			if errors.Is(err, arrow.ErrNotImplemented) { // Arrow's own message only names its missing kernel
				err = errors.New(incompatibleTypesAdvice)
			}
			if err != nil {
				return nil, fmt.Errorf("its column %q is %s, but the job reads it as %s: %w",
					field.Name, format.FieldSQLType(b.Schema().Field(from)), format.SQLTypeName(field.Type), err)
			}
		}
		defer columns[i].Release()
	}
	return array.NewRecordBatch(u.outputSchema, columns, b.NumRows()), nil
}

// mapInputColumns locates the plan's columns in a file's schema. One DuckDB type can correspond to several Arrow types.
// In that case, the Arrow type in the first file is used for all files.
func (u *schemaUnifier) mapInputColumns(inputSchema *arrow.Schema) {
	if inputSchema == u.inputSchema {
		return
	}
	inputColumns := toDuckDBColumns(inputSchema)
	if len(u.columns) == 0 {
		u.columns = inputColumns
	}

	u.inputSchema = inputSchema
	u.inputColumnIndexes = make([]int, len(u.columns))
	fields := make([]arrow.Field, len(u.columns))
	for i, c := range u.columns {
		u.inputColumnIndexes[i] = columnIndex(inputColumns, c.GetName())
		fields[i] = arrow.Field{Name: c.GetName(), Type: textreader.ToArrowType(c.GetType()), Nullable: true}
		if at := u.inputColumnIndexes[i]; at >= 0 && inputColumns[at].GetType() == c.GetType() {
			fields[i].Type = u.normalizeType(inputSchema.Field(at).Type)
			fields[i].Metadata = inputSchema.Field(at).Metadata
		}
	}

	if u.outputSchema == nil {
		u.outputSchema = format.WithTypeTags(arrow.NewSchema(fields, nil), u.columns)
	}
}

// normalizeType returns the Arrow type in which values of type t are passed on. DuckDB must accept the type, and it
// must be possible to cast the values of other files to it.
func (u *schemaUnifier) normalizeType(t arrow.DataType) arrow.DataType {
	switch d := t.(type) {
	case *arrow.DictionaryType:
		if u.hasMultipleParts {
			return d.ValueType
		}
	case *arrow.Float16Type, *arrow.Decimal256Type, *extensions.UUIDType:
		return textreader.ToArrowType(format.SQLTypeName(t))
	}
	return format.ToSliceableType(t)
}
