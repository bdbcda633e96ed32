package exchange

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"log/slog"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// A Writer turns records into Arrow messages, and each message into a frame. Frames collect in a buffer, and the upload
// to the store starts only when that buffer fills, so a small output never becomes an object: it is returned inline.
// Two kinds of output need more work. A keyed output is sorted by key and ends with an index (index.go, partition.go),
// and the output in a pipeline's queue has seek points (seek.go).
//
// The caller ends every Writer with Finish or Abandon.

// maxInlineBytes is the maximum size of an inline output, in bytes. The limit applies both before and after
// compression.
const maxInlineBytes = 64 << 10

// Writer writes the output of one attempt, and streams it to the store once it is too large to be inline. It
// is a processor.Output.
type Writer struct {
	// IsJobResult makes the writer put a text description of the columns before each schema. The coordinator, which
	// can't read Arrow, compares these descriptions when it joins the outputs.
	IsJobResult bool
	// IsInPipelineQueue means that the output goes into the queue of a pipeline.
	IsInPipelineQueue bool

	ctx         context.Context
	store       store.Store
	objectName  string
	output      *workpb.Output
	frameWriter jobdata.Writer
	upload      *objectUpload // nil until the first bytes go to the store
	arrowStream *ipc.Writer   // nil unless the output has records
	schema      *arrow.Schema // the schema of the current stream
	index       *indexBuilder // nil unless the output is keyed
	recordCount int64         // the number of records so far, for a queued output

	sorter        *partitionSorter // nil unless EnablePartitionSort was called
	expectedBytes int64            // the size of all rows of a keyed output; 0 if it is not known in advance
}

// NewWriter starts an output. A large output becomes the object with the given name. Its frames are
// compressed if they cross a network.
func NewWriter(ctx context.Context, in store.Store, name string, kind workpb.OutputKind) *Writer {
	w := &Writer{ctx: ctx, store: in, objectName: name, output: &workpb.Output{Kind: kind, BatchCount: 1}}
	w.frameWriter = jobdata.Writer{Destination: (*objectWriter)(w), Compress: store.CrossesNetwork(in)}
	if isKeyed(w.output) {
		w.index = &indexBuilder{}
		w.frameWriter.UseBitPacking = true
	}
	return w
}

// Write writes a program's bytes.
func (w *Writer) Write(p []byte) (int, error) {
	if w.index != nil {
		return 0, processor.Fatal("the stage's output can't be exchanged: it is text, and not records")
	}
	w.output.Bytes += int64(len(p))
	return w.frameWriter.Write(p)
}

// WriteRecords writes records. A change of schema starts a new Arrow stream. In a job's result or in a keyed
// output, the schema must not change.
func (w *Writer) WriteRecords(batch arrow.RecordBatch) error {
	if w.IsInPipelineQueue {
		return w.writeSeekable(batch)
	}
	if w.sorter != nil && partitionNumbers(batch) != nil {
		return w.sorter.addBatch(w.ctx, batch)
	}
	return w.writeBatch(batch)
}

// closeArrowStream ends the current Arrow stream, if there is one.
func (w *Writer) closeArrowStream() (err error) {
	if w.arrowStream != nil {
		err = w.arrowStream.Close()
		w.arrowStream = nil
	}
	return err
}

// writeBatch writes a batch to the current Arrow stream. It starts a stream if there is none, or if the schema changes
// and this kind of output allows that.
func (w *Writer) writeBatch(batch arrow.RecordBatch) error {
	allowsSchemaChange := w.index == nil && !w.IsJobResult
	if allowsSchemaChange && w.schema != nil && !format.SameSchema(w.schema, batch.Schema()) {
		if err := w.closeArrowStream(); err != nil {
			return err
		}
	}
	if w.arrowStream == nil {
		w.schema = batch.Schema()
		w.arrowStream = ipc.NewWriterWithPayloadWriter(&arrowMessageWriter{w: w, schema: batch.Schema()}, ipc.WithSchema(batch.Schema()))
	}

	if w.index != nil {
		return w.writeKeyedBatch(batch)
	}
	if batch.NumRows() == 0 {
		return nil // only the schema is written
	}
	return w.arrowStream.Write(batch)
}

// A batch that reads a keyed output reads whole frames, so its first and last frames also hold records that belong
// to other batches. These limits keep that waste small.
const (
	// keyedFrameBytes is the size to which large batches of a keyed output are cut.
	keyedFrameBytes = 128 << 10
	// If the output crosses a network, each frame is 1/frameSizeDivisor of the output's expected size, or else of its
	// size so far. But a frame has at least minFrameBytes. It also has at least minFrameBytesPerColumn per column,
	// because every frame carries metadata for each column.
	frameSizeDivisor, minFrameBytes, minFrameBytesPerColumn = 128, 16 << 10, 1 << 10
)

