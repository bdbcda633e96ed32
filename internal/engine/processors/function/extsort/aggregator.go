package extsort

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
)

// Aggregator combines values by key, and spills to disk at its memory limit. It is owned by one goroutine.
//
// Values are combined in a hash table. When the table is full, it is sorted and written to a file, called a run, and
// starts again empty. Finish merges the runs. Because the runs are in source order, the values of each key are always
// combined in the order in which they were added.
type Aggregator[V any] struct {
	addedCount      int64
	options         Options[V]
	table           *hashTable[V]
	tableLimitBytes int        // the table's memory limit, in bytes
	spilledRuns     []spillRun // spilled runs, in source order
	spillErr        error      // the first spill error; later values are dropped
}

// minTableLimitBytes is the least memory that a table gets, in bytes.
const minTableLimitBytes = 1 << 20

// NewAggregator returns an empty Aggregator. The caller must close it.
func NewAggregator[V any](o Options[V]) *Aggregator[V] {
	a := &Aggregator[V]{}
	a.Reset(o)
	return a
}

// Reset prepares a closed Aggregator for reuse. It keeps the table's memory if that fits the limit.
func (a *Aggregator[V]) Reset(o Options[V]) {
	// The table gets half of the memory. The other half is for copies while the table grows, and for garbage.
	a.options = o
	a.tableLimitBytes = max(int(o.MemoryBytes/2), minTableLimitBytes)
	a.spillErr = nil
	if a.table == nil || a.table.memoryBytes() > a.tableLimitBytes {
		a.table = newHashTable(o)
	}
}

// Add combines a value with the existing value for its key. It copies the key. Failures are reported by Err.
func (a *Aggregator[V]) Add(key string, value V) {
	a.addedCount++
	if !a.table.tryAdd(key, value) {
		a.growOrSpillAndAdd(key, value)
	}
	if a.table.valueHeapBytes > a.tableLimitBytes {
		a.spill()
	}
}

// growOrSpillAndAdd adds a new key to a full table. An empty table may exceed the memory limit, so there is room for
// the key after a spill.
func (a *Aggregator[V]) growOrSpillAndAdd(key string, value V) {
	if !a.table.tryGrow(len(key), a.tableLimitBytes) {
		a.spill()
		a.table.tryGrow(len(key), a.tableLimitBytes)
	}
	a.table.tryAdd(key, value)
}

// AddRecords adds rows that have the columns of a sorted stream. Their keys may be in any order.
func (a *Aggregator[V]) AddRecords(records processor.Records) error {
	for batch, err := range records {
		if err != nil {
			return err
		}
		if batch.NumRows() == 0 {
			continue
		}

		b, err := decodeBatch(batch, a.options.Codec)
		if err != nil {
			return err
		}
		for i, value := range b.values {
			a.Add(unsafeString(b.key(i)), value)
		}
		b.batch.Release()
		if a.spillErr != nil {
			return a.spillErr
		}
	}
	return nil
}

// AddedCount returns the number of calls to Add so far.
func (a *Aggregator[V]) AddedCount() int64 { return a.addedCount }

// Err returns the first error.
func (a *Aggregator[V]) Err() error { return a.spillErr }

// spill writes the table to the disk as a sorted run, and empties it.
func (a *Aggregator[V]) spill() {
	if a.spillErr == nil {
		var r spillRun
		r, a.spillErr = writeSpillRun(a.options.TempDir, func(out func(arrow.RecordBatch) error) error {
			return a.sortAndWriteTable(a.options.withoutResultLayout(), out)
		})
		a.spilledRuns = append(a.spilledRuns, r)
	}
	a.table.reset()
}

// sortAndWriteTable sorts the table and writes it.
func (a *Aggregator[V]) sortAndWriteTable(o Options[V], out func(arrow.RecordBatch) error) error {
	t, write := a.table, o.newBatchWriter(out)
	t.sort()

	for from := 0; from < len(t.entries); {
		left := t.entries[from:]
		builder := newBatchBuilder(o, len(left), len(left)*keyPrefixBytes+len(t.keySuffixArena))
		for i := range left {
			if builder.isFull() {
				break
			}
			builder.keyBytes = t.appendKey(builder.keyBytes, &left[i])
			builder.finishRow(left[i].value)
		}
		if err := write(builder); err != nil {
			return err
		}
		from += len(builder.values)
	}
	return nil
}

// Finish writes all values, sorted by key. Afterwards, the caller may only call Close.
func (a *Aggregator[V]) Finish(ctx context.Context, out func(arrow.RecordBatch) error) error {
	if a.spillErr != nil {
		return a.spillErr
	}
	if len(a.spilledRuns) == 0 {
		return a.sortAndWriteTable(a.options, out)
	}

	a.spill()
	if a.spillErr != nil {
		return a.spillErr
	}
	a.table = nil // free the table's memory for the merge
	inputs := make([]processor.Records, len(a.spilledRuns))
	for i, r := range a.spilledRuns {
		inputs[i] = r.records()
	}
	return Merge(ctx, inputs, a.options, out)
}

// Close removes the spilled runs.
func (a *Aggregator[V]) Close() {
	for _, r := range a.spilledRuns {
		r.remove()
	}
	a.spilledRuns = nil
	if a.table != nil {
		a.table.reset()
	}
}
