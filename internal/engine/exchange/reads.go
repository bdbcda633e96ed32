package exchange

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"io"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"
	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// Share is a batch's part of an exchange: the positions [From, To) out of Partitions positions in total. Each
// position stands for about the same number of bytes.
type Share struct{ From, To, Partitions int64 }

// Input is one input of a stage: the plan's description of it, and the outputs that the lease lists for it.
type Input struct {
	Read    *workpb.StageRead
	Outputs []*workpb.Output
}

// byKey reports whether the input is divided among batches by key.
func (in Input) byKey() bool {
	return in.Read.GetMode() == workpb.ReadMode_READ_MODE_HASH || in.Read.GetMode() == workpb.ReadMode_READ_MODE_RANGE
}

// Reader opens the inputs of one stage. It caches the indexes of the keyed inputs that it opened last, because
// every batch needs them. The zero value is ready to use. A Reader is safe for concurrent use.
type Reader struct {
	mu     sync.Mutex
	latest *catalog
}

// catalog has the indexes of a stage's keyed inputs.
type catalog struct {
	name string
	turn chan struct{} // acts as a lock: it is full while an attempt loads the fields below
	// link meters the load. It is shared, because other attempts wait for the same load.
	link    linkwait.Meter
	indexes [][][]index // indexed by input, and then by output
	divider divider     // nil until the catalog is loaded
}

// Open returns a batch's part of each input of its stage.
func (r *Reader) Open(ctx context.Context, from store.Store, share Share, inputs ...Input) ([]processor.Read, error) {
	parts, err := r.partition(ctx, from, share, slices.DeleteFunc(slices.Clone(inputs), func(in Input) bool { return !in.byKey() }))
	if err != nil {
		return nil, err
	}
	reads := make([]processor.Read, len(inputs))
	for i, in := range inputs {
		reads[i] = in.whole(from)
		if in.byKey() {
			reads[i].Parts = parts[0]
			parts = parts[1:]
		}
	}
	return reads, nil
}

// whole returns a read of all of the input's outputs.
func (in Input) whole(from store.Store) processor.Read {
	opened := Whole(from, in.Outputs)
	opened.Table = in.Read.GetTable()
	if opened.Table != "" && len(in.Outputs) > 0 && !slices.ContainsFunc(in.Outputs, notArrow) {
		opened.Parts = []processor.Part{joinedPart(from, in.Outputs)}
	}
	if in.Read.GetMode().IsAll() {
		opened.Broadcast = digest(in.Outputs)
	}
	return opened
}

// Whole returns a read of all records of some outputs.
func Whole(from store.Store, outputs []*workpb.Output) processor.Read {
	read := processor.Read{Parts: Parts(from, outputs)}
	read.Bytes, read.Records = totals(outputs)
	return read
}

// Slice returns a read of the records [first, end) of some Arrow outputs, as one part.
func Slice(from store.Store, outputs []*workpb.Output, first, end int64) processor.Read {
	bytes, records := totals(outputs)
	part := processor.Part{Rows: end - first, Bytes: bytes / max(records, 1) * (end - first)}
	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			parts, at := partsFrom(from, outputs, first)
			for _, whole := range parts {
				for batch, err := range whole.Records(ctx) {
					if err != nil {
						yield(nil, err)
						return
					}
					begin := max(first-at, 0)
					stop := min(end-at, batch.NumRows())
					wanted := begin < stop || records == 0 // keep an empty batch, because it carries the schema
					at += batch.NumRows()
					if wanted && !yield(batch.NewSlice(begin, stop), nil) || at >= end {
						return
					}
				}
			}
			if records > 0 {
				yield(nil, processor.Fatal("the outputs of an earlier stage have %d records instead of %d", at, records))
			}
		}
	}
	return processor.Read{Bytes: part.Bytes, Records: part.Rows, Parts: []processor.Part{part}}
}

func totals(outputs []*workpb.Output) (bytes, records int64) {
	for _, o := range outputs {
		bytes += o.GetBytes()
		records += o.GetRecords()
	}
	return bytes, records
}