// frameSizeLimits returns the target size of a keyed output's next frame, and the size up to which a batch is written
// as a single frame.
func (w *Writer) frameSizeLimits(batch arrow.RecordBatch) (size, maxUnsplitBytes int) {
	if !w.frameWriter.Compress { // the output doesn't cross a network
		return keyedFrameBytes, 4 * keyedFrameBytes
	}

	outputBytes := max(w.index.uncompressedBytes, w.expectedBytes)
	size = int(min(max(outputBytes/frameSizeDivisor, minFrameBytes, batch.NumCols()*minFrameBytesPerColumn), keyedFrameBytes))
	return size, 2 * size
}

// writeKeyedBatch writes a keyed batch as one frame, or as several if it is large.
func (w *Writer) writeKeyedBatch(batch arrow.RecordBatch) error {
	rows := int(batch.NumRows())
	rowBytes := meanRowBytes(batch)
	if _, maxUnsplitBytes := w.frameSizeLimits(batch); rows*rowBytes <= maxUnsplitBytes {
		return w.writeKeyedFrame(batch)
	}

	for from := 0; from < rows; {
		size, _ := w.frameSizeLimits(batch)
		to := min(from+size/rowBytes+1, rows)
		frame, err := gatherRows([]arrow.RecordBatch{batch}, []rowRange{{0, from, to}})
		if err != nil {
			return err
		}
		from = to
		rowBytes = (rowBytes + meanRowBytes(frame)) / 2 // adapt to rows of uneven size
		err = w.writeKeyedFrame(frame)
		frame.Release()
		if err != nil {
			return err
		}
	}
	return nil
}

// WriteFrame writes the concatenated parts as one frame.
func (w *Writer) WriteFrame(parts ...[]byte) error {
	for _, p := range parts {
		w.output.Bytes += int64(len(p))
	}
	return w.frameWriter.WriteFrame(parts...)
}

// objectWriter writes a Writer's frames to its object.
type objectWriter Writer

// Write creates the object on the first call.
func (w *objectWriter) Write(p []byte) (int, error) {
	if w.upload == nil {
		w.upload = startObjectUpload(w.ctx, w.store, w.objectName)
	}
	return w.upload.Write(p)
}

// Finish completes the output. It returns nil if nothing was written.
func (w *Writer) Finish() (*workpb.Output, error) {
	if err := w.finalizeOutput(); err != nil {
		w.Abandon()
		return nil, err
	}
	if w.output.GetObject() == "" && w.output.GetInlineData() == nil {
		return nil, nil
	}
	return w.output, nil
}

// finalizeOutput writes the rows that are still held, the index and the end marker. It then either makes the output
// inline, or completes its upload.
func (w *Writer) finalizeOutput() error {
	if sorter := w.sorter; sorter != nil {
		w.sorter = nil
		defer sorter.close()
		if err := sorter.writeAllRows(w); err != nil {
			return err
		}
	}
	if w.arrowStream != nil {
		if err := w.closeStreamAndWriteIndex(); err != nil {
			return fmt.Errorf("end an output: %w", err)
		}
	}

	if w.frameWriter.Size() == 0 {
		return nil
	}
	if err := w.frameWriter.WriteFrame(); err != nil { // an empty frame ends the output
		return err
	}

	size := max(w.frameWriter.Size(), w.output.GetBytes())
	fitsInline := size <= maxQueuedInlineBytes || size <= maxInlineBytes && !w.IsInPipelineQueue
	if fitsInline {
		w.output.InlineData = bytes.Clone(w.frameWriter.Buffered()) // don't keep the buffer's spare capacity
		return nil
	}

	if err := w.frameWriter.Flush(); err != nil {
		return err
	}
	upload := w.upload
	w.upload = nil
	if err := upload.finish(io.EOF); err != nil {
		DeleteOutput(w.ctx, w.store, &workpb.Output{Object: w.objectName}) // the object may exist despite the error
		return fmt.Errorf("write an output: %w", err)
	}
	w.output.Object = w.objectName
	w.output.ObjectBytes = w.frameWriter.Size()
	if w.index != nil {
		w.output.IndexBytes = w.index.storedIndexBytes
	}
	return nil
}

// closeStreamAndWriteIndex closes the Arrow stream, which writes the schema if no records were written. For a keyed
// output, it then writes the index.
func (w *Writer) closeStreamAndWriteIndex() error {
	if err := w.arrowStream.Close(); err != nil || w.index == nil {
		return err
	}
	return w.writeIndex()
}

// Abandon discards the output. After Finish it does nothing.
func (w *Writer) Abandon() {
	if w.sorter != nil {
		w.sorter.close()
		w.sorter = nil
	}
	if w.upload != nil {
		w.upload.finish(errAbandoned) //nolint:errcheck // it returns errAbandoned
		w.upload = nil
	}
}

// deleteTimeout is the timeout for deleting an output.
const deleteTimeout = 10 * time.Second

// DeleteOutput deletes an unused output. If that fails, the output is deleted with its job.
func DeleteOutput(ctx context.Context, from store.Store, o *workpb.Output) {
	if o.GetObject() == "" {
		return
	}
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), deleteTimeout)
	defer cancel()
	if err := from.Delete(ctx, o.GetObject()); err != nil {
		slog.Warn("an unused output could not be deleted", "object", o.GetObject(), "error", err)
	}
}
