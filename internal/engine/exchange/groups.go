package exchange

import (
	"bytes"
	"context"
	"slices"
	"sort"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// GroupSortedRows runs a GroupStep. It reads rows that are sorted by their last column, the key, and writes one record
// for each group of rows with the same key. The record's only column is the list of those rows, without the key.
func GroupSortedRows(ctx context.Context, a *processor.Attempt, in processor.Input, out processor.Output) error {
	g := &groupBuffer{out: out}
	defer g.releaseBatches()
	for batch, err := range format.ReadInputRecords(ctx, a, in) {
		if err != nil {
			return err
		}
		if batch.NumRows() == 0 {
			continue
		}
		if err := g.addBatch(batch); err != nil {
			return err
		}
	}
	return g.flushGroups()
}

// groupBuffer holds sorted rows until their groups are complete.
type groupBuffer struct {
	out         processor.Output
	batches     []arrow.RecordBatch
	rowRanges   []rowRange // the held rows, as ranges of batches
	rowCount    int64      // the number of held rows
	groupStarts []int64    // where each group starts among the held rows
	lastKey     []byte     // the key of the last row
}

// addBatch writes the groups that end within a batch. It holds back the last group, which may continue in the next
// batch.
func (g *groupBuffer) addBatch(batch arrow.RecordBatch) error {
	keys, ok := batch.Column(int(batch.NumCols()) - 1).(*array.Binary)
	if !ok {
		return processor.Fatal("the plan is invalid: the records to be grouped have no binary key column")
	}

	lastGroupStart := -1 // -1 if the whole batch continues the previous group
	for i := range keys.Len() {
		if len(g.groupStarts) == 0 || !bytes.Equal(keys.Value(i), g.lastKey) {
			g.groupStarts = append(g.groupStarts, g.rowCount+int64(i))
			g.lastKey = append(g.lastKey[:0], keys.Value(i)...)
			lastGroupStart = i
		}
	}

	// Every group before the last is complete. After they are written, the last group is the only one held.
	if lastGroupStart >= 0 {
		g.retainRows(batch, 0, lastGroupStart)
		g.groupStarts = g.groupStarts[:len(g.groupStarts)-1]
		if err := g.flushGroups(); err != nil {
			return err
		}
		g.groupStarts = []int64{0}
	}
	g.retainRows(batch, max(lastGroupStart, 0), keys.Len())
	return nil
}

func (g *groupBuffer) retainRows(batch arrow.RecordBatch, from, to int) {
	batch.Retain()
	g.rowRanges = append(g.rowRanges, rowRange{len(g.batches), from, to})
	g.batches = append(g.batches, batch)
	g.rowCount += int64(to - from)
}

// flushGroups writes a record for each group that is held.
func (g *groupBuffer) flushGroups() error {
	defer g.releaseBatches()
	if g.rowCount == 0 {
		return nil
	}

	all, err := gatherRows(g.batches, g.rowRanges)
	if err != nil {
		return err
	}

	// Turn the rows into structs, and divide these into one list per group.
	keyIndex := all.NumCols() - 1
	keylessSchema := arrow.NewSchema(all.Schema().Fields()[:keyIndex], nil)
	rows := array.RecordToStructArray(array.NewRecordBatch(keylessSchema, all.Columns()[:keyIndex], g.rowCount))
	offsets := memory.NewBufferBytes(arrow.GetBytes(append(slices.Clone(g.groupStarts), g.rowCount)))
	field := arrow.Field{Name: "group", Type: arrow.LargeListOf(rows.DataType())}
	groups := array.MakeFromData(array.NewData(
		field.Type, len(g.groupStarts), []*memory.Buffer{nil, offsets}, []arrow.ArrayData{rows.Data()}, 0, 0,
	))
	return g.out.WriteRecords(array.NewRecordBatch(arrow.NewSchema([]arrow.Field{field}, nil), []arrow.Array{groups}, int64(groups.Len())))
}

func (g *groupBuffer) releaseBatches() {
	for _, batch := range g.batches {
		batch.Release()
	}
	g.batches = nil
	g.rowRanges = nil
	g.rowCount = 0
}

// GroupRows takes a batch that GroupSortedRows has written, and returns the rows of its groups. The batch must not be
// empty. The caller releases the result.
func GroupRows(batch arrow.RecordBatch) arrow.RecordBatch {
	groups := batch.Column(0).(*array.LargeList)
	all := array.RecordFromStructArray(groups.ListValues().(*array.Struct), nil)
	defer all.Release()
	from, _ := groups.ValueOffsets(0)
	_, to := groups.ValueOffsets(groups.Len() - 1)
	return all.NewSlice(from, to)
}

// CountGroupsWithin takes a batch that GroupSortedRows has written, and estimates how many groups fit into maxBytes,
// starting at the given one. The result is at least 1.
func CountGroupsWithin(batch arrow.RecordBatch, first, maxBytes int) int {
	groups := batch.Column(0).(*array.LargeList)
	rowBytes := int64(groups.ListValues().Data().SizeInBytes())/int64(max(groups.ListValues().Len(), 1)) + 1
	start, _ := groups.ValueOffsets(first)
	return max(1, sort.Search(groups.Len()-first, func(i int) bool {
		_, end := groups.ValueOffsets(first + i)
		return (end-start)*rowBytes > int64(maxBytes)
	}))
}
