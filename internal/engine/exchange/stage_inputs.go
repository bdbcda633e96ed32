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

	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file opens the outputs of earlier stages as the inputs of a batch. A batch reads an input in one of three ways:
//
//   - entirely, as for a broadcast table (ReadAllOutputs);
//   - as a range of record numbers (ReadRecordRange);
//   - by key, in a shuffle. Reader loads the outputs' indexes, a rangeDivider (key_ranges.go) turns the batch's Share
//     into ranges of keys, and keyed_read.go fetches them.
//
// Each input consists of parts, which read nothing until a step iterates over their records.

// Share is a batch's part of an exchange: the positions [From, To) out of Partitions positions in total. Each
// position stands for about the same number of bytes.
type Share struct{ From, To, Partitions int64 }

// Input is one input of a stage: the plan's description of it, and the outputs that the lease lists for it.
type Input struct {
	Read    *workpb.StageRead
	Outputs []*workpb.Output
}

// isPartitionedByKey reports whether the input is divided among batches by key.
func (in Input) isPartitionedByKey() bool {
	return in.Read.GetMode() == workpb.ReadMode_READ_MODE_HASH || in.Read.GetMode() == workpb.ReadMode_READ_MODE_RANGE
}

// Reader opens the inputs of one stage. It caches the indexes of the keyed inputs that it opened last, because
// every batch needs them. The zero value is ready to use. A Reader is safe for concurrent use.
type Reader struct {
	mu            sync.Mutex
	cachedIndexes *indexCache
}

// indexCache has the indexes of a stage's keyed inputs.
type indexCache struct {
	cacheKey string
	loadLock chan struct{} // acts as a lock: it is full while an attempt loads the fields below
	// networkWait meters the load. It is shared, because other attempts wait for the same load.
	networkWait netwait.Meter
	indexes     [][][]outputIndex // indexed by input, and then by output
	divider     rangeDivider      // nil until the indexes are loaded
}

// Open returns a batch's part of each input of its stage.
func (r *Reader) Open(ctx context.Context, from store.Store, share Share, inputs ...Input) ([]processor.UpstreamInput, error) {
	keyedInputs := slices.DeleteFunc(slices.Clone(inputs), func(in Input) bool { return !in.isPartitionedByKey() })
	parts, err := r.openKeyedInputs(ctx, from, share, keyedInputs)
	if err != nil {
		return nil, err
	}

	reads := make([]processor.UpstreamInput, len(inputs))
	for i, in := range inputs {
		reads[i] = in.readAll(from)
		if in.isPartitionedByKey() {
			reads[i].Parts = parts[0]
			parts = parts[1:]
		}
	}
	return reads, nil
}

// readAll returns a read of all of the input's outputs.
func (in Input) readAll(from store.Store) processor.UpstreamInput {
	opened := ReadAllOutputs(from, in.Outputs)
	opened.TableName = in.Read.GetTable()
	// A query reads a table as a whole, so one part that prefetches across the outputs is faster than a part for each.
	if opened.TableName != "" && len(in.Outputs) > 0 && !slices.ContainsFunc(in.Outputs, isNotArrowOutput) {
		opened.Parts = []processor.Part{newConcatenatedPart(from, in.Outputs)}
	}
	if in.Read.GetMode().IsAll() {
		opened.BroadcastID = hashOutputs(in.Outputs)
	}
	return opened
}

// ReadAllOutputs returns a read of all records of some outputs.
func ReadAllOutputs(from store.Store, outputs []*workpb.Output) processor.UpstreamInput {
	read := processor.UpstreamInput{Parts: ToInputParts(from, outputs)}
	read.TotalBytes, read.TotalRecords = totalBytesAndRecords(outputs)
	return read
}

