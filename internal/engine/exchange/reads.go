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

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/store/output"
)

// tailBytes is how much of an object's end is read for its index. A longer index takes a second read.
const tailBytes = 64 << 10

// Share is a batch's part of an exchange: the partitions [From, To) of Partitions.
type Share struct{ From, To, Partitions int64 }

// Reader opens the reads of one stage. It keeps the indexes of partitioned reads, because every batch needs
// them. Its zero value is ready, and it is safe for use by several goroutines.
type Reader struct {
	mu    sync.Mutex
	known map[string]*catalog // by mode, number of partitions and outputs
}

// catalog has the indexes of some keyed outputs.
type catalog struct {
	turn    chan struct{} // full while an attempt loads or reads the fields below
	indexes [][]index     // for each output; nil until they are loaded
	bounds  [][]byte      // of the partitions
}

// Open returns a batch's part of the outputs that its lease lists for a read.
func (r *Reader) Open(ctx context.Context, from store.Store, read *pb.Read, outputs []*pb.Output, share Share) (processor.Read, error) {
	opened := Whole(from, outputs)
	if opened.Table = read.GetTable(); opened.Table != "" && len(outputs) > 0 && !slices.ContainsFunc(outputs, notArrow) {
		opened.Parts = []processor.Part{joinedPart(from, outputs)}
	}
	var err error
	switch mode := read.GetMode(); mode {
	case pb.ReadMode_READ_MODE_HASH, pb.ReadMode_READ_MODE_RANGE:
		opened.Parts, err = r.partition(ctx, from, outputs, mode, share)
	case pb.ReadMode_READ_MODE_ALL, pb.ReadMode_READ_MODE_UNSPECIFIED:
		opened.Broadcast = digest(outputs)
	}
	return opened, err
}

// Whole returns a read of all records of some outputs.
func Whole(from store.Store, outputs []*pb.Output) processor.Read {
	read := processor.Read{Parts: Parts(from, outputs)}
	read.Bytes, read.Records = totals(outputs)
	return read
}

