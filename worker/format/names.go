package format

import (
	"fmt"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/reader"
)

// NamesOf are the names of columns.
func NamesOf(columns []*pb.Column) []string {
	names := make([]string, len(columns))
	for i, c := range columns {
		names[i] = c.GetName()
	}
	return names
}

// Distinct returns the names of a schema's columns, made distinct as DuckDB does. One without a
// name is named after its place.
func Distinct(schema *arrow.Schema) []string {
	names := make([]string, schema.NumFields())
	for i, field := range schema.Fields() {
		if names[i] = field.Name; field.Name == "" {
			names[i] = fmt.Sprintf("v%d", i)
		}
	}
	return reader.Distinct(names)
}