// ReadRecordRange returns a read of the records [first, end) of some Arrow outputs, as one part.
func ReadRecordRange(from store.Store, outputs []*workpb.Output, first, end int64) processor.UpstreamInput {
	bytes, records := totalBytesAndRecords(outputs)
	part := processor.Part{EstimatedRows: end - first, EstimatedBytes: bytes / max(records, 1) * (end - first)}
	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			parts, position := partsFromRecord(from, outputs, first)
			for _, whole := range parts {
				for batch, err := range whole.Records(ctx) {
					if err != nil {
						yield(nil, err)
						return
					}

					begin := max(first-position, 0)
					stop := min(end-position, batch.NumRows())
					wanted := begin < stop || records == 0 // keep an empty batch, because it carries the schema
					position += batch.NumRows()
					if wanted && !yield(batch.NewSlice(begin, stop), nil) || position >= end {
						return
					}
				}
			}
			if records > 0 {
				yield(nil, processor.Fatal("the outputs of an earlier stage have %d records instead of %d", position, records))
			}
		}
	}
	return processor.UpstreamInput{TotalBytes: part.EstimatedBytes, TotalRecords: part.EstimatedRows, Parts: []processor.Part{part}}
}

func totalBytesAndRecords(outputs []*workpb.Output) (bytes, records int64) {
	for _, o := range outputs {
		bytes += o.GetBytes()
		records += o.GetRecords()
	}
	return bytes, records
}

// hashOutputs identifies a list of outputs. Their names are enough for that, because an object's name is never reused.
func hashOutputs(outputs []*workpb.Output) string {
	h := sha256.New()
	for _, o := range outputs {
		fmt.Fprintf(h, "%q %d ", o.GetObject(), len(o.GetInlineData()))
		h.Write(o.GetInlineData())
	}
	return hex.EncodeToString(h.Sum(nil))
}

func isKeyed(o *workpb.Output) bool { return o.GetKind() == workpb.OutputKind_OUTPUT_KIND_KEYED }

func isNotArrowOutput(o *workpb.Output) bool {
	return o.GetKind() != workpb.OutputKind_OUTPUT_KIND_ARROW
}

// openKeyedInputs returns, for each keyed input, the records that belong to a share. The records of an input form one
// part. An input without outputs gets no part.
func (r *Reader) openKeyedInputs(ctx context.Context, from store.Store, share Share, inputs []Input) ([][]processor.Part, error) {
	if len(inputs) == 0 {
		return nil, nil
	}
	if share.From < 0 || share.From >= share.To || share.To > share.Partitions || share.Partitions > jobspec.MaxPartitions {
		return nil, processor.Fatal("the plan is invalid: a batch reads the partitions %d to %d of %d", share.From, share.To, share.Partitions)
	}

	c := r.indexCacheFor(inputs, share.Partitions)
	if err := c.loadOnce(ctx, from, inputs, share.Partitions); err != nil {
		return nil, err
	}

	parts := make([][]processor.Part, len(inputs))
	for i, in := range inputs {
		if len(in.Outputs) > 0 {
			parts[i] = []processor.Part{newKeyRangesPart(from, in.Outputs, c.indexes[i], c.divider.rangesForShare(i, share))}
		}
	}
	return parts, nil
}

// newKeyRangesPart returns some key ranges of keyed outputs as one part.
func newKeyRangesPart(from store.Store, outputs []*workpb.Output, indexes [][]outputIndex, ranges []inputRange) processor.Part {
	part := processor.Part{IsWholeFile: true}
	size, rows := totalBytesAndRecords(outputs)
	for _, r := range ranges {
		part.EstimatedBytes += r.position.portionOf(size)
		part.EstimatedRows += r.position.portionOf(rows)
	}

	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			for _, r := range ranges {
				segments, spans := r.findSegments(outputs, indexes)
				for batch, err := range r.readRecords(ctx, from, segments, spans) {
					if !yield(batch, err) || err != nil {
						return
					}
				}
			}
		}
	}
	return part
}

// portionOf returns the portion of a total that falls to this share. The portions of all shares add up to the total.
func (s Share) portionOf(total int64) int64 {
	return scaleByFraction(total, s.To, s.Partitions) - scaleByFraction(total, s.From, s.Partitions)
}

// indexCacheFor returns the cache for the given inputs, and replaces any cache for other inputs. The caller must then
// call loadOnce.
func (r *Reader) indexCacheFor(inputs []Input, positions int64) *indexCache {
	key := fmt.Sprintln(positions)
	for _, in := range inputs {
		key += fmt.Sprintln(in.Read.GetMode(), in.Read.GetMaySplit(), hashOutputs(in.Outputs))
	}

	r.mu.Lock()
	defer r.mu.Unlock()
	if r.cachedIndexes == nil || r.cachedIndexes.cacheKey != key {
		r.cachedIndexes = &indexCache{cacheKey: key, loadLock: make(chan struct{}, 1)}
	}
	return r.cachedIndexes
}

