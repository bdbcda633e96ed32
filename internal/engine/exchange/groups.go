package exchange

import (
	"bytes"
	"context"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// Group runs a GroupStep. It reads rows that are sorted by key, and writes one record for each group of rows with
// the same key.
func Group(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	g := &grouper{out: out}
	defer g.release()
	for batch, err := range format.InputRecords(ctx, a, in) {
		if err == nil && batch.NumRows() > 0 {
			err = g.add(batch)
		}
		if err != nil {
			return err
		}
	}
	return g.flush()
}

// grouper holds sorted rows until their groups are complete.
type grouper struct {
	out     processor.Output
	batches []arrow.RecordBatch
	rows    []excerpt // the held rows, as excerpts of batches
	count   int64     // the number of held rows
	starts  []int64   // where each group starts among the held rows
	key     []byte    // the key of the last row
}

// add writes the groups that end within a batch. It holds back the last group, which may continue in the next
// batch.
func (g *grouper) add(batch arrow.RecordBatch) error {
	keys, ok := batch.Column(int(batch.NumCols()) - 1).(*array.Binary)
	if !ok {
		return processor.Fatal("the plan is invalid: the records of groups have no key")
	}
	last := -1 // the row at which the last group starts
	for i := range keys.Len() {
		if len(g.starts) == 0 || !bytes.Equal(keys.Value(i), g.key) {
			g.starts = append(g.starts, g.count+int64(i))
			g.key = append(g.key[:0], keys.Value(i)...)
			last = i
		}
	}
	if last >= 0 {
		g.hold(batch, 0, last)
		g.starts = g.starts[:len(g.starts)-1]
		if err := g.flush(); err != nil {
			return err
		}
		g.starts = []int64{0}
	}
	g.hold(batch, max(last, 0), keys.Len())
	return nil
}

func (g *grouper) hold(batch arrow.RecordBatch, from, to int) {
	batch.Retain()
	g.rows = append(g.rows, excerpt{len(g.batches), from, to})
	g.batches = append(g.batches, batch)
	g.count += int64(to - from)
}

// flush writes a record for each group that is held.
func (g *grouper) flush() error {
	defer g.release()
	if g.count == 0 {
		return nil
	}
	all, err := gather(g.batches, g.rows)
	if err != nil {
		return err
	}
	n := all.NumCols() - 1
	rows := array.RecordToStructArray(array.NewRecordBatch(arrow.NewSchema(all.Schema().Fields()[:n], nil), all.Columns()[:n], g.count))
	offsets := memory.NewBufferBytes(arrow.GetBytes(append(slices.Clone(g.starts), g.count)))
	field := arrow.Field{Name: "group", Type: arrow.LargeListOf(rows.DataType())}
	groups := array.MakeFromData(array.NewData(
		field.Type, len(g.starts), []*memory.Buffer{nil, offsets}, []arrow.ArrayData{rows.Data()}, 0, 0,
	))
	return g.out.WriteRecords(array.NewRecordBatch(arrow.NewSchema([]arrow.Field{field}, nil), []arrow.Array{groups}, int64(groups.Len())))
}

func (g *grouper) release() {
	for _, batch := range g.batches {
		batch.Release()
	}
	g.batches = nil
	g.rows = nil
	g.count = 0
}

// Ungroup takes a batch that Group has written, and returns the rows of its first group. The caller releases the
// result.
func Ungroup(batch arrow.RecordBatch) arrow.RecordBatch {
	groups := batch.Column(0).(*array.LargeList)
	all := array.RecordFromStructArray(groups.ListValues().(*array.Struct), nil)
	defer all.Release()
	return all.NewSlice(groups.ValueOffsets(0))
}
