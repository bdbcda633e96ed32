package format

import (
	"bytes"
	"context"
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// NewClientOutput returns an output that converts records for a client, to the types that an Arrow file would store. It
// reports no notes about changed values, and doesn't limit a HUGEINT's digits. Both are left to the client, which
// may write the records in another format.
func NewClientOutput(to processor.Output) processor.Output { return &clientOutput{Output: to} }

type clientOutput struct {
	processor.Output
	inputSchema, outputSchema *arrow.Schema // the last batch's schema, before and after the conversion
}

// WriteRecords converts a batch, and writes it.
func (o *clientOutput) WriteRecords(batch arrow.RecordBatch) (err error) {
	if schema := batch.Schema(); !schema.Equal(o.inputSchema) {
		o.inputSchema, o.outputSchema = schema, toStoredSchema(schema, pb.Format_FORMAT_ARROW, EncoderOptions{})
	}

	columns := make([]arrow.Array, batch.NumCols())
	for k, col := range batch.Columns() {
		columns[k], err = Cast(context.Background(), col, o.outputSchema.Field(k).Type)
		if err != nil {
			return processor.Fatal("the column %q can't be written: %v", batch.ColumnName(k), err)
		}
		defer columns[k].Release()
	}

	converted := array.NewRecordBatch(o.outputSchema, columns, batch.NumRows())
	defer converted.Release()
	return o.Output.WriteRecords(converted)
}

// FormatSchema describes the names and types of a schema's columns. Records with the same description fit into one
// file.
func FormatSchema(schema *arrow.Schema) string {
	columns := make([]string, schema.NumFields())
	for i, field := range schema.Fields() {
		columns[i] = field.Name + " " + field.Type.String()
	}
	return strings.Join(columns, ", ")
}

// EncodeEmptyFile returns the content of a file without records. For a text format, the content is empty, because the
// coordinator writes any CSV header itself.
func EncodeEmptyFile(f pb.Format, columns []*workpb.Column) ([]byte, error) {
	var file bytes.Buffer
	var encoder Encoder
	var err error
	// Bypass NewEncoder, which would add a placeholder column.
	if f == pb.Format_FORMAT_ARROW && len(columns) == 0 {
		encoder = ipc.NewWriter(&file, ipc.WithSchema(ToArrowSchema(nil)))
	} else if encoder, err = NewEncoder(f, &file, ToArrowSchema(columns), EncoderOptions{}); err != nil {
		return nil, err
	}

	err = encoder.Close()
	return file.Bytes(), err
}
