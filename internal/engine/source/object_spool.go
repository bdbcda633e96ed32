package source

import (
	"cmp"
	"os"
	"sync"

	"github.com/millrace/millrace/internal/engine/temp"
)

// maxSpoolBytes limits the disk space of a Spool.
const maxSpoolBytes = 1 << 30

// Spool caches downloaded blocks in a temporary file. It is for objects that can only be read from their start,
// such as compressed files, because every batch of such an object reads the same leading blocks. If the disk fails
// to store or return a block, the block is fetched again. A nil Spool caches nothing.
type Spool struct {
	Temp *temp.Folder
	// MaxBytes is an optional lower limit than maxSpoolBytes. Zero means that it is not set.
	MaxBytes int64

	lock    sync.Mutex
	file    *os.File // already unlinked; nil before the first block
	offsets map[spooled]int64
	size    int64
	job     uint64 // the job that added the latest block
}

// spooled is the key of a block in a Spool.
type spooled struct {
	job           uint64
	path, version string
	byteRange
}

// get returns a block, or nil.
func (s *Spool) get(key spooled) []byte {
	if s == nil {
		return nil
	}
	s.lock.Lock()
	defer s.lock.Unlock()
	if at, ok := s.offsets[key]; ok {
		bytes := make([]byte, key.size())
		if _, err := s.file.ReadAt(bytes, at); err == nil {
			return bytes
		}
	}
	return nil
}

// put adds a block. When the spool is full, it ignores new blocks until it is given the first block of an object.
// It then discards its content and starts over.
func (s *Spool) put(key spooled, bytes []byte) {
	if s == nil {
		return
	}
	s.lock.Lock()
	defer s.lock.Unlock()
	limit := min(cmp.Or(s.MaxBytes, maxSpoolBytes), maxSpoolBytes)
	if key.size() > limit {
		return
	}
	isFull := s.size+key.size() > limit
	if _, known := s.offsets[key]; known || isFull && key.from > 0 {
		return
	}
	if isFull || s.offsets == nil {
		s.offsets = map[spooled]int64{}
		s.size = 0
	}
	if err := s.write(bytes); err != nil {
		s.release() // after a failed write, free the disk space for the job's own files
		return
	}
	s.offsets[key] = s.size
	s.size += key.size()
	s.job = key.job
}

func (s *Spool) write(bytes []byte) (err error) {
	if s.file == nil {
		s.file, err = os.CreateTemp(s.Temp.Path(), "spool-")
		if err != nil {
			return err
		}
		_ = os.Remove(s.file.Name()) // ignore the error: the whole folder is removed later anyway
	}
	_, err = s.file.WriteAt(bytes, s.size)
	return err
}

// Forget is called when a job ends. It frees the disk space if that job added the latest block.
func (s *Spool) Forget(job uint64) {
	s.lock.Lock()
	defer s.lock.Unlock()
	if s.job == job {
		s.release()
	}
}

func (s *Spool) release() {
	s.file.Close()
	s.file = nil
	s.offsets = nil
	s.size = 0
}
