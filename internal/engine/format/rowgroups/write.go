// Package rowgroups carries a result from the workers to a client that saves it as one Parquet file. Workers encode the
// row groups, and the client only joins them. The planner decides which results travel this way.
//
// The result is an Arrow stream, which the coordinator joins like any other. Each of its rows is one chunk, and has a
// value in one of two binary columns:
//
//   - arrow: an Arrow stream with the result's schema, and any number of its rows.
//   - parquet: a Parquet file with one row group, whose schema is that of the last arrow chunk.
//
// Each batch begins with an arrow chunk. A batch that doesn't fill a row group sends its rows there, and the client
// gathers the rows of such batches into full groups: short groups would make the file larger. A batch with a column
// that Parquet would change sends only arrow chunks too. So the chunks hold exactly the result's values, and a client
// can still convert them to any format.
package rowgroups

import (
	"bytes"
	"cmp"
	"fmt"
	"io"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/extensions"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/pages"
	"github.com/millrace/millrace/internal/engine/processor"
)

// The columns of a stream of chunks.
const arrowColumn, parquetColumn = 0, 1

// chunkStreamMetadataKey is the key in the schema's metadata that tells a stream of chunks from other records.
const chunkStreamMetadataKey = "millrace.pieces"

var chunkStreamSchema = arrow.NewSchema([]arrow.Field{
	arrowColumn:   {Name: "arrow", Type: arrow.BinaryTypes.Binary, Nullable: true},
	parquetColumn: {Name: "parquet", Type: arrow.BinaryTypes.Binary, Nullable: true},
}, new(arrow.NewMetadata([]string{chunkStreamMetadataKey}, []string{"1"})))

// Writer converts the records of one batch to chunks. It is a processor.Output.
//
// It starts by buffering rows. If they fill a row group, it switches to Parquet for the rest of the batch, which sets
// encoder. If the batch ends first, or has a column that Parquet would change, the rows are sent as Arrow chunks.
type Writer struct {
	processor.Output // receives the chunks
	options          format.EncoderOptions
	rowGroupLimit    format.RowGroupSize // the bufferedSize at which the rows fill a row group

	schema          *arrow.Schema       // nil before the first records
	bufferedBatches []arrow.RecordBatch // the rows that don't fill a row group yet
	bufferedSize    format.RowGroupSize
	encoder         format.Encoder // nil until there are enough rows
}

// NewWriter returns a Writer that encodes row groups with the given options. The caller must call Close or Abandon.
func NewWriter(to processor.Output, o format.EncoderOptions) *Writer {
	// Keep the default limit of bytes even if the job sets a size, because the buffered rows may become one chunk.
	limit := format.RowGroupSize{
		Rows:  cmp.Or(int64(o.Parquet.GetRowGroupSize()), format.DefaultRowGroupRows),
		Bytes: format.DefaultRowGroupBytes,
	}
	return &Writer{Output: to, options: o, rowGroupLimit: limit}
}

// WriteRecords buffers or encodes the next rows. It fails if their schema differs from that of the first rows.
func (w *Writer) WriteRecords(batch arrow.RecordBatch) error {
	w.schema = cmp.Or(w.schema, batch.Schema())
	if !w.schema.Equal(batch.Schema()) {
		return processor.Fatal("the columns change from %s to %s: declare the stage's columns",
			format.FormatSchema(w.schema), format.FormatSchema(batch.Schema()))
	}

	if w.encoder != nil {
		return w.encoder.Write(batch)
	}

	w.bufferBatch(batch)
	switch {
	case !w.bufferedSize.Reaches(w.rowGroupLimit):
		return nil
	case slices.ContainsFunc(w.schema.Fields(), func(f arrow.Field) bool { return format.AnyNestedField(f, mayBeLossyInParquet) }):
		return w.sendBufferedRows()
	}
	return w.startParquetEncoding()
}

func (w *Writer) bufferBatch(batch arrow.RecordBatch) {
	if batch.NumRows() == 0 {
		return
	}
	batch.Retain()
	w.bufferedBatches = append(w.bufferedBatches, batch)
	w.bufferedSize.AddRows(batch, batch.NumRows())
}

