package function

import (
	"context"
	"errors"
	"fmt"
	"reflect"
	"strings"
	"sync"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/function/extsort"
)

// This file implements keyed functions, which work like MapReduce with a combiner:
//
//  1. MAP calls the function for each record of a batch, combines the values by key, and writes them sorted by key.
//  2. COMBINE merges several of these sorted streams into one.
//  3. REDUCE merges the remaining streams, and converts the keys and values to the result's columns.
//
// The plan may use a shuffle instead; see exchange.go.

// keyedFunction is a function that emits values under keys.
type keyedFunction[R any, K Key, V any] struct {
	readRecords recordReader[R]
	userFunc    func(ctx context.Context, record R, emit func(K, V)) error
	combine     func(a, b V) V

	codec          extsort.Codec[V]
	resultLayout   *extsort.ResultLayout[V] // the columns of the final result
	aggregatorPool sync.Pool                // idle *extsort.Aggregator values, kept to reuse their memory
}

// initEncoding determines how keys and values are converted to columns, and returns the columns of the values
// between stages, and those of the result.
func (k *keyedFunction[R, K, V]) initEncoding() (intermediate, result []fieldColumn, _ error) {
	v, err := newValueEncoding[V]()
	if err != nil {
		return nil, nil, err
	}

	keyType, keys := newKeyColumnBuilder[K]()
	k.codec = v.intermediateCodec
	k.resultLayout = &extsort.ResultLayout[V]{
		KeyField:     arrow.Field{Name: "key", Type: keyType},
		EncodeKeys:   keys,
		ValueFields:  toArrowFields(v.resultColumns),
		EncodeValues: v.encodeResult,
	}

	result = []fieldColumn{{name: "key", columnCodec: columnCodec{arrowType: keyType}}}
	for _, c := range v.resultColumns {
		if c.name == "key" {
			return nil, nil, fmt.Errorf("a field of the value has the column name key, which is reserved for the key: give it another name in a tag")
		}
		result = append(result, c)
	}
	return v.intermediateColumns, result, nil
}

func (k *keyedFunction[R, K, V]) aggregatorOptions(attempt *attemptState) extsort.Options[V] {
	return extsort.Options[V]{
		Codec: k.codec, Combine: k.combine,
		MemoryBytes: attempt.MemoryBytes, TempDir: attempt.TempDir, Threads: attempt.Threads,
	}
}

// mapToSortedStream calls the function for each record, and writes the emitted keys and values as a sorted stream.
func (k *keyedFunction[R, K, V]) mapToSortedStream(ctx context.Context, attempt *attemptState) error {
	return k.mapAndAggregate(ctx, attempt, attempt.out.WriteRecords)
}

// mapAndAggregate calls the function for each record, and passes the combined values to write, sorted by key.
func (k *keyedFunction[R, K, V]) mapAndAggregate(ctx context.Context, attempt *attemptState, write func(arrow.RecordBatch) error) error {
	aggregator := k.acquireAggregator(k.aggregatorOptions(attempt))
	defer k.releaseAggregator(aggregator)

	r := &keyedEmitBuffer[K, V]{ctx: ctx, write: write, aggregator: aggregator, addToAggregator: newKeyedEmitFunc[K](aggregator)}
	hold := r.addPending
	err := callForEachRecord(ctx, attempt, k.readRecords, r, func(record R) error {
		r.addedBeforeCall = aggregator.AddedCount()
		if !attempt.isCallUndoable {
			return k.userFunc(ctx, record, r.addToAggregator)
		}

		err := k.userFunc(ctx, record, hold)
		// Keep the held values, so that a bad record's values fail the job as they do in an ordinary call.
		// Otherwise the outcome would depend on timing.
		if _, isBad := errors.AsType[*BadRecord](err); isBad {
			unwindOnError(r.commitCall())
		}
		return err
	})
	if err != nil {
		return err
	}
	return r.flush()
}

