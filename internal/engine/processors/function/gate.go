package function

import (
	"errors"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
)

// gate guards a function's access to its attempt. Once the gate is closed, an abandoned function can't change
// anything.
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

// Write forwards bytes to the output if the gate is open.
func (g *gate) Write(p []byte) (n int, err error) {
	err = g.through(func() (err error) { n, err = g.out.Write(p); return err })
	return n, err
}

// WriteRecords forwards records to the output if the gate is open.
func (g *gate) WriteRecords(batch arrow.RecordBatch) error {
	return g.through(func() error { return g.out.WriteRecords(batch) })
}

// The following methods shadow the attempt's functions, and call them through the gate.

// Read adds to the attempt's counts of input records and bytes.
func (e *env) Read(records, bytes int64) {
	_ = e.out.through(func() error { e.Attempt.Read(records, bytes); return nil })
}

// Status sets the attempt's status.
func (e *env) Status(text string) {
	_ = e.out.through(func() error { e.Attempt.Status(text); return nil })
}

// Count adds to a custom counter.
func (e *env) Count(name string, delta int64) {
	_ = e.out.through(func() error { e.Attempt.Count(name, delta); return nil })
}

// Skip reports a bad record.
func (e *env) Skip(bad *processor.BadRecord) error {
	return e.out.through(func() error { return e.Attempt.Skip(bad) })
}

// guarded returns a copy of the attempt whose functions go through the gate.
func (e *env) guarded() *processor.Attempt {
	a := *e.Attempt
	a.Read = e.Read
	a.Status = e.Status
	a.Count = e.Count
	a.Skip = e.Skip
	return &a
}
