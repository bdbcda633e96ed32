package filelist

import (
	"context"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"iter"
	"sync"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

// cacheBytes limits a Reader's cache.
const cacheBytes = 8 << 20

// Reader reads file lists from a store, and caches their indexes and blocks. It is safe for concurrent use.
type Reader struct {
	store store.Store

	mu     sync.Mutex
	cache  map[part][]byte
	cached int // the total size of the cache, in bytes
}

// part is the index or a block of a list.
type part struct {
	object   string
	from, to int64
	sum      string
}

// NewReader returns a reader of the lists in a store.
func NewReader(s store.Store) *Reader { return &Reader{store: s, cache: map[part][]byte{}} }

// From yields a list's fragments, starting at an index. An error ends the sequence.
func (r *Reader) From(ctx context.Context, list *workpb.FileList, first int64) iter.Seq2[*workpb.Fragment, error] {
	return func(yield func(*workpb.Fragment, error) bool) {
		var block []byte
		for i := first - first%blockFiles; i < list.GetFiles(); i++ {
			if i%blockFiles == 0 {
				var err error
				if block, err = r.block(ctx, list, i/blockFiles); err != nil {
					yield(nil, err)
					return
				}
			}
			encoded, n := protowire.ConsumeBytes(block)
			if n >= 0 && i < first {
				block = block[n:]
				continue
			}
			f := &workpb.Fragment{}
			if n < 0 || proto.Unmarshal(encoded, f) != nil {
				yield(nil, store.Damaged(ctx, list.GetObject(), "it has an invalid entry"))
				return
			}
			block = block[n:]
			if !yield(f, nil) {
				return
			}
		}
	}
}

// Splits yields the part of each file (a split) that a batch reads, together with the file's fragment. The
// parameter ends holds the batch's first and last split, or its only split. An error ends the sequence.
func (r *Reader) Splits(ctx context.Context, list *workpb.FileList, ends []*workpb.Split) iter.Seq2[*workpb.Split, error] {
	return func(yield func(*workpb.Split, error) bool) {
		first := ends[0]
		last := ends[len(ends)-1]
		i := first.GetFragment()
		from := first.GetFrom()
		for f, err := range r.From(ctx, list, int64(i)) {
			if err != nil {
				yield(nil, err)
				return
			}
			split := &workpb.Split{Fragment: i, From: from, To: f.GetExtent(), Source: f}
			if i == last.GetFragment() {
				split.To = last.GetTo()
			}
			if split.From >= split.To || split.To > f.GetExtent() {
				break
			}
			if !yield(split, nil) || i == last.GetFragment() {
				return
			}
			i++
			from = 0
		}
		yield(nil, store.Damaged(ctx, list.GetObject(), "it doesn't match the plan's layout"))
	}
}

// Verify checks a list against its own index, without the hash from a plan. It returns a store.Damage if they
// don't match.
func Verify(ctx context.Context, s store.Store, object store.Object) error {
	// The length of the index is unknown. Its last entry is the entry whose block ends at the end of the object.
	var index []byte
	most := indexBytes(object.Size) // an upper bound on the index's size, as each file takes at least one byte
	_, err := store.ReadIntact(ctx, s, object.Name, 0, most, func(start []byte) bool {
		for end := entryBytes; end <= len(start); end += entryBytes {
			index = start[:end]
			if binary.BigEndian.Uint64(index[end-entryBytes:]) == uint64(object.Size) {
				return true
			}
		}
		return false
	})
	blocks := int64(len(index) / entryBytes)
	sum := sha256.Sum256(index)
	r := NewReader(s)
	list := &workpb.FileList{Object: object.Name, Files: blocks * blockFiles, Sha256: sum[:]}
	for n := int64(0); n < blocks && err == nil; n++ {
		_, err = r.block(ctx, list, n)
	}
	return err
}

// block returns a list's nth block.
func (r *Reader) block(ctx context.Context, list *workpb.FileList, n int64) ([]byte, error) {
	index, err := r.read(ctx, part{list.GetObject(), 0, indexBytes(list.GetFiles()), string(list.GetSha256())})
	if err != nil {
		return nil, err
	}
	entry := index[n*entryBytes:][:entryBytes]
	from := int64(len(index))
	if n > 0 {
		from = int64(binary.BigEndian.Uint64(index[(n-1)*entryBytes:]))
	}
	return r.read(ctx, part{list.GetObject(), from, int64(binary.BigEndian.Uint64(entry)), string(entry[8:])})
}

// read returns a part from the cache or the store.
func (r *Reader) read(ctx context.Context, p part) ([]byte, error) {
	r.mu.Lock()
	data := r.cache[p]
	r.mu.Unlock()
	if data != nil {
		return data, nil
	}
	if p.from < 0 || p.to <= p.from || p.to-p.from > maxBlockBytes {
		return nil, store.Damaged(ctx, p.object, "it has an invalid index")
	}
	data, err := store.ReadIntact(ctx, r.store, p.object, p.from, p.to-p.from, func(data []byte) bool {
		sum := sha256.Sum256(data)
		return string(sum[:]) == p.sum && int64(len(data)) == p.to-p.from
	})
	if err != nil {
		return nil, fmt.Errorf("read the list of the job's files: %w", err)
	}
	r.keep(p, data)
	return data, nil
}

// keep adds an index or a block to the cache. It evicts random entries to make room.
func (r *Reader) keep(p part, data []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for other, old := range r.cache {
		if r.cached+len(data) <= cacheBytes {
			break
		}
		r.cached -= len(old)
		delete(r.cache, other)
	}
	r.cached += len(data) - len(r.cache[p])
	r.cache[p] = data
}
