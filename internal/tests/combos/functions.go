package combos

import (
	"context"
	"strings"
	"time"

	"github.com/millrace/millrace/worker"
)

// record has the columns that the Go functions read and write. A column that the input lacks is null in the
// output.
type record struct {
	ID *int64     `json:"id"`
	K  *string    `json:"k"`
	N  *int64     `json:"n"`
	X  *float64   `json:"x"`
	B  *bool      `json:"b"`
	TZ *time.Time `json:"tz"`
}

// recordTypes are the types of a record's columns.
var recordTypes = []column{
	{"id", "BIGINT"}, {"k", "VARCHAR"}, {"n", "BIGINT"}, {"x", "DOUBLE"}, {"b", "BOOLEAN"}, {"tz", "TIMESTAMP WITH TIME ZONE"},
}

// total is the aggregate of the records with one key.
type total struct {
	Count int64   `json:"count"`
	N     int64   `json:"n"`
	X     float64 `json:"x"`
	First string  `json:"first"`
}

// Functions returns the Go functions that the jobs name.
func Functions() []worker.Function {
	return []worker.Function{
		worker.Map("same", func(_ context.Context, r record, emit func(record)) error { emit(r); return nil }),
		worker.Map("twice", twice),
		worker.Batch("all", all),
		worker.Keyed("totals", totals, add),
		worker.Map("double", func(_ context.Context, line string, emit func(string)) error {
			emit(strings.ReplaceAll(line, "a", "aa"))
			return nil
		}),
		worker.Keyed("words", words, func(a, b int64) int64 { return a + b }),
	}
}

// twice emits each record twice, the second time without its key.
func twice(_ context.Context, r record, emit func(record)) error {
	emit(r)
	r.K = nil
	emit(r)
	return nil
}

func all(_ context.Context, batch *worker.Input[record], emit func(record)) error {
	for r := range batch.All() {
		emit(r)
	}
	return nil
}

func totals(_ context.Context, r record, emit func(string, total)) error {
	if r.K == nil {
		return nil
	}
	t := total{Count: 1, First: *r.K}
	if r.N != nil {
		t.N = *r.N
	}
	if r.X != nil {
		t.X = *r.X
	}
	emit(*r.K, t)
	return nil
}

func add(a, b total) total { return total{a.Count + b.Count, a.N + b.N, a.X + b.X, a.First} }

func words(_ context.Context, line string, emit func(string, int64)) error {
	for word := range strings.SplitSeq(line, " ") {
		emit(word, 1)
	}
	return nil
}