// Slice returns a read of the records [first, end) of some Arrow outputs, as one part.
func Slice(from store.Store, outputs []*pb.Output, first, end int64) processor.Read {
	bytes, records := totals(outputs)
	part := processor.Part{Rows: end - first, Bytes: bytes / max(records, 1) * (end - first)}
	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			at := int64(0)
			for _, whole := range Parts(from, outputs) {
				for batch, err := range whole.Records(ctx) {
					if err != nil {
						yield(nil, err)
						return
					}
					begin, stop := max(first-at, 0), min(end-at, batch.NumRows())
					wanted := begin < stop || records == 0 // an empty batch has the columns
					if at += batch.NumRows(); wanted && !yield(batch.NewSlice(begin, stop), nil) || at >= end {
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

func totals(outputs []*pb.Output) (bytes, records int64) {
	for _, o := range outputs {
		bytes, records = bytes+o.GetBytes(), records+o.GetRecords()
	}
	return bytes, records
}

// digest identifies a list of outputs. An object's name is never used again.
func digest(outputs []*pb.Output) string {
	h := sha256.New()
	for _, o := range outputs {
		fmt.Fprintf(h, "%q %d ", o.GetObject(), len(o.GetData()))
		h.Write(o.GetData())
	}
	return hex.EncodeToString(h.Sum(nil))
}

func isKeyed(o *pb.Output) bool { return o.GetKind() == pb.OutputKind_OUTPUT_KIND_KEYED }

func notArrow(o *pb.Output) bool { return o.GetKind() != pb.OutputKind_OUTPUT_KIND_ARROW }

// partition returns the records of a share as one part.
func (r *Reader) partition(ctx context.Context, from store.Store, outputs []*pb.Output, mode pb.ReadMode, share Share) ([]processor.Part, error) {
	switch {
	case share.From < 0 || share.From >= share.To || share.To > share.Partitions || share.Partitions > api.MaxPartitions:
		return nil, processor.Fatal("the plan is invalid: a batch reads the partitions %d to %d of %d", share.From, share.To, share.Partitions)
	case slices.ContainsFunc(outputs, func(o *pb.Output) bool { return !isKeyed(o) }):
		return nil, processor.Fatal("the plan is invalid: a stage reads partitions of outputs that have no keys")
	case len(outputs) == 0:
		return nil, nil
	}
	indexes, bounds, err := r.catalog(fmt.Sprint(mode, share.Partitions, " ", digest(outputs))).load(ctx, from, outputs, mode, share.Partitions)
	if err != nil {
		return nil, err
	}
	keys := keyRange{bounds[share.From], bounds[share.To]}
	segments, spans := keys.segments(outputs, indexes)
	part := processor.Part{Whole: true, Records: func(ctx context.Context) processor.Records { return keys.records(ctx, from, segments, spans) }}
	size, rows := totals(outputs)
	part.Bytes, part.Rows = share.of(size), share.of(rows)
	return []processor.Part{part}, nil
}

// of returns the share's part of a total. The parts of all shares add up to the total.
func (s Share) of(total int64) int64 {
	before := func(p int64) int64 { return total/s.Partitions*p + total%s.Partitions*p/s.Partitions }
	return before(s.To) - before(s.From)
}

func (r *Reader) catalog(key string) *catalog {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.known == nil {
		r.known = map[string]*catalog{}
	}
	if r.known[key] == nil {
		r.known[key] = &catalog{turn: make(chan struct{}, 1)}
	}
	return r.known[key]
}

// load returns the outputs' indexes, and the bounds of their partitions. After a failure, the next attempt
// tries again.
func (c *catalog) load(ctx context.Context, from store.Store, outputs []*pb.Output, mode pb.ReadMode, partitions int64) (_ [][]index, _ [][]byte, err error) {
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	case <-ctx.Done():
		return nil, nil, context.Cause(ctx)
	}
	if c.indexes != nil {
		return c.indexes, c.bounds, nil
	}
	indexes, err := loadIndexes(ctx, from, outputs)
	if err != nil {
		return nil, nil, err
	}
	if mode == pb.ReadMode_READ_MODE_RANGE {
		c.bounds = quantiles(indexes, partitions)
	} else if c.bounds, err = numberBounds(indexes, partitions); err != nil {
		return nil, nil, err
	}
	c.indexes = indexes
	return c.indexes, c.bounds, nil
}

// numberBounds returns the bounds of n numbered partitions. It fails if records would be in none of them.
func numberBounds(indexes [][]index, n int64) (bounds [][]byte, err error) {
	for p := range n + 1 {
		bounds = append(bounds, numberKey(p))
	}
	for _, x := range slices.Concat(indexes...) {
		x.each(func(_ int64, b block) {
			if last := b.keys[len(b.keys)-1]; len(last) != len(bounds[n]) || !below(last, bounds[n]) {
				err = processor.Fatal("the plan is invalid: a stage has %d partitions, but its input has the key 0x%x", n, last)
			}
		})
	}
	return bounds, err
}

// loadIndexes reads the indexes of several outputs at once.
func loadIndexes(ctx context.Context, from store.Store, outputs []*pb.Output) ([][]index, error) {
	indexes := make([][]index, len(outputs))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(readsAhead)
	for i, o := range outputs {
		load := loadIndex
		if o.GetCount() > 1 {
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
func loadIndex(ctx context.Context, from store.Store, o *pb.Output) ([]index, error) {
	size := sizeOf(o)
	tail, err := span{o, max(size-tailBytes, 0), size}.load(ctx, from)
	if err != nil {
		return nil, err
	}
	x, err := readIndex(ctx, from, span{o, 0, size}, tail)
	return []index{x}, err
}

// loadPackIndexes reads the indexes of a pack's outputs.
func loadPackIndexes(ctx context.Context, from store.Store, o *pb.Output) ([]index, error) {
	members, err := loadPack(ctx, from, o, nil)
	if err != nil {
		return nil, err
	}
	indexes := make([]index, len(members))
	for i, m := range members {
		if indexes[i], err = readIndex(ctx, from, m.span, m.data); err != nil {
			return nil, err
		}
	}
	return indexes, nil
}

// keyedPart returns all records of keyed outputs as one part.
func keyedPart(from store.Store, outputs []*pb.Output) processor.Part {
	part, all := processor.Part{Whole: true}, keyRange{nil, afterAll}
	part.Bytes, part.Rows = totals(outputs)
	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			indexes, err := loadIndexes(ctx, from, outputs)
			if err != nil {
				yield(nil, err)
				return
			}
			segments, spans := all.segments(outputs, indexes)
			all.records(ctx, from, segments, spans)(yield)
		}
	}
	return part
}

// joinedPart returns outputs of records as one part, which reads ahead over their objects.
func joinedPart(from store.Store, outputs []*pb.Output) processor.Part {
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

// yieldOutput reads the records of an output or a pack from its content. It reports whether to go on.
func yieldOutput(ctx context.Context, from store.Store, o *pb.Output, content io.Reader, yield func(arrow.RecordBatch, error) bool) bool {
	yieldAll := func(one *output.Reader) bool {
		for batch, err := range records(ctx, o, func(context.Context) (*output.Reader, error) { return one, nil }) {
			if !yield(batch, err) || err != nil {
				return false
			}
		}
		return true
	}
	if o.GetCount() <= 1 {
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