// digest identifies a list of outputs. Their names are enough for that, because an object's name is never reused.
func digest(outputs []*workpb.Output) string {
	h := sha256.New()
	for _, o := range outputs {
		fmt.Fprintf(h, "%q %d ", o.GetObject(), len(o.GetInlineData()))
		h.Write(o.GetInlineData())
	}
	return hex.EncodeToString(h.Sum(nil))
}

func isKeyed(o *workpb.Output) bool { return o.GetKind() == workpb.OutputKind_OUTPUT_KIND_KEYED }

func notArrow(o *workpb.Output) bool { return o.GetKind() != workpb.OutputKind_OUTPUT_KIND_ARROW }

// partition returns, for each keyed input, the records that belong to a share. The records of an input form one
// part. An input without outputs gets no part.
func (r *Reader) partition(ctx context.Context, from store.Store, share Share, inputs []Input) ([][]processor.Part, error) {
	if len(inputs) == 0 {
		return nil, nil
	}
	if share.From < 0 || share.From >= share.To || share.To > share.Partitions || share.Partitions > jobspec.MaxPartitions {
		return nil, processor.Fatal("the plan is invalid: a batch reads the partitions %d to %d of %d", share.From, share.To, share.Partitions)
	}
	c := r.catalog(inputs, share.Partitions)
	if err := c.load(ctx, from, inputs, share.Partitions); err != nil {
		return nil, err
	}
	parts := make([][]processor.Part, len(inputs))
	for i, in := range inputs {
		if len(in.Outputs) > 0 {
			parts[i] = []processor.Part{sectionsPart(from, in.Outputs, c.indexes[i], c.divider.divide(i, share))}
		}
	}
	return parts, nil
}

// sectionsPart returns some sections of keyed outputs as one part.
func sectionsPart(from store.Store, outputs []*workpb.Output, indexes [][]index, sections []section) processor.Part {
	part := processor.Part{Whole: true}
	size, rows := totals(outputs)
	for _, s := range sections {
		part.Bytes += s.place.of(size)
		part.Rows += s.place.of(rows)
	}
	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			for _, s := range sections {
				segments, spans := s.segments(outputs, indexes)
				for batch, err := range s.records(ctx, from, segments, spans) {
					if !yield(batch, err) || err != nil {
						return
					}
				}
			}
		}
	}
	return part
}

// of returns the portion of a total that falls to this share. The portions of all shares add up to the total.
func (s Share) of(total int64) int64 {
	return portion(total, s.To, s.Partitions) - portion(total, s.From, s.Partitions)
}

