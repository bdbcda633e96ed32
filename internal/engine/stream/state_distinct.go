package stream

import (
	"strings"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/memory"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processors/chain"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/groupstate"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file implements DISTINCT for a stream. The executors append a binary key to each row. The driver remembers the
// keys that it has seen, and lets only the first row of each key pass to the later steps. To bound the memory, each key
// belongs to a window, and is forgotten when that window closes.

// hasGroups reports whether the stream's state includes GROUP BY groups, rather than only the keys of a DISTINCT.
func (d *driver) hasGroups() bool { return len(d.plan.GetMerge()) > 0 }

// addRowsToState adds the rows of an epoch to the state. If the query has a DISTINCT, only the first row of each key is
// kept. If no GROUP BY follows the DISTINCT, that row also becomes a result, except during a replay.
func (l *leasedDriver) addRowsToState(rows []arrow.RecordBatch) error {
	if l.state.distinctKeys == nil {
		return l.state.addNewRows(l.ctx, rows)
	}
	var output sink.EpochResults
	defer output.Release()
	newRows, err := l.dedupeRows(rows)
	defer newRows.Release()
	switch {
	case err != nil || newRows.IsEmpty():
		return err
	case l.hasGroups():
		if err := l.runPostDistinctSteps(newRows.Records, &output); err != nil {
			return err
		}
		if hasHoppingWindows(l.plan) {
			output.Records = dropClosedHoppingWindows(output.Records, max(l.WindowsClosedBefore, l.MinWindowStart))
		}
		return l.state.addNewRows(l.ctx, output.Records)
	case l.replayTarget != nil:
		return nil
	}
	return l.runPostDistinctSteps(newRows.Records, &l.pendingResults)
}

// dedupeRows returns the rows whose keys are new, and remembers these keys.
func (d *driver) dedupeRows(batches []arrow.RecordBatch) (newRows sink.EpochResults, _ error) {
	// Forget the keys of closed windows, whose new rows are late anyway.
	d.state.distinctKeys.DropWindowsBefore(int64(d.WindowsClosedBefore))

	// If the DISTINCT has an ORDER BY, a key is remembered for as long as the allowed lateness. Otherwise the
	// window is part of the key.
	retentionMicros := d.watermarks.AllowedLateness.Microseconds()
	for _, batch := range batches {
		keys, starts := d.distinctKeyColumns(batch)
		if keys == nil || starts == nil {
			return newRows, processor.Fatal("the rows of a DISTINCT have no key: %v", batch.Schema())
		}

		var ranges [][2]int64
		for i := range batch.NumRows() {
			start := int64(groupstate.NoWindow)
			if starts.IsValid(int(i)) {
				start = starts.Value(int(i))
			}
			if d.state.distinctKeys.Add(start, retentionMicros, keys.Value(int(i))) {
				ranges = addRowToRanges(ranges, i)
			}
		}
		if len(ranges) == 0 {
			continue
		}
		picked, err := selectRowRanges(batch, ranges)
		if err != nil {
			return newRows, err
		}
		newRows.Records = append(newRows.Records, picked)
	}

	// If the state also has a group index, don't fail, because the index moves to DuckDB at its next change.
	if fits := d.state.updateMemoryUsage(); !fits && d.state.groupIndex == nil {
		return newRows, processor.Fatal("the %d keys of DISTINCT don't fit into memory: forget them sooner, "+
			"as in ORDER BY ts with --late 10m, or raise --max-memory", d.state.distinctKeys.Size().Rows)
	}
	return newRows, nil
}

// distinctKeyColumns returns two columns of a batch: each row's DISTINCT key, and the start of each row's window. They
// are nil if the batch lacks them.
func (d *driver) distinctKeyColumns(batch arrow.RecordBatch) (keys *array.Binary, starts *array.Int64) {
	at := int(batch.NumCols()) - 2
	if d.plan.GetWindow() != nil {
		at -= 2 // the event time and the start of the stream's window come last
	}
	if at >= 0 {
		keys, _ = batch.Column(at).(*array.Binary)
		starts, _ = batch.Column(at + 1).(*array.Int64)
	}
	return keys, starts
}

// addRowToRanges adds a row number to a sorted list of half-open ranges. The row must come after all of them.
func addRowToRanges(ranges [][2]int64, row int64) [][2]int64 {
	if len(ranges) == 0 || ranges[len(ranges)-1][1] < row {
		ranges = append(ranges, [2]int64{row, row})
	}
	ranges[len(ranges)-1][1]++
	return ranges
}

// selectRowRanges returns the given half-open ranges of rows as one batch, which the caller releases.
func selectRowRanges(batch arrow.RecordBatch, ranges [][2]int64) (arrow.RecordBatch, error) {
	if len(ranges) == 1 {
		return batch.NewSlice(ranges[0][0], ranges[0][1]), nil
	}
	columns := make([]arrow.Array, batch.NumCols())
	parts := make([]arrow.Array, len(ranges))
	for c, column := range batch.Columns() {
		for i, rows := range ranges {
			parts[i] = array.NewSlice(column, rows[0], rows[1])
		}
		joined, err := array.Concatenate(parts, memory.DefaultAllocator)
		for _, part := range parts {
			part.Release()
		}
		if err != nil {
			return nil, err
		}
		defer joined.Release()
		columns[c] = joined
	}
	return array.NewRecordBatch(batch.Schema(), columns, int64(columns[0].Len())), nil
}

// runPostDistinctSteps runs the steps that follow a DISTINCT.
func (l *leasedDriver) runPostDistinctSteps(rows []arrow.RecordBatch, to *sink.EpochResults) error {
	if len(l.postDistinctSteps) == 0 {
		for _, batch := range rows {
			batch.Retain()
		}
		to.Records = append(to.Records, rows...)
		return nil
	}
	return l.runIsolatingBadRows(l.plan.GetDistinct().GetRows(), l.postDistinctSteps, rows, to)
}

// runIsolatingBadRows runs steps that come after the state, and that process each row independently. If a row makes
// them fail, it finds the row by bisection and dead-letters it.
func (l *leasedDriver) runIsolatingBadRows(
	steps []*workpb.Step, prepared []chain.PreparedStep, rows []arrow.RecordBatch, to *sink.EpochResults,
) error {
	var output sink.EpochResults
	defer output.Release()
	err := l.runPostStateSteps(steps, prepared, iterateBatches(rows), &output)
	if err == nil {
		to.MoveFrom(&output)
		return nil
	}

	failure, mayBeBadRow := asRecordFailure(err, l.attempt.AttemptNumber > 1)
	mayBeBadRow = mayBeBadRow && asOversizedOutput(err) == nil // halves would be collected in the same place
	if !mayBeBadRow || !l.attempt.MaySkipBadRecords || l.ctx.Err() != nil {
		return err
	}

	n := rows[0].NumRows()
	if len(rows) == 1 && n == 1 {
		reason, _, _ := strings.Cut(failure.Error(), "\n") // keep only the first line, to drop the query's text
		return l.attempt.SkipBadRecord(format.NewBadRecord("", -1, rowTextWithoutKeys(rows[0]), reason))
	}

	if len(rows) == 1 {
		rows = []arrow.RecordBatch{rows[0].NewSlice(0, n/2), rows[0].NewSlice(n/2, n)}
		defer rows[0].Release()
		defer rows[1].Release()
	}
	if err := l.runIsolatingBadRows(steps, prepared, rows[:len(rows)/2], to); err != nil {
		return err
	}
	return l.runIsolatingBadRows(steps, prepared, rows[len(rows)/2:], to)
}

// rowTextWithoutKeys returns the text of a batch's first row, without the key columns that a DISTINCT has appended.
func rowTextWithoutKeys(row arrow.RecordBatch) []byte {
	n := 0
	for n < int(row.NumCols()) && !strings.HasPrefix(row.ColumnName(n), "__key") {
		n++
	}
	own := array.NewRecordBatch(arrow.NewSchema(row.Schema().Fields()[:n], nil), row.Columns()[:n], 1)
	defer own.Release()
	return format.FormatRowAsJSON(own, 0)
}