// mayBeLossyInParquet reports whether a field's own values might not come back from a Parquet file exactly.
func mayBeLossyInParquet(f arrow.Field) bool {
	switch t := f.Type.(type) {
	case *arrow.StructType:
		return t.NumFields() == 0 || t.Field(0).Name == ""
	case *arrow.ListType, *arrow.LargeListType, *arrow.FixedSizeListType, *arrow.MapType:
		return false
	case *arrow.Decimal128Type, *extensions.UUIDType, *extensions.JSONType:
		return false
	case *arrow.Time64Type:
		return t.Unit == arrow.Nanosecond
	}
	return !pages.SupportsType(f.Type)
}

// sendBufferedRows sends the buffered rows as an arrow chunk.
func (w *Writer) sendBufferedRows() error {
	defer w.releaseBufferedRows()
	return w.sendArrowChunk(w.bufferedBatches)
}

func (w *Writer) releaseBufferedRows() {
	for _, batch := range w.bufferedBatches {
		batch.Release()
	}
	w.bufferedBatches = nil
	w.bufferedSize = format.RowGroupSize{}
}

// startParquetEncoding makes row groups of the buffered rows, and of all later rows.
func (w *Writer) startParquetEncoding() (err error) {
	defer w.releaseBufferedRows()
	// An Arrow chunk without rows announces the schema of the Parquet chunks.
	if err := w.sendArrowChunk(nil); err != nil {
		return err
	}
	w.encoder, err = format.NewRowGroupFileEncoder(w.schema, w.options, func(file []byte) error {
		return w.sendChunk(parquetColumn, bytes.Clone(file))
	})
	if err != nil {
		return err
	}

	for _, batch := range w.bufferedBatches {
		if err := w.encoder.Write(batch); err != nil {
			return err
		}
	}
	return nil
}

func (w *Writer) sendArrowChunk(batches []arrow.RecordBatch) error {
	// Measure the stream first, which copies no values. A buffer that grows would copy them several times.
	var size byteCounter
	if err := w.writeArrowStream(&size, batches); err != nil {
		return err
	}
	chunk := bytes.NewBuffer(make([]byte, 0, size))
	if err := w.writeArrowStream(chunk, batches); err != nil {
		return err
	}
	return w.sendChunk(arrowColumn, chunk.Bytes())
}

func (w *Writer) writeArrowStream(to io.Writer, batches []arrow.RecordBatch) error {
	stream := ipc.NewWriter(to, ipc.WithSchema(w.schema))
	for _, batch := range batches {
		if err := stream.Write(batch); err != nil {
			return err
		}
	}
	return stream.Close()
}

// byteCounter is a writer that only counts the bytes.
type byteCounter int

func (n *byteCounter) Write(p []byte) (int, error) {
	*n += byteCounter(len(p))
	return len(p), nil
}

// maxChunkBytes keeps a chunk within the limit of a frame, and of Arrow's binary values.
const maxChunkBytes = 2000 << 20

// sendChunk writes a chunk as a row that has a value in the given column.
func (w *Writer) sendChunk(column int, chunk []byte) error {
	if len(chunk) > maxChunkBytes {
		return fmt.Errorf("a batch of records has more than %d bytes", maxChunkBytes)
	}

	null := array.MakeArrayOfNull(memory.DefaultAllocator, arrow.BinaryTypes.Binary, 1)
	offsets := memory.NewBufferBytes(arrow.GetBytes([]int32{0, int32(len(chunk))}))
	value := array.NewData(arrow.BinaryTypes.Binary, 1, []*memory.Buffer{nil, offsets, memory.NewBufferBytes(chunk)}, nil, 0, 0)
	row := []arrow.Array{null, null}
	row[column] = array.MakeFromData(value)
	return w.Output.WriteRecords(array.NewRecordBatch(chunkStreamSchema, row, 1))
}

// Close sends the remaining rows. It sends nothing if WriteRecords was never called.
func (w *Writer) Close() error {
	switch {
	case w.encoder != nil:
		return w.encoder.Close()
	case w.schema == nil:
		return nil
	}
	return w.sendBufferedRows()
}

// Abandon releases the remaining rows without sending them.
func (w *Writer) Abandon() {
	w.Output = discardOutput{}
	_ = w.Close() // the rows are lost anyway
}

// discardOutput lets Abandon close the encoder without sending its last row group.
type discardOutput struct{ io.Writer }

func (discardOutput) WriteRecords(arrow.RecordBatch) error { return nil }
