package sorted

import (
	"context"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
)

// Gather combines values by key, and spills to disk at its memory limit. It is owned by one goroutine.
type Gather[V any] struct {
	added   int64
	options Options[V]
	table   *table[V]
	limit   int   // the table's memory limit, in bytes
	runs    []run // spilled runs, in source order
	err     error // the first spill error; later values are dropped
}

// minLimit is the least memory that a table gets, in bytes.
const minLimit = 1 << 20

// NewGather returns an empty Gather. The caller must close it.
func NewGather[V any](o Options[V]) *Gather[V] {
	g := &Gather[V]{}
	g.Begin(o)
	return g
}

// Begin prepares a closed Gather for reuse. It keeps the table's memory if that fits the limit.
func (g *Gather[V]) Begin(o Options[V]) {
	// The table gets half of the memory. The other half is for copies while the table grows, and for garbage.
	g.options = o
	g.limit = max(int(o.MemoryBytes/2), minLimit)
	g.err = nil
	if g.table == nil || g.table.bytes() > g.limit {
		g.table = newTable(o)
	}
}

// Add combines a value with the existing value for its key. It copies the key. Failures are reported by Err.
func (g *Gather[V]) Add(key string, value V) {
	g.added++
	if !g.table.add(key, value) {
		g.addSlowly(key, value)
	}
	if g.table.weight > g.limit {
		g.spill()
	}
}

func (g *Gather[V]) addSlowly(key string, value V) {
	if !g.table.grow(len(key), g.limit) {
		g.spill()
		g.table.grow(len(key), g.limit)
	}
	g.table.add(key, value)
}

// AddRecords adds rows that have the columns of a sorted stream. Their keys may be in any order.
func (g *Gather[V]) AddRecords(records processor.Records) error {
	for batch, err := range records {
		if err != nil {
			return err
		}
		if batch.NumRows() == 0 {
			continue
		}
		b, err := newBlock(batch, g.options.Codec)
		if err != nil {
			return err
		}
		for i, value := range b.values {
			g.Add(text(b.key(i)), value)
		}
		b.batch.Release()
		if g.err != nil {
			return g.err
		}
	}
	return nil
}

// Added returns the number of calls to Add so far.
func (g *Gather[V]) Added() int64 { return g.added }

// Err returns the first error.
func (g *Gather[V]) Err() error { return g.err }

// spill writes the table to the disk as a sorted run, and empties it.
func (g *Gather[V]) spill() {
	if g.err == nil {
		var r run
		r, g.err = writeRun(g.options.TempDir, func(out func(arrow.RecordBatch) error) error {
			return g.drain(g.options.sortedForm(), out)
		})
		g.runs = append(g.runs, r)
	}
	g.table.reset()
}

// drain sorts the table and writes it.
func (g *Gather[V]) drain(o Options[V], out func(arrow.RecordBatch) error) error {
	t, write := g.table, o.writer(out)
	t.sort()
	for from := 0; from < len(t.entries); {
		left := t.entries[from:]
		r := newRows(o, len(left), len(left)*prefixBytes+len(t.arena))
		for i := range left {
			if r.full() {
				break
			}
			r.data = t.appendKey(r.data, &left[i])
			r.finishRow(left[i].value)
		}
		if err := write(r); err != nil {
			return err
		}
		from += len(r.values)
	}
	return nil
}

// Finish writes all values, sorted by key. Afterwards, the caller may only call Close.
func (g *Gather[V]) Finish(ctx context.Context, out func(arrow.RecordBatch) error) error {
	if g.err != nil {
		return g.err
	}
	if len(g.runs) == 0 {
		return g.drain(g.options, out)
	}
	g.spill()
	if g.err != nil {
		return g.err
	}
	g.table = nil // free the table's memory for the merge
	inputs := make([]processor.Records, len(g.runs))
	for i, r := range g.runs {
		inputs[i] = r.records()
	}
	return Merge(ctx, inputs, g.options, out)
}

// Close removes the spilled runs.
func (g *Gather[V]) Close() {
	for _, r := range g.runs {
		r.remove()
	}
	g.runs = nil
	if g.table != nil {
		g.table.reset()
	}
}
