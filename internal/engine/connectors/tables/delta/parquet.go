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

	"github.com/millrace/millrace/internal/engine/connectors/tables/lake"
	"github.com/millrace/millrace/internal/engine/remoteparquet"
)

const (
	rowsPerBatch   = 1024
	rowsPerGroup   = 1 << 16
	maxBufferBytes = 256 << 20 // the limit for one column of a batch
	decimalBytes   = 16        // the longest fixed-length value
)

// limited is an allocator that panics at sizes above maxBufferBytes. A panic can be recovered,
// whereas running out of memory kills the process.
type limited struct{ memory.GoAllocator }

// Allocate implements memory.Allocator.
func (l *limited) Allocate(size int) []byte { return l.GoAllocator.Allocate(withinLimit(size)) }

// Reallocate implements memory.Allocator.
func (l *limited) Reallocate(size int, old []byte) []byte {
	return l.GoAllocator.Reallocate(withinLimit(size), old)
}

func withinLimit(size int) int {
	if size > maxBufferBytes {
		panic(lake.Limitf("a column needs more than %d bytes", maxBufferBytes))
	}
	return size
}

// watched wraps a file, and remembers a read error from the storage. Arrow's reader would report such an error as
// if the file were damaged.
type watched struct {
	io.ReaderAt
	failure error
}

// ReadAt implements io.ReaderAt.
func (w *watched) ReadAt(p []byte, offset int64) (int, error) {
	n, err := w.ReaderAt.ReadAt(p, offset)
	if err != nil && !errors.Is(err, io.EOF) {
		w.failure = err
	}
	return n, err
}

// readParquet reads the given columns of a checkpoint's Parquet file, and calls visit for each action in them.
func readParquet(ctx context.Context, in *io.SectionReader, columns []string, visit func(action) error) (err error) {
	defer recoverAs(&err)
	// Check the footer first. Arrow's reader allocates whatever a footer asks for, even in goroutines whose panics
	// would end the process.
	if err := remoteparquet.Check(ctx, "the file", in); err != nil {
		return err
	}
	stored, err := file.NewParquetReader(in, file.WithReadProps(parquet.NewReaderProperties(&limited{})))
	if err != nil {
		return err
	}
	// Drop any Arrow schema that the writer has recorded, so that the column types don't depend on the writer.
	stored.MetaData().FileMetaData.KeyValueMetadata = nil
	leaves := leavesOf(stored, columns)
	missing := stored.NumRows()
	if missing > maxActions {
		return lake.Limitf("it has %d rows, and the limit is %d", missing, maxActions)
	} else if len(leaves) == 0 {
		return nil
	}
	reader, err := pqarrow.NewFileReader(stored, pqarrow.ArrowReadProperties{BatchSize: rowsPerBatch}, &limited{})
	if err != nil {
		return err
	}
	for group := range stored.NumRowGroups() {
		if stored.MetaData().RowGroup(group).NumRows() == 0 {
			continue
		}
		batches, err := reader.GetRecordReader(ctx, leaves, []int{group})
		if err != nil {
			return err
		}
		for missing >= 0 && ctx.Err() == nil && batches.Next() {
			missing -= batches.RecordBatch().NumRows()
			if err := visitRows(batches.RecordBatch(), visit); err != nil {
				return err
			}
		}
		if err := batches.Err(); err != nil {
			return err
		}
		batches.Release()
	}
	if missing != 0 {
		return errors.New("its rows are not those that its footer counts")
	}
	return nil
}

// leavesOf returns the indexes of the Parquet leaf columns below the given top-level columns.
func leavesOf(stored *file.Reader, columns []string) (leaves []int) {
	for i := range stored.MetaData().Schema.NumColumns() {
		leaf := stored.MetaData().Schema.Column(i)
		path := leaf.ColumnPath()
		// Skip INT96 columns. Arrow reads them as nanoseconds, which overflow outside the years 1678 to 2262.
		isReadable := leaf.PhysicalType() != parquet.Types.Int96 && leaf.TypeLength() <= decimalBytes
		if isReadable && slices.Contains(columns, path[0]) && !slices.Contains(path, "partitionValues_parsed") {
			leaves = append(leaves, i)
		}
	}
	return leaves
}

func visitRows(batch arrow.RecordBatch, visit func(action) error) error {
	rows := array.RecordToStructArray(batch)
	defer rows.Release()
	decode, err := decoderOf(rows, reflect.TypeFor[action]())
	for i := 0; err == nil && i < rows.Len(); i++ {
		var a action
		decode(i, reflect.ValueOf(&a).Elem())
		if a.count() > 1 {
			return errors.New("a row has several actions")
		} else if a.count() == 1 {
			err = visit(a)
		}
	}
	return err
}

func encodeCheckpoint(actions []action) ([]byte, error) {
	rows := array.NewStructBuilder(memory.DefaultAllocator, arrowType(reflect.TypeFor[action]()).(*arrow.StructType))
	defer rows.Release()
	schema := arrow.NewSchema(rows.Type().(*arrow.StructType).Fields(), nil)
	properties := parquet.NewWriterProperties(parquet.WithCompression(compress.Codecs.Snappy), parquet.WithDictionaryDefault(false))
	var content bytes.Buffer
	writer, err := pqarrow.NewFileWriter(schema, &content, properties, pqarrow.DefaultWriterProps())
	if err != nil {
		return nil, err
	}
	for group := range slices.Chunk(actions, rowsPerGroup) {
		for _, a := range group {
			encode(rows, reflect.ValueOf(a))
		}
		if err := writer.Write(array.RecordFromStructArray(rows.NewStructArray(), schema)); err != nil {
			return nil, err
		}
	}
	err = writer.Close()
	return content.Bytes(), err
}
