package source

import (
	"cmp"
	"os"
	"sync"

	"github.com/millrace/millrace/internal/engine/access/temp"
)

// maxDiskCacheBytes limits the disk space of a BlockDiskCache.
const maxDiskCacheBytes = 1 << 30

// BlockDiskCache caches downloaded blocks in a temporary file. It is for objects that can only be read from their
// start, such as compressed files, because every batch of such an object reads the same leading blocks. If the disk
// fails to store or return a block, the block is fetched again. A nil cache caches nothing.
type BlockDiskCache struct {
	TempFolder *temp.Folder
	// MaxBytes is an optional lower limit than maxDiskCacheBytes. Zero means that it is not set.
	MaxBytes int64

	lock          sync.Mutex
	file          *os.File // already unlinked; nil before the first block
	offsetByKey   map[blockCacheKey]int64
	usedBytes     int64
	lastWriterJob uint64 // the job that added the latest block
}

// blockCacheKey is the key of a block in a BlockDiskCache.
type blockCacheKey struct {
	job           uint64
	path, version string
	byteRange
}

// get returns a block, or nil.
func (c *BlockDiskCache) get(key blockCacheKey) []byte {
	if c == nil {
		return nil
	}
	c.lock.Lock()
	defer c.lock.Unlock()
	if at, ok := c.offsetByKey[key]; ok {
		bytes := make([]byte, key.size())
		if _, err := c.file.ReadAt(bytes, at); err == nil {
			return bytes
		}
	}
	return nil
}

// put adds a block. A full cache ignores new blocks, because the leading blocks that it holds are the ones that every
// batch reads. However, the first block of an object makes it discard its content and start over.
func (c *BlockDiskCache) put(key blockCacheKey, bytes []byte) {
	if c == nil {
		return
	}
	c.lock.Lock()
	defer c.lock.Unlock()

	limit := min(cmp.Or(c.MaxBytes, maxDiskCacheBytes), maxDiskCacheBytes)
	if key.size() > limit {
		return
	}
	isFull := c.usedBytes+key.size() > limit
	if _, known := c.offsetByKey[key]; known || isFull && key.from > 0 {
		return
	}
	if isFull || c.offsetByKey == nil {
		c.offsetByKey = map[blockCacheKey]int64{}
		c.usedBytes = 0
	}

	if err := c.appendToFile(bytes); err != nil {
		c.closeAndClear() // after a failed write, free the disk space for the job's own files
		return
	}
	c.offsetByKey[key] = c.usedBytes
	c.usedBytes += key.size()
	c.lastWriterJob = key.job
}

// appendToFile writes a block after the used bytes, and creates the file if necessary. The caller must hold c.lock.
func (c *BlockDiskCache) appendToFile(bytes []byte) (err error) {
	if c.file == nil {
		c.file, err = os.CreateTemp(c.TempFolder.Path(), "spool-")
		if err != nil {
			return err
		}
		_ = os.Remove(c.file.Name()) // ignore the error: the whole folder is removed later anyway
	}
	_, err = c.file.WriteAt(bytes, c.usedBytes)
	return err
}

// EvictJob is called when a job ends. It frees the disk space if that job added the latest block.
func (c *BlockDiskCache) EvictJob(job uint64) {
	c.lock.Lock()
	defer c.lock.Unlock()
	if c.lastWriterJob == job {
		c.closeAndClear()
	}
}

func (c *BlockDiskCache) closeAndClear() {
	c.file.Close()
	c.file = nil
	c.offsetByKey = nil
	c.usedBytes = 0
}
