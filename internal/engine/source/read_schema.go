package source

import (
	"context"
	"errors"
	"fmt"
	"math"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/base/sqltype"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/reader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// commonSchema converts the records of all files in a batch to one schema, which has the plan's column order and
// types. If a file lacks a column, the column is filled with NULLs.
type commonSchema struct {
	columns []*workpb.Column // from the plan, or from the first file if the plan has none
	several bool             // the batch has more than one part

	lock   sync.Mutex
	schema *arrow.Schema // nil before the first records
	theirs *arrow.Schema // the schema of the latest input records
	from   []int         // the index of each column in theirs; -1 if it is missing
}

// readSeparately is the advice for files whose types for a column can't be united.
const readSeparately = "query these files in separate jobs, or rewrite them with one type"

// convert validates records and converts them. The caller releases the result.
func (s *commonSchema) convert(ctx context.Context, b arrow.RecordBatch) (arrow.RecordBatch, error) {
	b, err := format.Checked(b)
	if err != nil {
		return nil, err
	}
	defer b.Release()
	s.lock.Lock()
	defer s.lock.Unlock()
	s.find(b.Schema())
	columns := make([]arrow.Array, len(s.from))
	for i, from := range s.from {
		field := s.schema.Field(i)
		if from < 0 {
			columns[i] = array.MakeArrayOfNull(memory.DefaultAllocator, field.Type, int(b.NumRows()))
		} else {
			columns[i], err = castUnrounded(ctx, b.Column(from), b.Schema().Field(from), field.Type)
			if errors.Is(err, arrow.ErrNotImplemented) { // Arrow's own message only names its missing kernel
				err = errors.New(readSeparately)
			}
			if err != nil {
				return nil, fmt.Errorf("its column %q is %s, but the job reads it as %s: %w",
					field.Name, format.FieldType(b.Schema().Field(from)), format.TypeName(field.Type), err)
			}
		}
		defer columns[i].Release()
	}
	return array.NewRecordBatch(s.schema, columns, b.NumRows()), nil
}

// castUnrounded is like format.Cast, but fails if a DOUBLE may have rounded a large number. Arrow checks this only
// for its own integers, and not for decimals or for the integers that it carries as decimals or text.
func castUnrounded(ctx context.Context, col arrow.Array, from arrow.Field, to arrow.DataType) (arrow.Array, error) {
	cast, err := format.Cast(ctx, col, to)
	doubles, isDouble := cast.(*array.Float64)
	if err != nil || !isDouble || arrow.IsInteger(from.Type.ID()) || !sqltype.Rounds("DOUBLE", format.FieldType(from)) {
		return cast, err
	}
	for row, value := range doubles.Float64Values() {
		if math.Abs(value) >= sqltype.MaxDoubleInteger && doubles.IsValid(row) {
			cast.Release()
			return nil, fmt.Errorf("DOUBLE may round its value %s: %s", format.Texts(col)(nil, row), readSeparately)
		}
	}
	return cast, nil
}

// find locates the plan's columns in a file's schema. One DuckDB type can correspond to several Arrow types. In
// that case, the Arrow type in the first file is used for all files.
func (s *commonSchema) find(theirs *arrow.Schema) {
	if theirs == s.theirs {
		return
	}
	own := columnsOf(theirs)
	if len(s.columns) == 0 {
		s.columns = own
	}
	s.theirs = theirs
	s.from = make([]int, len(s.columns))
	fields := make([]arrow.Field, len(s.columns))
	for i, c := range s.columns {
		s.from[i] = columnAt(own, c.GetName())
		fields[i] = arrow.Field{Name: c.GetName(), Type: reader.TypeOf(c.GetType()), Nullable: true}
		if at := s.from[i]; at >= 0 && own[at].GetType() == c.GetType() {
			fields[i].Type = s.plain(theirs.Field(at).Type)
			fields[i].Metadata = theirs.Field(at).Metadata
		}
	}
	if s.schema == nil {
		s.schema = format.Marked(arrow.NewSchema(fields, nil), s.columns)
	}
}

// plain returns the Arrow type in which values of type t are passed on. DuckDB must accept the type, and it must
// be possible to cast the values of other files to it.
func (s *commonSchema) plain(t arrow.DataType) arrow.DataType {
	switch d := t.(type) {
	case *arrow.DictionaryType:
		if s.several {
			return d.ValueType
		}
	case *arrow.Float16Type, *arrow.Decimal256Type, *extensions.UUIDType:
		return reader.TypeOf(format.TypeName(t))
	}
	return format.Sliceable(t)
}
