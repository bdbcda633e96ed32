package exchange

import (
	"bytes"
	"container/heap"
	"context"
	"io"
	"iter"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file implements a k-way merge of keyed outputs, whose records are sorted by key. Each input has a cursor, and a
// heap keeps the cursor with the smallest key on top. Rows are not copied one by one: the merger records which ranges
// of which input frames come next, and gathers them once they fill an output frame.

const (
	// mergeBufferBytes is how much a merge reads ahead, over all of its inputs.
	mergeBufferBytes = 32 << 20
	// maxMergedBlocks is the maximum number of blocks in a merged output. The blocks have equal sizes, because the
	// total size is known in advance.
	maxMergedBlocks = 8192
)

// Merge merges keyed outputs into a single output that is sorted by key. Records with equal keys keep their order.
// Merge holds about one frame of each input in memory, and calls progress for each frame that it writes.
func Merge(
	ctx context.Context, in store.Store, name string, outputs []*workpb.Output, progress func(records, bytes int64),
) (*workpb.Output, error) {
	size, rows := totalBytesAndRecords(outputs)
	m := &outputMerger{writer: NewWriter(ctx, in, name, workpb.OutputKind_OUTPUT_KIND_KEYED), reportProgress: progress}
	m.writer.index.fixedBlockBytes = size / maxMergedBlocks
	m.writer.output.Records = rows
	defer m.writer.Abandon()

	if err := m.mergeOutputs(ctx, in, outputs); err != nil {
		return nil, err
	}
	return m.writer.Finish()
}

// mergeOutputs writes the rows of all outputs.
func (m *outputMerger) mergeOutputs(ctx context.Context, in store.Store, outputs []*workpb.Output) error {
	outputs, err := expandPacks(ctx, in, outputs)
	if err != nil {
		return err
	}
	indexes, err := loadIndexes(ctx, in, outputs)
	if err != nil {
		return err
	}

	for i, o := range outputs {
		next, stop := iter.Pull2(readRecordsWithKeys(ctx, in, o, indexes[i][0], mergeBufferBytes/int64(len(outputs))))
		defer stop()
		if err := m.addInput(ctx, &mergeCursor{output: o, inputIndex: i, nextFrame: next}); err != nil {
			return err
		}
	}
	return m.writeMergedRows(ctx)
}

// expandPacks replaces each pack (several small outputs, concatenated) by the outputs that it contains. It returns
// those as inline outputs.
func expandPacks(ctx context.Context, from store.Store, outputs []*workpb.Output) (single []*workpb.Output, _ error) {
	for _, o := range outputs {
		if o.GetBatchCount() <= 1 {
			single = append(single, o)
			continue
		}
		members, err := loadPack(ctx, from, o, nil)
		if err != nil {
			return nil, err
		}
		for _, m := range members {
			single = append(single, &workpb.Output{Kind: o.GetKind(), Bytes: o.GetBytes(), BatchCount: 1, InlineData: m.data})
		}
	}
	return single, nil
}

// readRecordsWithKeys streams the records of one batch's output, including their keys. It reads ahead by about the
// given number of bytes.
func readRecordsWithKeys(
	ctx context.Context, from store.Store, o *workpb.Output, x outputIndex, prefetchBytes int64,
) iter.Seq2[arrow.RecordBatch, error] {
	return func(yield func(arrow.RecordBatch, error) bool) {
		blocks := newPrefetchReader(ctx, from, []outputSpan{{o, x.startOffset, x.endOffset}})
		defer blocks.close()
		blocks.maxChunkBytes = min(max(prefetchBytes/2, maxInlineBytes), prefetchChunkBytes)
		blocks.maxPendingBytes = 2 * blocks.maxChunkBytes

		// Present the blocks as a complete output, without the index.
		frames := io.LimitReader(blocks, x.endOffset-x.startOffset)
		whole := io.MultiReader(bytes.NewReader(x.schemaFrames), frames, bytes.NewReader(endOfOutputFrame))
		readOutputRecords(ctx, o, func(ctx context.Context) (*jobdata.Reader, error) {
			return jobdata.NewReader(ctx, from, o.GetObject(), whole, x.startOffset-int64(len(x.schemaFrames))), nil
		})(yield)
	}
}

// mergeCursor points to the next row of one of a merge's inputs.
type mergeCursor struct {
	output     *workpb.Output
	inputIndex int // the position of this input among all inputs
	nextFrame  func() (arrow.RecordBatch, error, bool)

	frame            arrow.RecordBatch
	keys             *keyColumn
	meanRowBytes     int
	sourceFrameIndex int // the frame's index in outputMerger.sourceFrames, or -1

	row int
	key []byte
}

// loadNextFrame moves to the next frame that has rows, and reports whether there is one.
func (c *mergeCursor) loadNextFrame(ctx context.Context) (bool, error) {
	for {
		frame, err, more := c.nextFrame()
		if !more || err != nil {
			return false, err
		}

		// No Release is needed, because the garbage collector frees the frame.
		frame.Retain()
		c.keys, err = sortedKeyColumn(frame)
		if err != nil {
			return false, damageError(ctx, c.output, err.Error())
		}
		c.frame = frame
		if frame.NumRows() > 0 {
			c.meanRowBytes = meanRowBytes(frame)
			c.sourceFrameIndex = -1
			c.row = 0
			c.key = c.keys.keyAt(0)
			return true, nil
		}
	}
}

// cursorHeap is a heap, with the next row of the merged output on top.
type cursorHeap []*mergeCursor

func (h cursorHeap) Len() int      { return len(h) }
func (h cursorHeap) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *cursorHeap) Push(c any)   { *h = append(*h, c.(*mergeCursor)) }

