package source

import (
	"cmp"
	"slices"
	"sync"

	workpb "github.com/millrace/millrace/internal/workv1"
)

// maxStarts is how many record starts a worker remembers. Beyond that it forgets them all.
const maxStarts = 8 << 10

// Starts remembers record starts that were proven, by job and file. A proof that begins at a
// nearby start is cheap, so neighbouring batches and halves don't repeat a long one. The zero
// value is ready, and safe for use by several goroutines; nil remembers nothing.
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

// before returns the start for the nearest cut at or before this one; -1 if there is none.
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