// keyedEmitBuffer aggregates emitted values by key. A value can't be taken back once it is combined with other values.
// So if a call must be undoable (see undoableCallsPerInterval), its values are held back until it ends.
type keyedEmitBuffer[K Key, V any] struct {
	ctx             context.Context
	write           func(arrow.RecordBatch) error
	aggregator      *extsort.Aggregator[V]
	addToAggregator func(K, V)
	addedBeforeCall int64 // the number of values added before the current call
	pendingKeys     []K
	pendingValues   []V
}

// maxPendingValues limits how many values of one call are held.
const maxPendingValues = 1 << 16

func (r *keyedEmitBuffer[K, V]) addPending(key K, value V) {
	// Copy a string key, because it may point into a buffer that the function reuses.
	if reflect.TypeFor[K]().Kind() == reflect.String {
		text := (*string)(unsafe.Pointer(&key))
		*text = strings.Clone(*text)
	}
	r.pendingKeys = append(r.pendingKeys, key)
	r.pendingValues = append(r.pendingValues, value)
	if len(r.pendingKeys) == maxPendingValues {
		unwindOnError(r.commitCall())
	}
}

func (r *keyedEmitBuffer[K, V]) commitCall() error {
	for i, key := range r.pendingKeys {
		r.addToAggregator(key, r.pendingValues[i])
	}
	r.pendingKeys = r.pendingKeys[:0]
	r.pendingValues = r.pendingValues[:0]
	return r.aggregator.Err()
}

func (r *keyedEmitBuffer[K, V]) rollBackCall() bool {
	r.pendingKeys = r.pendingKeys[:0]
	r.pendingValues = r.pendingValues[:0]
	return r.aggregator.AddedCount() == r.addedBeforeCall
}

func (r *keyedEmitBuffer[K, V]) flush() error {
	return r.aggregator.Finish(r.ctx, r.write)
}

// acquireAggregator returns an empty aggregator. The caller must pass it to releaseAggregator.
func (k *keyedFunction[R, K, V]) acquireAggregator(o extsort.Options[V]) *extsort.Aggregator[V] {
	aggregator, ok := k.aggregatorPool.Get().(*extsort.Aggregator[V])
	if !ok {
		return extsort.NewAggregator(o)
	}
	aggregator.Reset(o)
	return aggregator
}

func (k *keyedFunction[R, K, V]) releaseAggregator(aggregator *extsort.Aggregator[V]) {
	aggregator.Close()
	k.aggregatorPool.Put(aggregator)
}

// emptyResultBatch returns an empty batch with the result's columns.
func (k *keyedFunction[R, K, V]) emptyResultBatch() arrow.RecordBatch {
	return processor.NewEmptyBatch(arrow.NewSchema(append([]arrow.Field{k.resultLayout.KeyField}, k.resultLayout.ValueFields...), nil))
}

// newMergePhase returns the phase that merges sorted streams. If reduce is set, the phase writes the final result.
// Otherwise it writes another sorted stream.
func (k *keyedFunction[R, K, V]) newMergePhase(reduce bool) phaseFunc {
	return func(ctx context.Context, attempt *attemptState) error {
		o := k.aggregatorOptions(attempt)
		if reduce {
			o.ResultLayout = k.resultLayout
		}

		var inputs []processor.Records
		for _, part := range attempt.in.Parts {
			if part.Records == nil {
				return processor.Fatal("function %s can merge only sorted outputs", attempt.functionName)
			}
			inputs = append(inputs, attempt.withReadCounting(part.Records(ctx), part.EstimatedBytes))
		}

		wrote := false
		err := extsort.Merge(ctx, inputs, o, func(batch arrow.RecordBatch) error {
			wrote = true
			return attempt.out.WriteRecords(batch)
		})
		if err != nil || wrote || !reduce {
			return err
		}

		// The result is empty, but later steps still need its columns.
		return attempt.out.WriteRecords(k.emptyResultBatch())
	}
}

// withReadCounting wraps records so that they are counted as they are read.
func (s *attemptState) withReadCounting(records processor.Records, size int64) processor.Records {
	return func(yield func(arrow.RecordBatch, error) bool) {
		for batch, err := range records {
			if err == nil {
				s.ReportRead(batch.NumRows(), 0)
			}
			if !yield(batch, err) {
				return
			}
		}
		s.ReportRead(0, size)
	}
}