// catalog returns the catalog for the given inputs. The catalog may still have to be loaded.
func (r *Reader) catalog(inputs []Input, positions int64) *catalog {
	name := fmt.Sprintln(positions)
	for _, in := range inputs {
		name += fmt.Sprintln(in.Read.GetMode(), in.Read.GetMaySplit(), digest(in.Outputs))
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.latest == nil || r.latest.name != name {
		r.latest = &catalog{name: name, turn: make(chan struct{}, 1)}
	}
	return r.latest
}

// load reads the inputs' indexes once. After a failure, the next attempt tries again.
func (c *catalog) load(ctx context.Context, from store.Store, inputs []Input, positions int64) (err error) {
	defer linkwait.For(ctx, &c.link)()
	ctx = linkwait.With(ctx, &c.link)
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if c.divider != nil {
		return nil
	}
	mode := inputs[0].Read.GetMode()
	byInput := make([][]index, len(inputs))
	c.indexes = make([][][]index, len(inputs))
	for i, in := range inputs {
		switch {
		case in.Read.GetMode() != mode:
			return processor.Fatal("the plan is invalid: a stage reads both by hash and by range")
		case slices.ContainsFunc(in.Outputs, func(o *workpb.Output) bool { return !isKeyed(o) }):
			return processor.Fatal("the plan is invalid: a stage reads partitions of outputs that have no keys")
		}
		c.indexes[i], err = loadIndexes(ctx, from, in.Outputs)
		if err != nil {
			return err
		}
		byInput[i] = slices.Concat(c.indexes[i]...)
	}
	if mode == workpb.ReadMode_READ_MODE_RANGE {
		c.divider = newQuantiles(slices.Concat(byInput...), positions)
		return nil
	}
	hashed, err := newHashes(inputs, byInput)
	if err == nil {
		c.divider = hashed
	}
	return err
}

// loadIndexes reads the indexes of several outputs at once.
func loadIndexes(ctx context.Context, from store.Store, outputs []*workpb.Output) ([][]index, error) {
	indexes := make([][]index, len(outputs))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(readsAhead)
	for i, o := range outputs {
		load := loadIndex
		if o.GetBatchCount() > 1 {
			load = loadPackIndexes
		}
		group.Go(func() (err error) {
			indexes[i], err = load(ctx, from, o)
			return err
		})
	}
	return indexes, group.Wait()
}

// loadIndex reads the index of one batch's output.
func loadIndex(ctx context.Context, from store.Store, o *workpb.Output) ([]index, error) {
	size := sizeOf(o)
	tail, err := span{o, size - min(max(o.GetIndexBytes(), trailerBytes), size, 2*maxIndexBytes), size}.load(ctx, from)
	if err != nil {
		return nil, err
	}
	x, err := readIndex(ctx, from, span{o, 0, size}, tail)
	return []index{x}, err
}

// loadPackIndexes reads the indexes of a pack's outputs.
func loadPackIndexes(ctx context.Context, from store.Store, o *workpb.Output) ([]index, error) {
	members, err := loadPack(ctx, from, o, nil)
	if err != nil {
		return nil, err
	}
	indexes := make([]index, len(members))
	for i, m := range members {
		indexes[i], err = readIndex(ctx, from, m.span, m.data)
		if err != nil {
			return nil, err
		}
	}
	return indexes, nil
}

// keyedPart returns all records of keyed outputs as one part.
func keyedPart(from store.Store, outputs []*workpb.Output) processor.Part {
	part := processor.Part{Whole: true}
	part.Bytes, part.Rows = totals(outputs)
	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			indexes, err := loadIndexes(ctx, from, outputs)
			if err != nil {
				yield(nil, err)
				return
			}
			segments, spans := allKeys.segments(outputs, indexes)
			allKeys.records(ctx, from, segments, spans)(yield)
		}
	}
	return part
}

// joinedPart combines several outputs of records into one part. The part reads ahead, even across the boundaries
// between objects.
func joinedPart(from store.Store, outputs []*workpb.Output) processor.Part {
	part := processor.Part{Whole: true}
	part.Bytes, part.Rows = totals(outputs)
	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			spans := make([]span, len(outputs))
			for i, o := range outputs {
				spans[i] = span{o, 0, sizeOf(o)}
			}
			all := readAhead(ctx, from, spans)
			defer all.close()
			for _, o := range outputs {
				if !yieldOutput(ctx, from, o, io.LimitReader(all, sizeOf(o)), yield) {
					return
				}
			}
		}
	}
	return part
}

// yieldOutput yields the records of an output or a pack, reading the bytes from content. It reports whether the
// caller should continue.
func yieldOutput(
	ctx context.Context,
	from store.Store,
	o *workpb.Output,
	content io.Reader,
	yield func(arrow.RecordBatch, error) bool,
) bool {
	yieldAll := func(one *output.Reader) bool {
		for batch, err := range records(ctx, o, func(context.Context) (*output.Reader, error) { return one, nil }) {
			if !yield(batch, err) || err != nil {
				return false
			}
		}
		return true
	}
	if o.GetBatchCount() <= 1 {
		return yieldAll(output.NewReader(ctx, from, o.GetObject(), content, 0))
	}
	members, err := loadPack(ctx, from, o, content)
	if err != nil {
		yield(nil, err)
		return false
	}
	for _, m := range members {
		if !yieldAll(m.open(ctx, from)) {
			return false
		}
	}
	return true
}
