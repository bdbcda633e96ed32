package store

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
)

// ErrDamaged means that an object differs from what was written. Reading it again won't help.
var ErrDamaged = errors.New("damaged")

// DamageError is the error for a damaged object. It wraps ErrDamaged.
type DamageError struct {
	Object  string // empty for an inline output, which is small enough to be sent in a message
	Problem string // what is wrong, as a sentence such as "it is missing"
}

// Error names the object and its problem.
func (e *DamageError) Error() string {
	if e.Object == "" {
		return fmt.Sprintf("an inline output is %v: %s", ErrDamaged, e.Problem)
	}
	return fmt.Sprintf("the object %s in the store is %v: %s", e.Object, ErrDamaged, e.Problem)
}

// Unwrap returns ErrDamaged.
func (e *DamageError) Unwrap() error { return ErrDamaged }

// ProblemChecksumMismatch is the Problem of an object whose bytes have changed.
const ProblemChecksumMismatch = "it doesn't match its checksum"

// DamageAdvice is the advice at the end of a message that tells a user about damage.
const DamageAdvice = "submit the job again (with a new --key, if it would continue this one); millrace admin store check lists all damage"

type damageContextKey struct{}

// WithDamageRecorder returns a context that records damage. The first DamageError that a read finds under this context
// is stored in the given pointer. The read's own error is not enough, because it may pass through DuckDB or a user's
// program, which can reword or ignore it.
func WithDamageRecorder(ctx context.Context, first *atomic.Pointer[DamageError]) context.Context {
	return context.WithValue(ctx, damageContextKey{}, first)
}

// ReportDamage returns the error for a damaged object. If ctx comes from WithDamageRecorder, it also records the damage
// there.
func ReportDamage(ctx context.Context, object, problem string) error {
	d := &DamageError{object, problem}
	if first, ok := ctx.Value(damageContextKey{}).(*atomic.Pointer[DamageError]); ok {
		first.CompareAndSwap(nil, d)
	}
	return d
}

// ReadVerified is like ReadAll, for bytes that have a checksum. The function isIntact verifies the checksum. If the
// check fails, ReadVerified reads the bytes once more, because they may have been corrupted in transit. A missing
// object counts as damaged.
func ReadVerified(ctx context.Context, s Store, name string, offset, length int64, isIntact func([]byte) bool) ([]byte, error) {
	for range 2 {
		data, err := ReadAll(ctx, s, name, offset, length)
		if errors.Is(err, ErrMissing) {
			return nil, ReportDamage(ctx, name, "it is missing")
		}
		if err != nil || isIntact(data) {
			return data, err
		}
	}
	return nil, ReportDamage(ctx, name, ProblemChecksumMismatch)
}
