package storetest

import (
	"bytes"
	"context"
	"io"
	"math"
	"sync"

	"github.com/millrace/millrace/internal/storage/store"
)

// Always makes the damage permanent, when it is passed to Flip as the number of reads.
const Always = math.MaxInt

// Damaged is a store whose readers see one changed byte.
type Damaged struct {
	store.Store
	// Distant makes writers compress their frames, as for a bucket.
	Distant bool

	mu     sync.Mutex
	object string
	at     int64
	reads  int // how many more reads see the change
}

// NewDamaged wraps a store. It changes nothing before Flip.
func NewDamaged(s store.Store) *Damaged { return &Damaged{Store: s} }

// CrossesNetwork returns Distant.
func (d *Damaged) CrossesNetwork() bool { return d.Distant }

// Flip corrupts one byte of an object. The parameter reads is how many reads of that byte see the corruption. Flip
// replaces any earlier Flip.
func (d *Damaged) Flip(object string, at int64, reads int) {
	d.mu.Lock()
	defer d.mu.Unlock()
	d.object = object
	d.at = at
	d.reads = reads
}

// Read implements store.Store.
func (d *Damaged) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	data, err := store.ReadAll(ctx, d.Store, name, offset, length)
	if err != nil {
		return nil, err
	}
	d.mu.Lock()
	defer d.mu.Unlock()
	included := name == d.object && offset <= d.at && d.at < offset+int64(len(data))
	if included && d.reads > 0 {
		data[d.at-offset] ^= 1
		d.reads--
	}
	return io.NopCloser(bytes.NewReader(data)), nil
}
