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

// maxCacheBytes limits a Reader's cache.
const maxCacheBytes = 8 << 20

// Reader reads file lists from a store, and caches their indexes and blocks. It is safe for concurrent use.
type Reader struct {
	store store.Store

	mu          sync.Mutex
	cache       map[objectRange][]byte
	cachedBytes int // the total size of the cache, in bytes
}

// objectRange identifies the index or a block of a list, and is the key of the cache.
type objectRange struct {
	objectName   string
	from, to     int64
	expectedHash string
}

// NewReader returns a reader of the lists in a store.
func NewReader(s store.Store) *Reader { return &Reader{store: s, cache: map[objectRange][]byte{}} }

// FragmentsFrom yields a list's fragments, starting at an index. An error ends the sequence.
func (r *Reader) FragmentsFrom(ctx context.Context, list *workpb.FileList, first int64) iter.Seq2[*workpb.Fragment, error] {
	return func(yield func(*workpb.Fragment, error) bool) {
		var block []byte
		// Entries vary in length, so start at the beginning of the block, and skip those before the first.
		for i := first - first%filesPerBlock; i < list.GetFiles(); i++ {
			if i%filesPerBlock == 0 {
				var err error
				if block, err = r.readBlock(ctx, list, i/filesPerBlock); err != nil {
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
				yield(nil, store.ReportDamage(ctx, list.GetObject(), "it has an invalid entry"))
				return
			}
			block = block[n:]
			if !yield(f, nil) {
				return
			}
		}
	}
}

// Splits yields the part of each file (a split) that a batch reads, together with the file's fragment. The parameter
// firstAndLast holds the batch's first and last split, or its only split. An error ends the sequence.
func (r *Reader) Splits(ctx context.Context, list *workpb.FileList, firstAndLast []*workpb.Split) iter.Seq2[*workpb.Split, error] {
	return func(yield func(*workpb.Split, error) bool) {
		first := firstAndLast[0]
		last := firstAndLast[len(firstAndLast)-1]
		i := first.GetFragment()
		from := first.GetFrom()
		for f, err := range r.FragmentsFrom(ctx, list, int64(i)) {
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

		// The list has ended before the last split, or a split lies outside its file.
		yield(nil, store.ReportDamage(ctx, list.GetObject(), "it doesn't match the plan's layout"))
	}
}

// Verify checks a list against its own index, without the hash from a plan. It returns a store.DamageError if they
// don't match.
func Verify(ctx context.Context, s store.Store, object store.Object) error {
	// The length of the index is unknown. Its last entry is the entry whose block ends at the end of the object.
	var index []byte
	maxIndexBytes := indexBytes(object.Size) // an upper bound on the index's size, as each file takes at least one byte
	_, err := store.ReadVerified(ctx, s, object.Name, 0, maxIndexBytes, func(start []byte) bool {
		for end := indexEntryBytes; end <= len(start); end += indexEntryBytes {
			index = start[:end]
			if binary.BigEndian.Uint64(index[end-indexEntryBytes:]) == uint64(object.Size) {
				return true
			}
		}
		return false
	})

	if err != nil {
		return err
	}

	blocks := int64(len(index) / indexEntryBytes)
	sum := sha256.Sum256(index)
	r := NewReader(s)
	list := &workpb.FileList{Object: object.Name, Files: blocks * filesPerBlock, Sha256: sum[:]}
	for n := range blocks {
		if _, err := r.readBlock(ctx, list, n); err != nil {
			return err
		}
	}
	return nil
}

// readBlock returns a list's nth block.
func (r *Reader) readBlock(ctx context.Context, list *workpb.FileList, n int64) ([]byte, error) {
	index, err := r.readCachedRange(ctx, objectRange{list.GetObject(), 0, indexBytes(list.GetFiles()), string(list.GetSha256())})
	if err != nil {
		return nil, err
	}

	// An entry contains the block's end offset and its hash. The block starts where the previous block or the index
	// ends.
	entry := index[n*indexEntryBytes:][:indexEntryBytes]
	from := int64(len(index))
	if n > 0 {
		from = int64(binary.BigEndian.Uint64(index[(n-1)*indexEntryBytes:]))
	}
	to := int64(binary.BigEndian.Uint64(entry))
	return r.readCachedRange(ctx, objectRange{list.GetObject(), from, to, string(entry[8:])})
}

// readCachedRange returns an index or a block from the cache, or reads it from the store and verifies its hash.
func (r *Reader) readCachedRange(ctx context.Context, key objectRange) ([]byte, error) {
	r.mu.Lock()
	data := r.cache[key]
	r.mu.Unlock()
	if data != nil {
		return data, nil
	}

	if key.from < 0 || key.to <= key.from || key.to-key.from > maxBlockBytes {
		return nil, store.ReportDamage(ctx, key.objectName, "it has an invalid index")
	}

	data, err := store.ReadVerified(ctx, r.store, key.objectName, key.from, key.to-key.from, func(data []byte) bool {
		sum := sha256.Sum256(data)
		return string(sum[:]) == key.expectedHash && int64(len(data)) == key.to-key.from
	})
	if err != nil {
		return nil, fmt.Errorf("read the list of the job's files: %w", err)
	}
	r.addToCache(key, data)
	return data, nil
}

// addToCache adds an index or a block to the cache. It evicts random entries to stay within maxCacheBytes.
func (r *Reader) addToCache(key objectRange, data []byte) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for other, old := range r.cache {
		if r.cachedBytes+len(data) <= maxCacheBytes {
			break
		}
		r.cachedBytes -= len(old)
		delete(r.cache, other)
	}
	r.cachedBytes += len(data) - len(r.cache[key])
	r.cache[key] = data
}
