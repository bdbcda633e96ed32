package differential

import (
	"os"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"
)

// writeArrow writes the result to a query as an Arrow file or stream.
func (o *duckDBOracle) writeArrow(d FileDialect, query, path string) error {
	result, err := o.db.Query(o.ctx, query)
	if err != nil {
		return err
	}
	defer result.Close()
	to, err := os.Create(path)

	if err != nil {
		return err
	}
	defer to.Close()

	w, err := newArrowWriter(d, to, result.Schema())
	if err != nil {
		return err
	}

	for batch, err := range result.Records() {
		if err == nil {
			err = writeRecordChunks(w, batch, int64(d.RowGroupRows))
		}
		if err != nil {
			return err
		}
	}
	return w.Close()
}

// arrowWriter is implemented by the writers of both Arrow IPC formats, file and stream.
type arrowWriter interface {
	Write(arrow.RecordBatch) error
	Close() error
}

func newArrowWriter(d FileDialect, to *os.File, schema *arrow.Schema) (arrowWriter, error) {
	if d.IsArrowStream {
		return ipc.NewWriter(to, ipc.WithSchema(schema)), nil
	}
	return ipc.NewFileWriter(to, ipc.WithSchema(schema))
}

// writeRecordChunks writes a batch as consecutive batches of at most the given number of rows.
func writeRecordChunks(w arrowWriter, batch arrow.RecordBatch, rows int64) error {
	for from := int64(0); from < batch.NumRows(); from += rows {
		chunk := batch.NewSlice(from, min(from+rows, batch.NumRows()))
		err := w.Write(chunk)
		chunk.Release()
		if err != nil {
			return err
		}
	}
	return nil
}
