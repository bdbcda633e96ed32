package combos

import (
	"os"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"
)

// writeArrow writes the answer to a query as an Arrow file or stream.
func (o *oracle) writeArrow(d Dialect, query, path string) error {
	answer, err := o.db.Query(o.ctx, query)
	if err != nil {
		return err
	}
	defer answer.Close()
	to, err := os.Create(path)
	if err != nil {
		return err
	}
	defer to.Close()
	w, err := newArrowWriter(d, to, answer.Schema())
	if err != nil {
		return err
	}
	for batch, err := range answer.Records() {
		if err == nil {
			err = writePieces(w, batch, int64(d.RowGroup))
		}
		if err != nil {
			return err
		}
	}
	return w.Close()
}

type arrowWriter interface {
	Write(arrow.RecordBatch) error
	Close() error
}

func newArrowWriter(d Dialect, to *os.File, schema *arrow.Schema) (arrowWriter, error) {
	if d.Stream {
		return ipc.NewWriter(to, ipc.WithSchema(schema)), nil
	}
	return ipc.NewFileWriter(to, ipc.WithSchema(schema))
}

func writePieces(w arrowWriter, batch arrow.RecordBatch, rows int64) error {
	for from := int64(0); from < batch.NumRows(); from += rows {
		piece := batch.NewSlice(from, min(from+rows, batch.NumRows()))
		err := w.Write(piece)
		piece.Release()
		if err != nil {
			return err
		}
	}
	return nil
}
