package function

import (
	"errors"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	"github.com/millrace/millrace/internal/engine/processor"
)

// outputGate guards a function's access to its attempt. A goroutine can't be killed, so a function that ignores its
// context may keep running after the step has abandoned it. Closing the gate waits for any write in progress, and
// ensures that the function can no longer write output or report progress.
type outputGate struct {
	out      processor.Output
	mu       sync.Mutex
	isClosed bool
}

func (g *outputGate) close() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isClosed = true
}

// runIfOpen calls f if the gate is open.
func (g *outputGate) runIfOpen(f func() error) error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.isClosed {
		return errors.New("the attempt was abandoned")
	}
	return f()
}

// Write forwards bytes to the output if the gate is open.
func (g *outputGate) Write(p []byte) (n int, err error) {
	err = g.runIfOpen(func() (err error) { n, err = g.out.Write(p); return err })
	return n, err
}

// WriteRecords forwards records to the output if the gate is open.
func (g *outputGate) WriteRecords(batch arrow.RecordBatch) error {
	return g.runIfOpen(func() error { return g.out.WriteRecords(batch) })
}

// The following methods shadow the attempt's functions, and call them through the gate.

// ReportRead adds to the attempt's counts of input records and bytes.
func (s *attemptState) ReportRead(records, bytes int64) {
	_ = s.out.runIfOpen(func() error { s.Attempt.ReportRead(records, bytes); return nil })
}

// SetStatus sets the attempt's status.
func (s *attemptState) SetStatus(text string) {
	_ = s.out.runIfOpen(func() error { s.Attempt.SetStatus(text); return nil })
}

// AddToCounter adds to a custom counter.
func (s *attemptState) AddToCounter(name string, delta int64) {
	_ = s.out.runIfOpen(func() error { s.Attempt.AddToCounter(name, delta); return nil })
}

// SkipBadRecord reports a bad record.
func (s *attemptState) SkipBadRecord(bad *processor.BadRecord) error {
	return s.out.runIfOpen(func() error { return s.Attempt.SkipBadRecord(bad) })
}

// gatedAttempt returns a copy of the attempt whose functions go through the gate.
func (s *attemptState) gatedAttempt() *processor.Attempt {
	a := *s.Attempt
	a.ReportRead = s.ReportRead
	a.SetStatus = s.SetStatus
	a.AddToCounter = s.AddToCounter
	a.SkipBadRecord = s.SkipBadRecord
	return &a
}
