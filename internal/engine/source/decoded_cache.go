package source

import (
	"context"
	"slices"
	"sync"

	"github.com/apache/arrow-go/v18/arrow"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// When a call of the user's code fails, its batch ends at that record. Further leases then retry the record,
// dead-letter it and continue after it, and each of them begins in the middle of the file. Getting there means
// decompressing a text file from its start, or a Parquet row group from its first page, which can cost a thousand times
// as much as the call. A worker therefore caches what it has decoded, as text (decoded_text.go) or as rows
// (decoded_rows.go).
//
// The cache never changes what a lease reads. Each lease still opens the file and checks that it is unchanged, and a
// lease reports only the errors that it has encountered itself.

const (
	// decodedBytesPerSlot is the memory for the chunks that one slot needs: the one that it reads, and the one behind it
	// that contains its failed records.
	decodedBytesPerSlot = 2 * maxRowWindowBytes
	// decodedMemoryDivisor limits the cache to a fraction of the worker's memory.
	decodedMemoryDivisor = 16
	// minChunkBytes is the least that a chunk counts against the cache's size, which limits the number of chunks.
	minChunkBytes = 64 << 10
)

// DecodedCache holds the parts of files that a worker has decoded most recently. It is safe for concurrent use, and
// keeps no file open.
type DecodedCache struct {
	maxBytes    int64
	maxDecoders int

	mu           sync.Mutex
	chunks       []*decodedChunk // the most recently used chunk is last
	chunkBytes   int64
	textDecoders []*textDecoder               // the most recently used decoder is last
	recordStarts []cachedRecordStart          // the latest is last
	rowLoads     map[decodedKey]chan struct{} // each channel is closed when its window has been loaded
}

// NewDecodedCache returns a cache for a worker with the given slots and memory. A memory of 0 means that it is unknown.
func NewDecodedCache(slots int, memoryBytes int64) *DecodedCache {
	maxBytes := int64(slots+1) * decodedBytesPerSlot
	if memoryBytes > 0 {
		maxBytes = min(maxBytes, max(memoryBytes/decodedMemoryDivisor, decodedBytesPerSlot))
	}
	// Besides the batches' own decoders, one follows their failed records, and one the postponed retries.
	return &DecodedCache{maxBytes: maxBytes, maxDecoders: slots + 2, rowLoads: map[decodedKey]chan struct{}{}}
}

// WithDecodedCache returns a copy of the reader that uses the cache for splits of files that are costly to enter in the
// middle. Readers share chunks only if they have the same job and scope, so the scope must identify the source's
// settings.
func (r *Reader) WithDecodedCache(cache *DecodedCache, scope string) *Reader {
	clone := *r
	clone.decodedCache = cache
	clone.decodedScope = scope
	return &clone
}

// decodedKey identifies one version of a fragment, and the way in which it is decoded.
type decodedKey struct {
	job                          uint64
	scope, decoderName           string
	fragment                     uint32
	path, version                string
	sizeBytes, modifiedUnixNanos int64
}

func (r *Reader) newDecodedKey(s *workpb.Split, decoderName string) decodedKey {
	f := s.GetSource()
	return decodedKey{
		job: r.options.Job, scope: r.decodedScope, decoderName: decoderName, fragment: s.GetFragment(),
		path: f.GetPath(), version: f.GetVersion(), sizeBytes: f.GetSizeBytes(), modifiedUnixNanos: f.GetModifiedUnixNanos(),
	}
}

// decodedChunk is the range [from, to) of a file's decoded bytes or of its rows. It doesn't change once it is cached.
type decodedChunk struct {
	key       decodedKey
	from, to  int64
	sizeBytes int64

	text    []byte
	batches []arrow.RecordBatch
}

func (c *decodedChunk) retain() {
	for _, batch := range c.batches {
		batch.Retain()
	}
}

func (c *decodedChunk) release() {
	for _, batch := range c.batches {
		batch.Release()
	}
}

// findChunk returns a chunk that contains the position, or nil. The caller must hold mu, and must release the chunk.
func (c *DecodedCache) findChunk(key decodedKey, at int64) *decodedChunk {
	for i, chunk := range slices.Backward(c.chunks) {
		if chunk.from <= at && at < chunk.to && chunk.key == key {
			c.chunks = append(slices.Delete(c.chunks, i, i+1), chunk)
			chunk.retain()
			return chunk
		}
	}
	return nil
}

// addChunk caches a chunk, and evicts the least recently used chunks if the cache is full. The caller must hold mu.
func (c *DecodedCache) addChunk(chunk *decodedChunk) {
	chunk.retain()
	chunk.sizeBytes = max(chunk.sizeBytes, minChunkBytes)
	c.chunks = append(c.chunks, chunk)
	c.chunkBytes += chunk.sizeBytes
	if c.chunkBytes > c.maxBytes {
		c.evictChunks(func(*decodedChunk) bool { return c.chunkBytes > c.maxBytes })
	}
}

// evictChunks drops the chunks that match, beginning with the least recently used. The caller must hold mu.
func (c *DecodedCache) evictChunks(match func(*decodedChunk) bool) {
	c.chunks = slices.DeleteFunc(c.chunks, func(chunk *decodedChunk) bool {
		if !match(chunk) {
			return false
		}
		c.chunkBytes -= chunk.sizeBytes
		chunk.release()
		return true
	})
}

// awaitUnlocked releases mu until done is closed or the context ends.
func (c *DecodedCache) awaitUnlocked(ctx context.Context, done <-chan struct{}) {
	c.runUnlocked(func() {
		select {
		case <-done:
		case <-ctx.Done():
		}
	})
}

// runUnlocked releases mu while f runs.
func (c *DecodedCache) runUnlocked(f func()) {
	c.mu.Unlock()
	defer c.mu.Lock()
	f()
}

// EvictJob drops everything that was cached for a job that has ended.
func (c *DecodedCache) EvictJob(job uint64) {
	c.evictFiles(func(key decodedKey) bool { return key.job == job })
}

// Clear drops everything. This frees the rows that DuckDB has allocated, which the garbage collector doesn't manage.
func (c *DecodedCache) Clear() {
	c.evictFiles(func(decodedKey) bool { return true })
}

func (c *DecodedCache) evictFiles(match func(decodedKey) bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.evictChunks(func(chunk *decodedChunk) bool { return match(chunk.key) })
	c.textDecoders = slices.DeleteFunc(c.textDecoders, func(d *textDecoder) bool { return match(d.key) })
	c.recordStarts = slices.DeleteFunc(c.recordStarts, func(s cachedRecordStart) bool { return match(s.key) })
}
