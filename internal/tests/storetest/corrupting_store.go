package storetest

import (
	"bytes"
	"context"
	"io"
	"math"
	"sync"

	"github.com/millrace/millrace/internal/storage/store"
)

// AllReads makes the damage permanent, when it is passed to CorruptByte as the number of reads.
const AllReads = math.MaxInt

// CorruptingStore is a store whose readers see one changed byte.
type CorruptingStore struct {
	store.Store
	// IsRemote makes writers compress their frames, as for a bucket.
	IsRemote bool

	mu               sync.Mutex
	corruptObject    string
	corruptOffset    int64
	corruptReadsLeft int // how many more reads see the change
}

// NewCorruptingStore wraps a store. It changes nothing before CorruptByte.
func NewCorruptingStore(s store.Store) *CorruptingStore { return &CorruptingStore{Store: s} }

// CrossesNetwork returns IsRemote.
func (s *CorruptingStore) CrossesNetwork() bool { return s.IsRemote }

// CorruptByte flips a bit in one byte of an object, for the given number of reads that include that byte. Each call
// replaces the previous corruption.
func (s *CorruptingStore) CorruptByte(object string, at int64, reads int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.corruptObject = object
	s.corruptOffset = at
	s.corruptReadsLeft = reads
}

// Read implements store.Store.
func (s *CorruptingStore) Read(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	data, err := store.ReadAll(ctx, s.Store, name, offset, length)
	if err != nil {
		return nil, err
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	included := name == s.corruptObject && offset <= s.corruptOffset && s.corruptOffset < offset+int64(len(data))
	if included && s.corruptReadsLeft > 0 {
		data[s.corruptOffset-offset] ^= 1
		s.corruptReadsLeft--
	}
	return io.NopCloser(bytes.NewReader(data)), nil
}
