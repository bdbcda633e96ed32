package source

import (
	"context"
	"fmt"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/reader"
)

// layout gives the records of all files of a batch one schema: the plan's
// columns, in its order and its types, NULL where a file has none.
type layout struct {
	columns []*pb.Column // the plan's; records stay as they are where it has none
	several bool         // the batch has more than one part

	lock   sync.Mutex
	schema *arrow.Schema // nil before the first records
	theirs *arrow.Schema // of the records that came last
	from   []int         // where they have each column; -1 for nowhere
}

// lay checks records and gives them the layout; the caller releases the result.
func (l *layout) lay(ctx context.Context, b arrow.RecordBatch) (arrow.RecordBatch, error) {
	b, err := format.Checked(b)
	if err != nil {
		return nil, err
	}
	defer b.Release()
	l.lock.Lock()
	defer l.lock.Unlock()
	l.find(b.Schema())
	columns := make([]arrow.Array, len(l.from))
	for i, from := range l.from {
		column, err := l.column(ctx, b, from, l.schema.Field(i))
		if err != nil {
			return nil, err
		}
		defer column.Release()
		columns[i] = column
	}
	return array.NewRecordBatch(l.schema, columns, b.NumRows()), nil
}

// find finds the plan's columns in a file's. The first file decides how those
// are kept that Arrow has several forms of.
func (l *layout) find(theirs *arrow.Schema) {
	if theirs == l.theirs {
		return
	}
	own := columnsOf(theirs)
	if len(l.columns) == 0 {
		l.columns = own
	}
	l.theirs, l.from = theirs, make([]int, len(l.columns))
	fields := make([]arrow.Field, len(l.columns))
	for i, c := range l.columns {
		l.from[i] = columnAt(own, c.GetName())
		fields[i] = arrow.Field{Name: c.GetName(), Type: reader.TypeOf(c.GetType()), Nullable: true}
		if at := l.from[i]; at >= 0 && own[at].GetType() == c.GetType() {
			fields[i].Type, fields[i].Metadata = l.plain(theirs.Field(at).Type), theirs.Field(at).Metadata
		}
	}
	if l.schema == nil {
		l.schema = arrow.NewSchema(fields, nil)
	}
}

// plain is a type as DuckDB takes it, and as another file's values can be turned
// into it.
func (l *layout) plain(t arrow.DataType) arrow.DataType {
	switch d := t.(type) {
	case *arrow.DictionaryType:
		if l.several {
			return d.ValueType
		}
	case *arrow.Float16Type, *arrow.Decimal256Type, *extensions.UUIDType:
		return reader.TypeOf(format.TypeName(t))
	}
	return t
}

func (l *layout) column(ctx context.Context, b arrow.RecordBatch, from int, field arrow.Field) (arrow.Array, error) {
	if from < 0 {
		return array.MakeArrayOfNull(memory.DefaultAllocator, field.Type, int(b.NumRows())), nil
	}
	column, err := format.Cast(ctx, b.Column(from), field.Type)
	if err != nil {
		return nil, fmt.Errorf("its column %q is %s, but the job reads it as %s: %w",
			field.Name, format.TypeName(b.Column(from).DataType()), format.TypeName(field.Type), err)
	}
	return column, nil
}
