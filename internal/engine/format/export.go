package format

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Export returns an output that converts records to the types of an Arrow file, for a client. Notes and
// the limit on a HUGEINT's digits are left to the client, which may write the records in another format.
func Export(to processor.Output) processor.Output { return &exporter{Output: to} }

type exporter struct {
	processor.Output
	from, to *arrow.Schema // of the last batch, before and after the conversion
}

// WriteRecords converts a batch, and writes it.
func (e *exporter) WriteRecords(batch arrow.RecordBatch) (err error) {
	if schema := batch.Schema(); !schema.Equal(e.from) {
		e.from, e.to = schema, storedSchema(schema, pb.Format_FORMAT_ARROW, EncoderOptions{})
	}
	columns := make([]arrow.Array, batch.NumCols())
	for k, col := range batch.Columns() {
		if columns[k], err = Cast(context.Background(), col, e.to.Field(k).Type); err != nil {
			return processor.Fatal("the column %q can't be written: %v", batch.ColumnName(k), err)
		}
		defer columns[k].Release()
	}
	converted := array.NewRecordBatch(e.to, columns, batch.NumRows())
	defer converted.Release()
	return e.Output.WriteRecords(converted)
}
