package differential

import (
	"context"
	"strings"
	"time"

	"github.com/millrace/millrace/worker"
)

// This file defines the Go functions that random jobs call. They cover the three kinds of function: per record, per
// batch and keyed. steps.go has the SQL equivalent of each, so change both files together.

// functionRecord has the columns that the Go functions read and write. A column that the input lacks is null in the
// output.
type functionRecord struct {
	ID *int64     `json:"id"`
	K  *string    `json:"k"`
	N  *int64     `json:"n"`
	X  *float64   `json:"x"`
	B  *bool      `json:"b"`
	TZ *time.Time `json:"tz"`
}

// functionRecordColumns are the types of a record's columns.
var functionRecordColumns = []sqlColumn{
	{"id", "BIGINT"}, {"k", "VARCHAR"}, {"n", "BIGINT"}, {"x", "DOUBLE"}, {"b", "BOOLEAN"}, {"tz", "TIMESTAMP WITH TIME ZONE"},
}

// keyTotals is the aggregate of the records with one key.
type keyTotals struct {
	Count    int64   `json:"count"`
	SumN     int64   `json:"n"`
	SumX     float64 `json:"x"`
	FirstKey string  `json:"first"`
}

// Functions returns the Go functions that the jobs name.
func Functions() []worker.Function {
	return []worker.Function{
		worker.Map("same", func(_ context.Context, r functionRecord, emit func(functionRecord)) error { emit(r); return nil }),
		worker.Map("twice", emitTwice),
		worker.Batch("all", emitWholeBatch),
		worker.Keyed("totals", emitKeyTotals, mergeKeyTotals),
		worker.Map("double", func(_ context.Context, line string, emit func(string)) error {
			emit(strings.ReplaceAll(line, "a", "aa"))
			return nil
		}),
		worker.Keyed("words", emitWordCounts, func(a, b int64) int64 { return a + b }),
	}
}

// emitTwice emits each record twice, the second time without its key.
func emitTwice(_ context.Context, r functionRecord, emit func(functionRecord)) error {
	emit(r)
	r.K = nil
	emit(r)
	return nil
}

func emitWholeBatch(_ context.Context, batch *worker.Input[functionRecord], emit func(functionRecord)) error {
	for r := range batch.All() {
		emit(r)
	}
	return nil
}

// emitKeyTotals emits a record's contribution to the totals of its key. It skips records without a key.
func emitKeyTotals(_ context.Context, r functionRecord, emit func(string, keyTotals)) error {
	if r.K == nil {
		return nil
	}

	t := keyTotals{Count: 1, FirstKey: *r.K}
	if r.N != nil {
		t.SumN = *r.N
	}
	if r.X != nil {
		t.SumX = *r.X
	}
	emit(*r.K, t)
	return nil
}

func mergeKeyTotals(a, b keyTotals) keyTotals {
	return keyTotals{a.Count + b.Count, a.SumN + b.SumN, a.SumX + b.SumX, a.FirstKey}
}

func emitWordCounts(_ context.Context, line string, emit func(string, int64)) error {
	for word := range strings.SplitSeq(line, " ") {
		emit(word, 1)
	}
	return nil
}
