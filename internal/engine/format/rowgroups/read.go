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
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
)

// This file is the client's side of the chunk stream that the package comment describes. The chunks come from workers
// and are untrusted, so a malformed chunk must produce an error rather than a crash.

// Destination receives the rows of a result in order.
type Destination interface {
	// Write receives decoded records.
	Write(processor.Records) error
	// Join receives a Parquet chunk, and appends its rows without decoding them, as format.TryAppendRowGroups does. If
	// it returns false, the chunk is decoded and passed to Write instead.
	Join(file []byte) (joined bool, err error)
}

// CopyResult passes an untrusted result to its destination. The result may be a stream of chunks, or ordinary records.
func CopyResult(to Destination, result processor.Records) error {
	r := chunkReader{destination: to}
	for batch, err := range result {
		if err != nil {
			return err
		}
		if batch.Schema().Metadata().FindKey(chunkStreamMetadataKey) >= 0 && batch.Schema().Equal(chunkStreamSchema) {
			err = r.readChunks(batch)
		} else {
			err = to.Write(func(yield func(arrow.RecordBatch, error) bool) { yield(batch, nil) })
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// chunkReader passes chunks to a destination. It remembers the schema of each Arrow chunk, because the Parquet chunks
// that follow it don't carry the exact types.
type chunkReader struct {
	destination Destination
	schema      *arrow.Schema // the schema of the last Arrow chunk
}

func (r *chunkReader) readChunks(batch arrow.RecordBatch) error {
	streams := batch.Column(arrowColumn).(*array.Binary)
	files := batch.Column(parquetColumn).(*array.Binary)
	for i := range streams.Len() {
		var err error
		if streams.IsValid(i) {
			err = r.readArrowChunk(streams.Value(i))
		} else {
			err = r.readParquetChunk(files.Value(i))
		}
		if err != nil {
			return err
		}
	}
	return nil
}

func (r *chunkReader) readArrowChunk(chunk []byte) error {
	return r.destination.Write(func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range format.ReadArrowRecords(bytes.NewReader(chunk)) {
			if err == nil {
				r.schema = batch.Schema()
			}
			if !yield(batch, err) {
				return
			}
		}
	})
}

// readParquetChunk offers a row group to the destination as it is, and decodes it only if the destination declines.
func (r *chunkReader) readParquetChunk(chunk []byte) (err error) {
	defer func() {
		if p := recover(); p != nil { // Arrow's library panics at some malformed files
			err = fmt.Errorf("a row group of the result is malformed: %v", p)
		}
	}()

	if r.schema == nil {
		return errors.New("a row group of the result comes before its schema")
	}
	content := io.NewSectionReader(bytes.NewReader(chunk), 0, int64(len(chunk)))
	if err := remoteparquet.CheckFooter(context.Background(), "a row group of the result", content); err != nil {
		return err
	}
	if joined, err := r.destination.Join(chunk); joined || err != nil {
		return err
	}

	rows, err := openParquet(content)
	if err != nil {
		return err
	}
	defer rows.Release()
	return r.destination.Write(func(yield func(arrow.RecordBatch, error) bool) {
		for rows.Next() {
			if !yield(r.castToResultSchema(rows.RecordBatch())) {
				return
			}
		}
		if rows.Err() != nil {
			yield(nil, rows.Err())
		}
	})
}

// decodeBatchRows is the number of rows that are decoded at once.
const decodeBatchRows = 2048

func openParquet(content *io.SectionReader) (pqarrow.RecordReader, error) {
	stored, err := file.NewParquetReader(content)
	if err != nil {
		return nil, err
	}
	stored.MetaData().FileMetaData.KeyValueMetadata = nil // castToResultSchema uses the Arrow chunk's types instead
	columns, err := pqarrow.NewFileReader(stored, pqarrow.ArrowReadProperties{BatchSize: decodeBatchRows}, memory.DefaultAllocator)
	if err != nil {
		return nil, err
	}
	return columns.GetRecordReader(context.Background(), nil, nil)
}

// castToResultSchema converts decoded rows to the result's types.
func (r *chunkReader) castToResultSchema(stored arrow.RecordBatch) (_ arrow.RecordBatch, err error) {
	columns := make([]arrow.Array, stored.NumCols())
	for k, column := range stored.Columns() {
		columns[k], err = format.Cast(context.Background(), column, r.schema.Field(k).Type)
		if err != nil {
			return nil, fmt.Errorf("read the column %q of a row group: %w", r.schema.Field(k).Name, err)
		}
	}
	return array.NewRecordBatch(r.schema, columns, stored.NumRows()), nil
}
