package store

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
)

// ErrDamaged means that an object differs from what was written. Reading it again won't help.
var ErrDamaged = errors.New("damaged")

// Damage is the error for a damaged object. It wraps ErrDamaged.
type Damage struct {
	Object  string // empty for an inline output
	Problem string // what is wrong, as a sentence such as "it is missing"
}

// Error names the object and its problem.
func (d *Damage) Error() string {
	if d.Object == "" {
		return fmt.Sprintf("an inline output is %v: %s", ErrDamaged, d.Problem)
	}
	return fmt.Sprintf("the object %s in the store is %v: %s", d.Object, ErrDamaged, d.Problem)
}

// Unwrap returns ErrDamaged.
func (d *Damage) Unwrap() error { return ErrDamaged }

// WrongChecksum is the Problem of an object whose bytes have changed.
const WrongChecksum = "it doesn't match its checksum"

// DamageAdvice is the advice at the end of a message that tells a user about damage.
const DamageAdvice = "submit the job again (with a new --key, if it would continue this one); millrace admin store check lists all damage"

type damageKey struct{}

// WatchDamage returns a context that records damage. The first Damage that a read finds under this context is
// stored in the given pointer. The read's own error is not enough, because it may pass through DuckDB or a user's
// program, which can reword or ignore it.
func WatchDamage(ctx context.Context, first *atomic.Pointer[Damage]) context.Context {
	return context.WithValue(ctx, damageKey{}, first)
}

// Damaged returns the error for a damaged object. If ctx comes from WatchDamage, it also records the damage there.
func Damaged(ctx context.Context, object, problem string) error {
	d := &Damage{object, problem}
	if first, ok := ctx.Value(damageKey{}).(*atomic.Pointer[Damage]); ok {
		first.CompareAndSwap(nil, d)
	}
	return d
}

// ReadIntact is like ReadAll, for bytes that have a checksum. The function intact verifies the checksum. If the
// check fails, ReadIntact reads the bytes once more, because they may have been corrupted in transit. A missing
// object counts as damaged.
func ReadIntact(ctx context.Context, s Store, name string, offset, length int64, intact func([]byte) bool) ([]byte, error) {
	for range 2 {
		data, err := ReadAll(ctx, s, name, offset, length)
		if errors.Is(err, ErrMissing) {
			return nil, Damaged(ctx, name, "it is missing")
		}
		if err != nil || intact(data) {
			return data, err
		}
	}
	return nil, Damaged(ctx, name, WrongChecksum)
}
