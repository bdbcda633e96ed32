package source

import (
	"cmp"
	"slices"
	"sync"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxStarts is how many record start offsets a worker caches. When the limit is exceeded, the whole cache is
// cleared.
const maxStarts = 8 << 10

// Starts caches offsets at which records are known to start, by job and file. Finding a record start after an
// arbitrary offset can take a long scan, but is cheap if a nearby start is known. So the cache speeds up
// neighbouring batches, and the halves of a split batch. The zero value is ready to use, and safe for concurrent
// use. A nil Starts caches nothing.
type Starts struct {
	lock  sync.Mutex
	files map[jobFile][]provenStart // ordered by cut
	count int
}

type jobFile struct {
	job  uint64
	path string
}

// provenStart pairs the offset of a cut with the offset of the first record that starts at or after the cut.
type provenStart struct{ cut, start int64 }

func byCut(p provenStart, cut int64) int { return cmp.Compare(p.cut, cut) }

// before finds the nearest cached cut at or before the given cut, and returns the record start that was stored for
// it. It returns -1 if there is no such cut.
func (s *Starts) before(job uint64, f *workpb.Fragment, cut int64) int64 {
	if s == nil {
		return -1
	}
	s.lock.Lock()
	defer s.lock.Unlock()
	proven := s.files[jobFile{job, f.GetPath()}]
	if i, _ := slices.BinarySearchFunc(proven, cut+1, byCut); i > 0 {
		return proven[i-1].start
	}
	return -1
}

func (s *Starts) add(job uint64, f *workpb.Fragment, cut, start int64) {
	if s == nil {
		return
	}
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.files == nil || s.count == maxStarts {
		s.files = map[jobFile][]provenStart{}
		s.count = 0
	}
	key := jobFile{job, f.GetPath()}
	if i, found := slices.BinarySearchFunc(s.files[key], cut, byCut); !found {
		s.files[key] = slices.Insert(s.files[key], i, provenStart{cut, start})
		s.count++
	}
}

// Forget drops the starts of a job that has ended.
func (s *Starts) Forget(job uint64) {
	s.lock.Lock()
	defer s.lock.Unlock()
	for key, proven := range s.files {
		if key.job == job {
			s.count -= len(proven)
			delete(s.files, key)
		}
	}
}
