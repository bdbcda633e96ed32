package function

import (
	"errors"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/worker/processor"
)

// gate stands between a function and its attempt. Once it is closed, an abandoned function can
// change nothing.
type gate struct {
	out    processor.Output
	mu     sync.Mutex
	closed bool
}

func (g *gate) close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.closed = true
}

// through calls f if the gate is open.
func (g *gate) through(f func() error) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.closed {
		return errors.New("the attempt was abandoned")
	}
	return f()
}

// Write passes bytes on.
func (g *gate) Write(p []byte) (n int, err error) {
	err = g.through(func() (err error) { n, err = g.out.Write(p); return err })
	return n, err
}

// WriteRecords passes records on.
func (g *gate) WriteRecords(batch arrow.RecordBatch) error {
	return g.through(func() error { return g.out.WriteRecords(batch) })
}

// guard returns a copy of the attempt whose functions go through the gate.
func (g *gate) guard(a *processor.Attempt) *processor.Attempt {
	guarded := *a
	quietly := func(f func()) { _ = g.through(func() error { f(); return nil }) }
	guarded.Read = func(records, bytes int64) { quietly(func() { a.Read(records, bytes) }) }
	guarded.Status = func(text string) { quietly(func() { a.Status(text) }) }
	guarded.Count = func(name string, delta int64) { quietly(func() { a.Count(name, delta) }) }
	guarded.Skip = func(bad *processor.BadRecord) error { return g.through(func() error { return a.Skip(bad) }) }
	return &guarded
}
