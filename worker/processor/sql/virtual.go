package sql

import (
	"fmt"
	"slices"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/duckdb"
	"github.com/millrace/millrace/worker/format"
	"github.com/millrace/millrace/worker/processor"
)

// virtual are the columns of the batch that its files don't have: what follows from
// where a file lies.
func (r *run) virtual() []string {
	var names []string
	for _, c := range r.columns {
		own := func(o *pb.Column) bool { return strings.EqualFold(o.GetName(), c.GetName()) }
		if len(r.in.Columns) > 0 && !slices.ContainsFunc(r.in.Columns, own) {
			names = append(names, c.GetName())
		}
	}
	return names
}

// fileType has a value as a dictionary of one: it is the same for a whole record
// batch.
var fileType = &arrow.DictionaryType{IndexType: arrow.PrimitiveTypes.Int8, ValueType: arrow.BinaryTypes.String}

// located adds the virtual columns to records of a part. The caller releases the
// result.
func located(batch arrow.RecordBatch, part processor.Part, virtual []string) arrow.RecordBatch {
	if len(virtual) == 0 {
		batch.Retain()
		return batch
	}
	fields, columns, n := batch.Schema().Fields(), slices.Clone(batch.Columns()), int(batch.NumRows())
	for _, name := range virtual {
		value, there := format.PlaceValue(part, name)
		column := fileColumn(value, n)
		if !there {
			column = array.MakeArrayOfNull(memory.DefaultAllocator, fileType, n)
		}
		defer column.Release()
		fields, columns = append(fields, arrow.Field{Name: name, Type: fileType, Nullable: true}), append(columns, column)
	}
	return array.NewRecordBatch(arrow.NewSchema(fields, nil), columns, int64(n))
}

// fileColumn is a column that has the same value in each of n rows.
func fileColumn(value string, n int) arrow.Array {
	values := array.NewStringBuilder(memory.DefaultAllocator)
	values.Append(value)
	dictionary := values.NewArray()
	defer dictionary.Release()
	indices := array.NewData(arrow.PrimitiveTypes.Int8, n, []*memory.Buffer{nil, memory.NewBufferBytes(make([]byte, n))}, nil, 0, 0)
	return array.NewDictionaryArray(fileType, array.MakeFromData(indices), dictionary)
}

// virtualValue is an expression for a virtual column of files that are read as
// one list.
func virtualValue(column string, parts []processor.Part) string {
	values := make([]string, len(parts))
	for i, part := range parts {
		if value, there := format.PlaceValue(part, column); there {
			values[i] = duckdb.QuoteString(value)
		} else {
			values[i] = "NULL"
		}
	}
	return fmt.Sprintf("([%s])[CAST(file_index AS BIGINT) + 1]", strings.Join(values, ", "))
}

// FolderValue is an expression for the value of a column that a folder on a path is
// named after; NULL where there is none.
func FolderValue(path, column string) string {
	if value, there := format.PlaceValue(processor.Part{Name: path}, column); there {
		return duckdb.QuoteString(value)
	}
	return "NULL"
}
