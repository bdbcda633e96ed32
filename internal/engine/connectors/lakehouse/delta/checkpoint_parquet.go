package delta

import (
	"bytes"
	"context"
	"errors"
	"io"
	"reflect"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"github.com/apache/arrow-go/v18/parquet"
	"github.com/apache/arrow-go/v18/parquet/compress"
	"github.com/apache/arrow-go/v18/parquet/file"
	"github.com/apache/arrow-go/v18/parquet/pqarrow"

	"github.com/millrace/millrace/internal/engine/connectors/lakehouse/lake"
	"github.com/millrace/millrace/internal/engine/source/remoteparquet"
)

// This file reads and writes the Parquet files of a checkpoint. A file may be damaged or malicious, and must not crash
// the worker. So reading checks the footer first, limits each allocation and the number of rows, and turns a panic of
// the Parquet library into an error.

const (
	checkpointReadBatchRows = 1024
	checkpointRowGroupRows  = 1 << 16
	maxColumnBufferBytes    = 256 << 20 // the limit for one column of a batch
	maxDecimalBytes         = 16        // the longest fixed-length value
)

// limitedAllocator is an allocator that panics at sizes above maxColumnBufferBytes. A panic can be recovered,
// whereas running out of memory kills the process.
type limitedAllocator struct{ memory.GoAllocator }

// Allocate implements memory.Allocator.
func (l *limitedAllocator) Allocate(size int) []byte {
	return l.GoAllocator.Allocate(mustFitBufferLimit(size))
}

// Reallocate implements memory.Allocator.
func (l *limitedAllocator) Reallocate(size int, old []byte) []byte {
	return l.GoAllocator.Reallocate(mustFitBufferLimit(size), old)
}

func mustFitBufferLimit(size int) int {
	if size > maxColumnBufferBytes {
		panic(lake.LimitErrorf("a column needs more than %d bytes", maxColumnBufferBytes))
	}
	return size
}

// errorRecordingReader wraps a file, and remembers a read error from the storage. Arrow's reader would report such an
// error as if the file were damaged.
type errorRecordingReader struct {
	io.ReaderAt
	readErr error
}

// ReadAt implements io.ReaderAt.
func (r *errorRecordingReader) ReadAt(p []byte, offset int64) (int, error) {
	n, err := r.ReaderAt.ReadAt(p, offset)
	if err != nil && !errors.Is(err, io.EOF) {
		r.readErr = err
	}
	return n, err
}

// readParquetActions reads the given columns of a checkpoint's Parquet file, and calls visit for each action in them.
func readParquetActions(ctx context.Context, in *io.SectionReader, columns []string, visit func(action) error) (err error) {
	defer recoverAsError(&err)
	// Check the footer first. Arrow's reader allocates whatever a footer asks for, even in goroutines whose panics
	// would end the process.
	if err := remoteparquet.CheckFooter(ctx, "the file", in); err != nil {
		return err
	}
	parquetFile, err := file.NewParquetReader(in, file.WithReadProps(parquet.NewReaderProperties(&limitedAllocator{})))
	if err != nil {
		return err
	}

	// Drop any Arrow schema that the writer has recorded, so that the column types don't depend on the writer.
	parquetFile.MetaData().FileMetaData.KeyValueMetadata = nil
	leaves := leafColumnIndexes(parquetFile, columns)
	remainingRows := parquetFile.NumRows()
	if remainingRows > maxActions {
		return lake.LimitErrorf("it has %d rows, and the limit is %d", remainingRows, maxActions)
	} else if len(leaves) == 0 {
		return nil
	}

	reader, err := pqarrow.NewFileReader(parquetFile, pqarrow.ArrowReadProperties{BatchSize: checkpointReadBatchRows}, &limitedAllocator{})
	if err != nil {
		return err
	}
	for group := range parquetFile.NumRowGroups() {
		if parquetFile.MetaData().RowGroup(group).NumRows() == 0 {
			continue
		}
		batches, err := reader.GetRecordReader(ctx, leaves, []int{group})
		if err != nil {
			return err
		}
		for remainingRows >= 0 && ctx.Err() == nil && batches.Next() {
			remainingRows -= batches.RecordBatch().NumRows()
			if err := visitActionRows(batches.RecordBatch(), visit); err != nil {
				return err
			}
		}
		if err := batches.Err(); err != nil {
			return err
		}
		batches.Release()
	}

	if remainingRows != 0 {
		return errors.New("its number of rows differs from the number in its footer")
	}
	return nil
}

// leafColumnIndexes returns the indexes of the Parquet leaf columns below the given top-level columns.
func leafColumnIndexes(parquetFile *file.Reader, columns []string) (leaves []int) {
	for i := range parquetFile.MetaData().Schema.NumColumns() {
		leaf := parquetFile.MetaData().Schema.Column(i)
		path := leaf.ColumnPath()
		// Skip INT96 columns. Arrow reads them as nanoseconds, which overflow outside the years 1678 to 2262.
		isReadable := leaf.PhysicalType() != parquet.Types.Int96 && leaf.TypeLength() <= maxDecimalBytes
		if isReadable && slices.Contains(columns, path[0]) && !slices.Contains(path, "partitionValues_parsed") {
			leaves = append(leaves, i)
		}
	}
	return leaves
}

func visitActionRows(batch arrow.RecordBatch, visit func(action) error) error {
	rows := array.RecordToStructArray(batch)
	defer rows.Release()
	decode, err := newColumnDecoder(rows, reflect.TypeFor[action]())
	if err != nil {
		return err
	}

	for i := range rows.Len() {
		var a action
		decode(i, reflect.ValueOf(&a).Elem())
		if a.countNonNilFields() > 1 {
			return errors.New("a row has several actions")
		} else if a.countNonNilFields() == 1 {
			if err := visit(a); err != nil {
				return err
			}
		}
	}
	return nil
}

// encodeCheckpoint returns the content of a Parquet file with one row for each action.
func encodeCheckpoint(actions []action) ([]byte, error) {
	rows := array.NewStructBuilder(memory.DefaultAllocator, arrowTypeForGoType(reflect.TypeFor[action]()).(*arrow.StructType))
	defer rows.Release()
	schema := arrow.NewSchema(rows.Type().(*arrow.StructType).Fields(), nil)
	properties := parquet.NewWriterProperties(parquet.WithCompression(compress.Codecs.Snappy), parquet.WithDictionaryDefault(false))
	var content bytes.Buffer
	writer, err := pqarrow.NewFileWriter(schema, &content, properties, pqarrow.DefaultWriterProps())
	if err != nil {
		return nil, err
	}

	for group := range slices.Chunk(actions, checkpointRowGroupRows) {
		for _, a := range group {
			appendToBuilder(rows, reflect.ValueOf(a))
		}
		if err := writer.Write(array.RecordFromStructArray(rows.NewStructArray(), schema)); err != nil {
			return nil, err
		}
	}
	err = writer.Close()
	return content.Bytes(), err
}
