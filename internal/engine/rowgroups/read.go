package rowgroups

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/remoteparquet"
)

// Destination receives the rows of a result in order.
type Destination interface {
	// Write takes records.
	Write(processor.Records) error
	// Join takes the rows of a parquet piece without decoding them, as format.JoinRowGroups does. If it returns false,
	// Write gets these rows.
	Join(file []byte) (joined bool, err error)
}

// Copy passes an untrusted result to its destination. The result may be pieces, or ordinary records.
func Copy(to Destination, result processor.Records) error {
	r := reader{to: to}
	for batch, err := range result {
		if err != nil {
			return err
		}
		if batch.Schema().Metadata().FindKey(marker) >= 0 && batch.Schema().Equal(schema) {
			err = r.readPieces(batch)
		} else {
			err = to.Write(func(yield func(arrow.RecordBatch, error) bool) { yield(batch, nil) })
		}
		if err != nil {
			return err
		}
	}
	return nil
}

type reader struct {
	to     Destination
	schema *arrow.Schema // that of the last arrow piece
}

func (r *reader) readPieces(batch arrow.RecordBatch) (err error) {
	streams := batch.Column(arrowColumn).(*array.Binary)
	files := batch.Column(parquetColumn).(*array.Binary)
	for i := 0; i < streams.Len() && err == nil; i++ {
		if streams.IsValid(i) {
			err = r.readArrow(streams.Value(i))
		} else {
			err = r.readParquet(files.Value(i))
		}
	}
	return err
}

func (r *reader) readArrow(piece []byte) error {
	return r.to.Write(func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range format.ArrowRecords(bytes.NewReader(piece)) {
			if err == nil {
				r.schema = batch.Schema()
			}
			if !yield(batch, err) {
				return
			}
		}
	})
}

func (r *reader) readParquet(piece []byte) (err error) {
	defer func() {
		if p := recover(); p != nil { // Arrow's library panics at some malformed files
			err = fmt.Errorf("a row group of the result is malformed: %v", p)
		}
	}()
	if r.schema == nil {
		return errors.New("a row group of the result comes before its schema")
	}
	content := io.NewSectionReader(bytes.NewReader(piece), 0, int64(len(piece)))
	if err := remoteparquet.Check(context.Background(), "a row group of the result", content); err != nil {
		return err
	}
	if joined, err := r.to.Join(piece); joined || err != nil {
		return err
	}
	rows, err := openParquet(content)
	if err != nil {
		return err
	}
	defer rows.Release()
	return r.to.Write(func(yield func(arrow.RecordBatch, error) bool) {
		for rows.Next() {
			if !yield(r.restore(rows.RecordBatch())) {
				return
			}
		}
		if rows.Err() != nil {
			yield(nil, rows.Err())
		}
	})
}

// decodedRows is the number of rows that are decoded at once.
const decodedRows = 2048

func openParquet(content *io.SectionReader) (pqarrow.RecordReader, error) {
	stored, err := file.NewParquetReader(content)
	if err != nil {
		return nil, err
	}
	stored.MetaData().FileMetaData.KeyValueMetadata = nil // restore takes the types from the arrow piece
	columns, err := pqarrow.NewFileReader(stored, pqarrow.ArrowReadProperties{BatchSize: decodedRows}, memory.DefaultAllocator)
	if err != nil {
		return nil, err
	}
	return columns.GetRecordReader(context.Background(), nil, nil)
}

// restore converts decoded rows to the result's types.
func (r *reader) restore(stored arrow.RecordBatch) (_ arrow.RecordBatch, err error) {
	columns := make([]arrow.Array, stored.NumCols())
	for k, column := range stored.Columns() {
		columns[k], err = format.Cast(context.Background(), column, r.schema.Field(k).Type)
		if err != nil {
			return nil, fmt.Errorf("read the column %q of a row group: %w", r.schema.Field(k).Name, err)
		}
	}
	return array.NewRecordBatch(r.schema, columns, stored.NumRows()), nil
}