func (h cursorHeap) Less(i, j int) bool {
	order := bytes.Compare(h[i].key, h[j].key)
	return order < 0 || order == 0 && h[i].inputIndex < h[j].inputIndex
}

func (h *cursorHeap) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}

// outputMerger is the state of a merge.
type outputMerger struct {
	writer         *Writer
	reportProgress func(records, bytes int64)
	inputs         cursorHeap        // the inputs that have rows left
	emptyBatch     arrow.RecordBatch // provides the columns if no input has rows

	// These fields describe the next frame to write.
	sourceFrames              []arrow.RecordBatch
	pendingRanges             []rowRange
	pendingRows, pendingBytes int
}

// addInput loads an input's first frame, and adds its cursor to the heap unless the input has no rows.
func (m *outputMerger) addInput(ctx context.Context, c *mergeCursor) error {
	hasRows, err := c.loadNextFrame(ctx)
	if !hasRows {
		m.emptyBatch = c.frame
		return err
	}

	if len(m.inputs) > 0 {
		own := c.frame.Schema()
		other := m.inputs[0].frame.Schema()
		if !slices.EqualFunc(own.Fields(), other.Fields(), func(a, b arrow.Field) bool { return arrow.TypeEqual(a.Type, b.Type) }) {
			return processor.Fatal("the stage's outputs can't be exchanged: one batch has the columns %v, and another %v", own.Fields(), other.Fields())
		}
	}
	heap.Push(&m.inputs, c)
	return nil
}

// writeMergedRows writes all rows of the inputs.
func (m *outputMerger) writeMergedRows(ctx context.Context) error {
	if len(m.inputs) == 0 && m.emptyBatch != nil {
		return m.writer.WriteRecords(m.emptyBatch)
	}
	for len(m.inputs) > 0 {
		m.appendRow(m.inputs[0])
		if err := m.advanceTopCursor(ctx); err != nil {
			return err
		}
		if full := m.pendingRows == duckdbVectorRows || m.pendingBytes >= keyedFrameBytes; full || len(m.inputs) == 0 {
			if err := m.flushFrame(); err != nil {
				return err
			}
		}
	}
	return nil
}

// appendRow adds a cursor's row to the next frame.
func (m *outputMerger) appendRow(c *mergeCursor) {
	if c.sourceFrameIndex < 0 {
		c.sourceFrameIndex = len(m.sourceFrames)
		m.sourceFrames = append(m.sourceFrames, c.frame)
	}
	// A cursor's rows are consecutive, so a row from the same frame as the previous one extends its range.
	if last := len(m.pendingRanges) - 1; last >= 0 && m.pendingRanges[last].sourceIndex == c.sourceFrameIndex {
		m.pendingRanges[last].to++
	} else {
		m.pendingRanges = append(m.pendingRanges, rowRange{c.sourceFrameIndex, c.row, c.row + 1})
	}
	m.pendingRows++
	m.pendingBytes += c.meanRowBytes
}

// advanceTopCursor moves the first cursor to its next row.
func (m *outputMerger) advanceTopCursor(ctx context.Context) error {
	c := m.inputs[0]
	c.row++
	if c.row < len(c.keys.partitionNumbers) && c.keys.partitionNumbers[c.row] == c.keys.partitionNumbers[c.row-1] {
		return nil // the partition is the same, so the cursor stays first
	}
	if c.row < int(c.frame.NumRows()) {
		c.key = c.keys.keyAt(c.row)
	} else if hasRows, err := c.loadNextFrame(ctx); !hasRows {
		heap.Pop(&m.inputs)
		return err
	}
	heap.Fix(&m.inputs, 0)
	return nil
}

// flushFrame writes the next frame.
func (m *outputMerger) flushFrame() error {
	frame, err := gatherRows(m.sourceFrames, m.pendingRanges)
	if err != nil {
		return err
	}
	m.reportProgress(int64(m.pendingRows), int64(m.pendingBytes))

	m.sourceFrames = nil
	m.pendingRanges = m.pendingRanges[:0]
	m.pendingRows = 0
	m.pendingBytes = 0
	for _, c := range m.inputs {
		c.sourceFrameIndex = -1
	}
	return m.writer.WriteRecords(frame)
}
