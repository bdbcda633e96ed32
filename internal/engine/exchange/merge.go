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
	"github.com/millrace/millrace/internal/storage/store/output"
)

const (
	// mergeBufferBytes is how much a merge reads ahead, over all of its inputs.
	mergeBufferBytes = 32 << 20
	// mergedBlocks is the maximum number of blocks in a merged output. The blocks have equal sizes, because the
	// total size is known in advance.
	mergedBlocks = 8192
)

// Merge merges keyed outputs into a single output that is sorted by key. Records with equal keys keep their order.
// Merge holds about one frame of each input in memory, and calls progress for each frame that it writes. For
// packIntegers, see Writer.PackIntegers.
func Merge(
	ctx context.Context, in store.Store, name string, outputs []*workpb.Output, packIntegers bool, progress func(records, bytes int64),
) (*workpb.Output, error) {
	size, rows := totals(outputs)
	m := &merger{to: Create(ctx, in, name, workpb.OutputKind_OUTPUT_KIND_KEYED), progress: progress}
	m.to.index.blockBytes = size / mergedBlocks
	m.to.frames.PackIntegers = packIntegers
	m.to.output.Records = rows
	defer m.to.Abandon()
	if err := m.mergeOutputs(ctx, in, outputs); err != nil {
		return nil, err
	}
	return m.to.Finish()
}

// mergeOutputs writes the rows of all outputs.
func (m *merger) mergeOutputs(ctx context.Context, in store.Store, outputs []*workpb.Output) error {
	outputs, err := unpack(ctx, in, outputs)
	if err != nil {
		return err
	}
	indexes, err := loadIndexes(ctx, in, outputs)
	if err != nil {
		return err
	}
	for i, o := range outputs {
		next, stop := iter.Pull2(withKeys(ctx, in, o, indexes[i][0], mergeBufferBytes/int64(len(outputs))))
		defer stop()
		if err := m.add(ctx, &cursor{of: o, order: i, next: next}); err != nil {
			return err
		}
	}
	return m.run(ctx)
}

// unpack replaces each pack (several small outputs, concatenated) by the outputs that it contains. It returns
// those as inline outputs.
func unpack(ctx context.Context, from store.Store, outputs []*workpb.Output) (single []*workpb.Output, _ error) {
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

// withKeys streams the records of one batch's output, including their keys. It reads ahead by about the given
// number of bytes.
func withKeys(ctx context.Context, from store.Store, o *workpb.Output, x index, buffer int64) iter.Seq2[arrow.RecordBatch, error] {
	return func(yield func(arrow.RecordBatch, error) bool) {
		blocks := readAhead(ctx, from, []span{{o, x.from, x.to}})
		defer blocks.close()
		blocks.pieceBytes = min(max(buffer/2, maxInline), pieceBytes)
		blocks.mostBytes = 2 * blocks.pieceBytes
		whole := io.MultiReader(bytes.NewReader(x.head), io.LimitReader(blocks, x.to-x.from), bytes.NewReader(outputEnd))
		records(ctx, o, func(ctx context.Context) (*output.Reader, error) {
			return output.NewReader(ctx, from, o.GetObject(), whole, x.from-int64(len(x.head))), nil
		})(yield)
	}
}

// cursor points to the next row of one of a merge's inputs.
type cursor struct {
	of    *workpb.Output
	order int // the position of this input among all inputs
	next  func() (arrow.RecordBatch, error, bool)

	frame    arrow.RecordBatch
	keys     *keyColumn
	rowBytes int
	source   int // the frame's index in merger.frames, or -1

	row int
	key []byte
}

// load moves to the next frame that has rows, and reports whether there is one.
func (c *cursor) load(ctx context.Context) (bool, error) {
	for {
		frame, err, more := c.next()
		if !more || err != nil {
			return false, err
		}
		// No Release is needed, because the garbage collector frees the frame.
		frame.Retain()
		c.keys, err = keysOf(frame)
		if err != nil {
			return false, damaged(ctx, c.of, err.Error())
		}
		c.frame = frame
		if frame.NumRows() > 0 {
			c.rowBytes = rowBytes(frame)
			c.source = -1
			c.row = 0
			c.key = c.keys.at(0)
			return true, nil
		}
	}
}

// cursors is a heap, with the next row of the merged output on top.
type cursors []*cursor

func (h cursors) Len() int      { return len(h) }
func (h cursors) Swap(i, j int) { h[i], h[j] = h[j], h[i] }
func (h *cursors) Push(c any)   { *h = append(*h, c.(*cursor)) }

func (h cursors) Less(i, j int) bool {
	order := bytes.Compare(h[i].key, h[j].key)
	return order < 0 || order == 0 && h[i].order < h[j].order
}

func (h *cursors) Pop() any {
	last := (*h)[len(*h)-1]
	*h = (*h)[:len(*h)-1]
	return last
}

// merger is the state of a merge.
type merger struct {
	to       *Writer
	progress func(records, bytes int64)
	inputs   cursors           // the inputs that have rows left
	empty    arrow.RecordBatch // provides the columns if no input has rows

	// These fields describe the next frame to write.
	frames      []arrow.RecordBatch
	excerpts    []excerpt
	rows, bytes int
}

// add opens an input.
func (m *merger) add(ctx context.Context, c *cursor) error {
	hasRows, err := c.load(ctx)
	if !hasRows {
		m.empty = c.frame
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

// run writes all rows of the inputs.
func (m *merger) run(ctx context.Context) error {
	if len(m.inputs) == 0 && m.empty != nil {
		return m.to.WriteRecords(m.empty)
	}
	for len(m.inputs) > 0 {
		m.take(m.inputs[0])
		if err := m.advance(ctx); err != nil {
			return err
		}
		if full := m.rows == vectorRows || m.bytes >= keyedFrameBytes; full || len(m.inputs) == 0 {
			if err := m.flush(); err != nil {
				return err
			}
		}
	}
	return nil
}

// take adds a cursor's row to the next frame.
func (m *merger) take(c *cursor) {
	if c.source < 0 {
		c.source = len(m.frames)
		m.frames = append(m.frames, c.frame)
	}
	if last := len(m.excerpts) - 1; last >= 0 && m.excerpts[last].source == c.source {
		m.excerpts[last].to++
	} else {
		m.excerpts = append(m.excerpts, excerpt{c.source, c.row, c.row + 1})
	}
	m.rows++
	m.bytes += c.rowBytes
}

// advance moves the first cursor to its next row.
func (m *merger) advance(ctx context.Context) error {
	c := m.inputs[0]
	c.row++
	if c.row < len(c.keys.numbers) && c.keys.numbers[c.row] == c.keys.numbers[c.row-1] {
		return nil // the partition is the same, so the cursor stays first
	}
	if c.row < int(c.frame.NumRows()) {
		c.key = c.keys.at(c.row)
	} else if hasRows, err := c.load(ctx); !hasRows {
		heap.Pop(&m.inputs)
		return err
	}
	heap.Fix(&m.inputs, 0)
	return nil
}

// flush writes the next frame.
func (m *merger) flush() error {
	frame, err := gather(m.frames, m.excerpts)
	if err != nil {
		return err
	}
	m.progress(int64(m.rows), int64(m.bytes))
	m.frames = nil
	m.excerpts = m.excerpts[:0]
	m.rows = 0
	m.bytes = 0
	for _, c := range m.inputs {
		c.source = -1
	}
	return m.to.WriteRecords(frame)
}
