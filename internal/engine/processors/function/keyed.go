package function

import (
	"context"
	"errors"
	"reflect"
	"strings"
	"sync"
	"unicode/utf8"
	"unsafe"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/base/strictjson"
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

	codec               extsort.Codec[V]
	intermediateColumns []fieldColumn // the columns of the values between stages
	result              *keyedResult[V]
	aggregatorPool      sync.Pool // idle *extsort.Aggregator values, kept to reuse their memory
}

// initEncoding determines how keys and values are converted to columns.
func (k *keyedFunction[R, K, V]) initEncoding() error {
	v, err := newValueEncoding[V]()
	if err != nil {
		return err
	}
	k.codec = v.intermediateCodec
	k.intermediateColumns = v.intermediateColumns
	k.result, err = newKeyedResult[K](v)
	return err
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

	buffer := newKeyedEmitBuffer[K](ctx, attempt, k.intermediateColumns, aggregator, write)
	e := &emitter[keyValue[K, V]]{attempt: attempt, buffer: buffer}
	emit := func(key K, value V) { e.emit(keyValue[K, V]{key, value}) }
	err := callForEachRecord(ctx, attempt, k.readRecords, e, func(record R) error {
		err := k.userFunc(ctx, record, emit)
		// Keep the values of a record that the function calls bad, so that they fail the job as they do in a fast call.
		// Otherwise the outcome would depend on timing.
		if _, isBad := errors.AsType[*BadRecord](err); isBad && e.badValue == nil {
			unwindOnError(buffer.addPendingToAggregator())
		}
		return e.callOutcome(err)
	})
	if err != nil {
		return err
	}
	return e.flush()
}

type keyValue[K Key, V any] struct {
	key   K
	value V
}

// keyedEmitBuffer aggregates emitted values by key. A value can't be taken back once it is combined with other values,
// so a call's values are held back until it ends. That is skipped for a fast call (see undoableCallsPerInterval), unless
// one of its values may turn out to be bad.
type keyedEmitBuffer[K Key, V any] struct {
	ctx             context.Context
	attempt         *attemptState
	write           func(arrow.RecordBatch) error
	aggregator      *extsort.Aggregator[V]
	addToAggregator func(K, V)
	addedBeforeCall int64 // the number of values added before the current call

	hasStringKeys bool
	checksKeys    bool
	// checkedColumns are the parts of a value whose text must be valid UTF-8.
	checkedColumns []fieldColumn

	pending []keyValue[K, V]
	// pendingKeyText holds copies of the pending string keys, which may point into a buffer that the function reuses.
	pendingKeyText []byte
}

// maxPendingValues limits how many values of one call are held.
const maxPendingValues = 1 << 16

func newKeyedEmitBuffer[K Key, V any](
	ctx context.Context, attempt *attemptState, columns []fieldColumn, aggregator *extsort.Aggregator[V],
	write func(arrow.RecordBatch) error,
) *keyedEmitBuffer[K, V] {
	r := &keyedEmitBuffer[K, V]{
		ctx: ctx, attempt: attempt, write: write, aggregator: aggregator, addToAggregator: newKeyedEmitFunc[K](aggregator),
		addedBeforeCall: aggregator.AddedCount(), hasStringKeys: reflect.TypeFor[K]().Kind() == reflect.String,
	}
	r.checksKeys = r.hasStringKeys && attempt.step.GetChecksUtf8()
	for _, c := range columns {
		// Nested values travel as JSON, so their strings must be valid whatever the output is.
		hasNestedText := strings.Contains(c.jsonShape, reflect.String.String())
		isText := c.jsonShape == "" && c.arrowType.ID() == arrow.STRING
		if hasNestedText || isText && attempt.step.GetChecksUtf8() {
			r.checkedColumns = append(r.checkedColumns, c)
		}
	}
	return r
}

func (r *keyedEmitBuffer[K, V]) add(pair keyValue[K, V]) error {
	if !r.attempt.isCallUndoable && !r.checksKeys && r.checkedColumns == nil {
		r.addToAggregator(pair.key, pair.value)
		return nil
	}

	r.pending = append(r.pending, pair)
	held := &r.pending[len(r.pending)-1]
	if r.hasStringKeys {
		key := (*string)(unsafe.Pointer(&held.key))
		if r.checksKeys && !utf8.ValidString(*key) {
			return newBadValueError("key", strictjson.ErrInvalidUTF8)
		}
		start := len(r.pendingKeyText)
		r.pendingKeyText = append(r.pendingKeyText, *key...)
		*key = unsafe.String(unsafe.SliceData(r.pendingKeyText[start:]), len(*key))
	}
	for i := range r.checkedColumns {
		c := &r.checkedColumns[i]
		if strictjson.HasInvalidText(reflect.NewAt(c.goType, unsafe.Add(unsafe.Pointer(&held.value), c.structOffset)).Elem()) {
			return newBadValueError(c.name, strictjson.ErrInvalidUTF8)
		}
	}

	if len(r.pending) == maxPendingValues {
		return r.addPendingToAggregator()
	}
	return nil
}

func (r *keyedEmitBuffer[K, V]) addPendingToAggregator() error {
	for i := range r.pending {
		r.addToAggregator(r.pending[i].key, r.pending[i].value)
	}
	r.dropPending()
	return r.aggregator.Err()
}

func (r *keyedEmitBuffer[K, V]) dropPending() {
	r.pending = r.pending[:0]
	r.pendingKeyText = r.pendingKeyText[:0]
}

func (r *keyedEmitBuffer[K, V]) commitCall() error {
	err := r.addPendingToAggregator()
	r.addedBeforeCall = r.aggregator.AddedCount()
	return err
}

func (r *keyedEmitBuffer[K, V]) rollBackCall() bool {
	r.dropPending()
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

// newMergePhase returns the phase that merges sorted streams. If reduce is set, the phase writes the final result.
// Otherwise it writes another sorted stream.
func (k *keyedFunction[R, K, V]) newMergePhase(reduce bool) phaseFunc {
	return func(ctx context.Context, attempt *attemptState) error {
		o := k.aggregatorOptions(attempt)
		write := attempt.out.WriteRecords
		if reduce {
			o.ResultLayout, write = k.result.newWriter(attempt)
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
			return write(batch)
		})
		if err != nil || wrote || !reduce {
			return err
		}

		// The result is empty, but later steps still need its columns.
		return write(newEmptyResult(o.ResultLayout))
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
