package format

import (
	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
)

// JSONRowColumn is the reserved name of a last column whose text is the JSON of the whole row, on one line. A Go
// function writes it if columns can't express its JSON. The other columns then only choose a row's partition or key,
// and are not written. A name marks the column because, unlike metadata, it survives the query that sorts partitions.
const JSONRowColumn = "millrace.json_row"

func hasJSONRowColumn(schema *arrow.Schema) bool {
	n := schema.NumFields()
	return n > 0 && schema.Field(n-1).Name == JSONRowColumn && schema.Field(n-1).Type.ID() == arrow.STRING
}

// newJSONRowAppender returns the function that writes a row as a line of JSON.
func newJSONRowAppender(schema *arrow.Schema) func(b []byte, columns []columnFormatter, i int) []byte {
	if !hasJSONRowColumn(schema) {
		return newJSONObjectAppender(schema)
	}
	return func(b []byte, columns []columnFormatter, i int) []byte {
		return append(append(b, columns[len(columns)-1].values.(*array.String).Value(i)...), '\n')
	}
}

// WarnNaNBecomesNull reports that JSON has null for a column's NaN or infinity. onNote may be nil.
func WarnNaNBecomesNull(column string, onNote func(*pb.Note)) {
	EncoderOptions{OnNote: onNote}.warnColumnChanged(column, warningNaNBecomesNull)
}
