package source

import (
	"cmp"
	"slices"
	"sync"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxCachedRecordStarts is how many record start offsets a worker caches. When the limit is exceeded, the whole cache
// is cleared.
const maxCachedRecordStarts = 8 << 10

// RecordStartCache caches offsets at which records are known to start, by job and file. Finding a record start after an
// arbitrary offset can take a long scan, but is cheap if a nearby start is known. So the cache speeds up
// neighbouring batches, and the halves of a split batch. The zero value is ready to use, and safe for concurrent
// use. A nil cache caches nothing.
type RecordStartCache struct {
	lock         sync.Mutex
	startsByFile map[jobFileKey][]knownRecordStart // ordered by cut
	entryCount   int
}

type jobFileKey struct {
	job  uint64
	path string
}

// knownRecordStart pairs the offset of a cut with the offset of the first record that starts at or after the cut.
type knownRecordStart struct{ cutOffset, recordOffset int64 }

func compareCutOffset(p knownRecordStart, cut int64) int { return cmp.Compare(p.cutOffset, cut) }

// nearestStartBefore finds the nearest cached cut at or before the given cut, and returns the record start that was
// stored for it. It returns -1 if there is no such cut.
func (c *RecordStartCache) nearestStartBefore(job uint64, f *workpb.Fragment, cut int64) int64 {
	if c == nil {
		return -1
	}
	c.lock.Lock()
	defer c.lock.Unlock()
	starts := c.startsByFile[jobFileKey{job, f.GetPath()}]
	if i, _ := slices.BinarySearchFunc(starts, cut+1, compareCutOffset); i > 0 {
		return starts[i-1].recordOffset
	}
	return -1
}

// add records that the first record at or after the offset cut begins at the offset start.
func (c *RecordStartCache) add(job uint64, f *workpb.Fragment, cut, start int64) {
	if c == nil {
		return
	}
	c.lock.Lock()
	defer c.lock.Unlock()
	if c.startsByFile == nil || c.entryCount == maxCachedRecordStarts {
		c.startsByFile = map[jobFileKey][]knownRecordStart{}
		c.entryCount = 0
	}
	key := jobFileKey{job, f.GetPath()}
	if i, found := slices.BinarySearchFunc(c.startsByFile[key], cut, compareCutOffset); !found {
		c.startsByFile[key] = slices.Insert(c.startsByFile[key], i, knownRecordStart{cut, start})
		c.entryCount++
	}
}

// EvictJob drops the starts of a job that has ended.
func (c *RecordStartCache) EvictJob(job uint64) {
	c.lock.Lock()
	defer c.lock.Unlock()
	for key, starts := range c.startsByFile {
		if key.job == job {
			c.entryCount -= len(starts)
			delete(c.startsByFile, key)
		}
	}
}
