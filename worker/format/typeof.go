package format

import (
	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/reader"
)

// SchemaOf returns the schema in which DuckDB exports columns.
func SchemaOf(columns []*pb.Column) *arrow.Schema {
	fields := make([]arrow.Field, len(columns))
	for i, c := range columns {
		fields[i] = arrow.Field{Name: c.GetName(), Type: reader.TypeOf(c.GetType()), Nullable: true}
	}
	return arrow.NewSchema(fields, nil)
}
