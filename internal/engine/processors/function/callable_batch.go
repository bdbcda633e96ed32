package function

import (
	"bytes"
	"context"
	"errors"
	"os"
	"sync"
	"sync/atomic"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A Batch function serves calls by emitting one value for each item, in order. If it fails, the bundle is halved until the
// bad item is alone.
//
// Halving isn't enough for a function that emits another number of values, because its count may be right by chance. For
// example, a function that counts words emits three values for a, a, b and c, and then two for the half b and c, in any
// order. Once a function has shown that its values don't correspond to its items, it therefore receives each item alone.

// batchCallable calls a Batch function for the items of a bundle.
type batchCallable[R, O any] struct {
	*itemCodec[R, O]
	userFunc      func(ctx context.Context, batch *Input[R], emit func(O)) error
	tempDir       string
	hasMiscounted atomic.Bool // the function has emitted values that didn't correspond to its items
}

// batchItem is an item that may take part in several tries.
type batchItem struct {
	*workpb.CallItem
	isReported bool
}

var errMustRunAlone = errors.New("the function receives each item alone")

func (c *batchCallable[R, O]) runBundle(ctx context.Context, bundle processor.CallBundle) {
	items := make([]*batchItem, len(bundle.GetItems()))
	for i, item := range bundle.GetItems() {
		items[i] = &batchItem{CallItem: item}
	}
	processor.RunHalving(items, func(part []*batchItem) error { return c.tryItems(ctx, bundle, part) }, func(item *batchItem, err error) {
		bundle.Report(&workpb.ItemOutcome{Id: item.GetId(), Outcome: newFailedOutcome(err)})
	})
}

// tryItems calls the function once, and reports the outcomes if it succeeds. In any case, it reports the items that are
// cancelled or can't be decoded.
func (c *batchCallable[R, O]) tryItems(ctx context.Context, bundle processor.CallBundle, items []*batchItem) error {
	if len(items) > 1 && c.hasMiscounted.Load() {
		return errMustRunAlone
	}

	records := make([]R, 0, len(items))
	outcomes := make([]*workpb.ItemOutcome, 0, len(items))
	for _, item := range items {
		if item.isReported {
			continue
		}
		outcome := &workpb.ItemOutcome{Id: item.GetId()}
		if !bundle.IsCancelled(item.GetId()) {
			// Decode the item anew for each try, because the function may change its records.
			data := item.GetData()
			if c.itemEncoding == callspec.Bytes && len(items) > 1 {
				data = bytes.Clone(data)
			}
			record, err := c.decodeItem(data, item.GetEncoding())
			if err == nil {
				records = append(records, record)
				outcomes = append(outcomes, outcome)
				continue
			}
			outcome.Outcome = newFailedOutcome(err)
		}
		item.isReported = true
		bundle.Report(outcome)
	}
	if len(records) == 0 {
		return nil
	}

	results, err := c.callWithRecords(ctx, records)
	if err != nil {
		return err
	}
	for i, result := range results {
		outcomes[i].Outcome = result
	}
	bundle.Report(outcomes...)
	return nil
}

// callWithRecords calls the function, and returns one outcome for each record.
func (c *batchCallable[R, O]) callWithRecords(ctx context.Context, records []R) ([]*pb.CallOutcome, error) {
	var (
		mu           sync.Mutex
		outcomes     = make([]*pb.CallOutcome, 0, len(records))
		emittedCount int
		isAhead      bool // a value was emitted before its record was read, so it belongs to another
		readCount    atomic.Int64
	)
	emit := func(value O) {
		mu.Lock()
		defer mu.Unlock()
		emittedCount++
		isAhead = isAhead || int64(emittedCount) > readCount.Load()
		if emittedCount > len(records) {
			return
		}
		if data, err := c.encodeValue(value); err != nil {
			outcomes = append(outcomes, newFailedOutcome(err))
		} else {
			outcomes = append(outcomes, &pb.CallOutcome{Values: [][]byte{data}, Encoding: c.valueEncoding})
		}
	}

	attempt, removeTempDir := c.newAttemptState()
	defer removeTempDir()
	input := &Input[R]{ctx: ctx, attempt: attempt, readRecords: func(_ context.Context, _ *attemptState, each func(R) error) error {
		for i, record := range records {
			readCount.Store(max(readCount.Load(), int64(i+1)))
			if err := each(record); err != nil {
				return err
			}
		}
		return nil
	}}
	if err := c.callUserCode(func() error { return c.userFunc(ctx, input, emit) }); err != nil {
		return nil, err
	}

	mu.Lock()
	defer mu.Unlock()
	if emittedCount != len(records) || isAhead && len(records) > 1 {
		c.hasMiscounted.Store(true)
		return nil, processor.Fatal("function %s emitted %d values for the item; to serve calls, a Batch function must emit exactly one value "+
			"for each item, in order, whereas a Map function may emit any number", c.functionName, emittedCount)
	}
	return outcomes, nil
}

// newAttemptState returns what an Input needs in a call, which has no job.
func (c *batchCallable[R, O]) newAttemptState() (_ *attemptState, removeTempDir func()) {
	var folder string
	attempt := &processor.Attempt{
		AttemptNumber: 1,
		AddToCounter:  func(string, int64) {},
		SetStatus:     func(string) {},
		TempDir: sync.OnceValues(func() (_ string, err error) {
			folder, err = os.MkdirTemp(c.tempDir, "call-")
			return folder, err
		}),
	}
	// If the folder can't be removed now, it goes with the worker's folder. RemoveAll ignores an empty path.
	return &attemptState{Attempt: attempt, functionName: c.functionName, currentOffset: -1}, func() { _ = os.RemoveAll(folder) }
}