// loadOnce reads the inputs' indexes once. After a failure, the next attempt tries again.
func (c *indexCache) loadOnce(ctx context.Context, from store.Store, inputs []Input, positions int64) (err error) {
	defer netwait.BeginWaitOnMeter(ctx, &c.networkWait)()
	ctx = netwait.WithMeter(ctx, &c.networkWait)
	select {
	case c.loadLock <- struct{}{}:
		defer func() { <-c.loadLock }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}
	if c.divider != nil {
		return nil
	}

	mode := inputs[0].Read.GetMode()
	byInput := make([][]outputIndex, len(inputs))
	c.indexes = make([][][]outputIndex, len(inputs))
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
		c.divider = newKeyQuantiles(slices.Concat(byInput...), positions)
		return nil
	}
	divider, err := newHashDivider(inputs, byInput)
	if err != nil {
		return err
	}
	c.divider = divider
	return nil
}

// loadIndexes reads the indexes of several outputs at once.
func loadIndexes(ctx context.Context, from store.Store, outputs []*workpb.Output) ([][]outputIndex, error) {
	indexes := make([][]outputIndex, len(outputs))
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentReads)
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
func loadIndex(ctx context.Context, from store.Store, o *workpb.Output) ([]outputIndex, error) {
	size := storedSize(o)
	// Read the expected size of the index, so that one request usually suffices.
	tailBytes := min(max(o.GetIndexBytes(), trailerBytes), size, 2*maxIndexBytes)
	tail, err := outputSpan{o, size - tailBytes, size}.readBytes(ctx, from)
	if err != nil {
		return nil, err
	}
	x, err := readIndex(ctx, from, outputSpan{o, 0, size}, tail)
	return []outputIndex{x}, err
}

// loadPackIndexes reads the indexes of a pack's outputs.
func loadPackIndexes(ctx context.Context, from store.Store, o *workpb.Output) ([]outputIndex, error) {
	members, err := loadPack(ctx, from, o, nil)
	if err != nil {
		return nil, err
	}
	indexes := make([]outputIndex, len(members))
	for i, m := range members {
		indexes[i], err = readIndex(ctx, from, m.outputSpan, m.data)
		if err != nil {
			return nil, err
		}
	}
	return indexes, nil
}

// newKeyedOutputsPart returns all records of keyed outputs as one part.
func newKeyedOutputsPart(from store.Store, outputs []*workpb.Output) processor.Part {
	part := processor.Part{IsWholeFile: true}
	part.EstimatedBytes, part.EstimatedRows = totalBytesAndRecords(outputs)
	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			indexes, err := loadIndexes(ctx, from, outputs)
			if err != nil {
				yield(nil, err)
				return
			}
			segments, spans := allKeys.findSegments(outputs, indexes)
			allKeys.readRecords(ctx, from, segments, spans)(yield)
		}
	}
	return part
}

// newConcatenatedPart combines several outputs of records into one part. The part reads ahead, even across the
// boundaries between objects.
func newConcatenatedPart(from store.Store, outputs []*workpb.Output) processor.Part {
	part := processor.Part{IsWholeFile: true}
	part.EstimatedBytes, part.EstimatedRows = totalBytesAndRecords(outputs)
	part.Records = func(ctx context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) {
			spans := make([]outputSpan, len(outputs))
			for i, o := range outputs {
				spans[i] = outputSpan{o, 0, storedSize(o)}
			}
			all := newPrefetchReader(ctx, from, spans)
			defer all.close()
			for _, o := range outputs {
				if !yieldOutput(ctx, from, o, io.LimitReader(all, storedSize(o)), yield) {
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
	yieldAll := func(one *jobdata.Reader) bool {
		for batch, err := range readOutputRecords(ctx, o, func(context.Context) (*jobdata.Reader, error) { return one, nil }) {
			if !yield(batch, err) || err != nil {
				return false
			}
		}
		return true
	}

	if o.GetBatchCount() <= 1 {
		return yieldAll(jobdata.NewReader(ctx, from, o.GetObject(), content, 0))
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
