package stream

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// failedRecord identifies a record within a bundle for which every call has failed.
type failedRecord struct {
	after, bytes int64 // the record's offset in the bundle and its length, in bytes
	step         int   // the number of the step that failed; see queue.Steps
	reason       string
}

// fits reports whether the record lies within a bundle.
func (f *failedRecord) fits(s *bundle) bool {
	_, rest := splitPieces(s.pieces, f.after)
	return f.bytes > 0 && f.bytes <= sizeOf(rest)
}

// callFailure is the failure of a user's program or function. The cause may be an outage rather than a bad record.
type callFailure struct {
	*processor.Failure
	step int
	// calls is set if the step's whole run has failed, rather than a single call. The step doesn't retry such a
	// run itself, so retryRun does.
	calls *processor.Calls
}

// Unwrap returns the failure.
func (f *callFailure) Unwrap() error { return f.Failure }

func (f *callFailure) record(after, bytes int64) *failedRecord {
	return &failedRecord{after, bytes, f.step, protocol.Clip(f.Error(), protocol.MaxProgressBytes)}
}

// callMode says what the steps do with a failed call.
type callMode struct {
	holds   bool // a failed record is retried later, and dead-lettered only after its last try
	last    bool // this is the last try
	hurries bool // failed calls are not retried within the run
}

func modeOf[T any](q *queue.Queue[T], e *queue.Entry[T], holds bool) callMode {
	return callMode{holds: holds, last: e.Try == queue.Last, hurries: q.Hurries(e)}
}

// watch tracks the calls to users' programs and functions during one run of a chain of steps. The steps get the
// watch from their context.
type watch struct {
	callMode
	// locate returns the offset and the size of a failed record in the chain's input. The size is 0 if it can't find
	// the record.
	locate func(*callingStep, processor.Mark) (after, size int64)

	lock      sync.Mutex
	succeeded queue.Steps
	loading   time.Duration // the time spent on starting processes
	failed    *failedRecord // the record at which the run stopped, or which was skipped after its last try
}

type watchKey struct{}

func (w *watch) in(ctx context.Context) context.Context { return context.WithValue(ctx, watchKey{}, w) }

// beforeSkip handles a record for which every call has failed. If the record can be located in the input, the run
// stops at that record and keeps the results so far. That way no successful call has to be repeated.
func (w *watch) beforeSkip(c *callingStep, at processor.Mark, failure *processor.Failure) error {
	w.lock.Lock()
	defer w.lock.Unlock()
	f := &callFailure{Failure: failure, step: c.number()}
	if w.last {
		w.failed = f.record(0, 0)
		return nil
	}
	after, size := w.locate(c, at)
	if size == 0 {
		return f
	}
	w.failed = f.record(after, size)
	return processor.ErrStopped
}

// ran records that a step has run, whether it succeeded, and how long its process took to start.
func (w *watch) ran(c *callingStep, succeeded bool, loading time.Duration) {
	w.lock.Lock()
	defer w.lock.Unlock()
	w.loading += loading
	if succeeded {
		w.succeeded |= 1 << c.number()
	}
}

// mayBeOutage reports whether a failure may be temporary, so that the step could succeed later with the same
// records.
func mayBeOutage(f *processor.Failure) bool {
	return f.Class == pb.OutcomeClass_OUTCOME_CLASS_RETRYABLE || f.Class == pb.OutcomeClass_OUTCOME_CLASS_KILLED_SIGNAL
}

// retryRun retries a run that has failed as a whole, in the same way that other steps retry a single call. It
// returns the last error. The pauses are always short, because the stream holds the records if the retries fail.
func retryRun(ctx context.Context, err error, run func() error) error {
	first, is := errors.AsType[*callFailure](err)
	if !is || first.calls == nil {
		return err
	}
	for retry := 1; retry <= first.calls.Rules().Retries && errors.As(err, new(*callFailure)); retry++ {
		select {
		case <-time.After(first.calls.Pause(retry, false)):
			err = run()
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	first.calls.Retried(1, err == nil)
	return err
}

// locate finds the record that the first step has marked, and returns its offset within pieces and its size, in
// bytes. Both are 0 if the record can't be identified with certainty.
func (e *execution) locate(pieces []sources.Piece, at processor.Mark) (after, size int64) {
	has := hasPlace(at.File, at.Offset)
	i := slices.IndexFunc(pieces, has)
	if i < 0 || slices.ContainsFunc(pieces[i+1:], has) || e.job.GetSpec().GetSource().GetEncoding() != "" {
		return 0, 0
	}
	p := pieces[i]
	before := sizeOf(pieces[:i])
	for _, end := range p.Ends {
		if end.Position-1 == at.Offset {
			return before, int64(end.Bytes)
		}
		before += int64(end.Bytes)
	}
	for n := 0; p.Ends == nil && n < len(p.Text); {
		length := e.dialect.End(p.Text[n:], true)
		if p.From+int64(n) == at.Offset {
			return before + int64(n), int64(length)
		}
		n += length
	}
	return 0, 0
}

// forgetAfter drops the reports of bad records that lie beyond the first n bytes of pieces. The parser runs ahead
// of the calls, so it may have reported records past the point where the run stopped. The next run reports them
// again.
func (e *execution) forgetAfter(pieces []sources.Piece, n int64) {
	_, rest := splitPieces(pieces, n)
	found := len(e.bad)
	e.bad = slices.DeleteFunc(
		e.bad, func(bad *processor.BadRecord) bool { return slices.ContainsFunc(rest, hasPlace(bad.File, bad.Offset)) },
	)
	e.records = max(e.records-int64(found-len(e.bad)), 0)
	e.bytes = n
}

func hasPlace(file string, offset int64) func(sources.Piece) bool {
	return func(p sources.Piece) bool { return p.Name == file && p.From <= offset && offset < p.To }
}

// sizeOf returns the total size of the pieces in bytes.
func sizeOf(pieces []sources.Piece) (n int64) {
	for _, p := range pieces {
		n += int64(len(p.Text))
	}
	return n
}

// splitPieces cuts pieces in two after n bytes, which must be the end of a record. A side without any text is nil.
func splitPieces(pieces []sources.Piece, n int64) (head, tail []sources.Piece) {
	if n == 0 {
		return nil, pieces
	}
	for i, p := range pieces {
		if size := int64(len(p.Text)); n >= size {
			n -= size
		} else if n == 0 {
			return pieces[:i:i], pieces[i:]
		} else {
			first, second := p.Cut(int(n))
			return append(pieces[:i:i], first), append([]sources.Piece{second}, pieces[i+1:]...)
		}
	}
	return pieces, nil
}
