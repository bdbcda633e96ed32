package source

import (
	"cmp"
	"slices"
	"sync"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// maxStarts is how many record starts a worker remembers. Beyond that it forgets them all.
const maxStarts = 8 << 10

// Starts caches proven record starts, by job and file. Proving a record start is cheap if a nearby start is known,
// so the cache saves neighbouring batches and halves from repeating a long scan. The zero value is ready to use,
// and safe for concurrent use. A nil Starts caches nothing.
type Starts struct {
	lock  sync.Mutex
	files map[jobFile][]provenStart // ordered by cut
	count int
}

type jobFile struct {
	job  uint64
	path string
}

// provenStart is the first record start at or after a cut.
type provenStart struct{ cut, start int64 }

func byCut(p provenStart, cut int64) int { return cmp.Compare(p.cut, cut) }

// before returns the cached record start of the nearest cut at or before the given cut, or -1 if there is none.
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
		s.files, s.count = map[jobFile][]provenStart{}, 0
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
