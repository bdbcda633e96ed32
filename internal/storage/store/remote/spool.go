package remote

import (
	"errors"
	"fmt"
	"io"
	"os"
)

// ErrOutputLost means that Create was interrupted, and has no copy of the content to send again.
var ErrOutputLost = errors.New("the output can't be sent again")

// spoolingReader copies content to a temporary file as it is read, so that an interrupted upload can be sent again
// although its source can be read only once. A retry replays the file, and then continues with the unread content.
//
// The copy is best effort. If the file can't be written, the first try continues without it, and only a retry fails.
type spoolingReader struct {
	content      io.Reader
	readErr      error    // the error or io.EOF that reading the content has returned
	file         *os.File // nil if there is no complete copy
	fileErr      error    // why the file could not be written
	spooledBytes int64    // the number of bytes in the file
	openCount    int      // how often openFromStart has succeeded
}

// newSpoolingReader returns a reader whose copy is an unlinked file in the given folder.
func newSpoolingReader(folder string, content io.Reader) *spoolingReader {
	s := &spoolingReader{content: content}
	s.file, s.fileErr = os.CreateTemp(folder, "sent-")
	if s.fileErr == nil {
		os.Remove(s.file.Name()) //nolint:errcheck // otherwise it is removed with the folder
	}
	return s
}

// openFromStart returns a reader of the content from its start. The first call always succeeds. Later
// calls fail if the file couldn't be written.
func (s *spoolingReader) openFromStart() (io.Reader, error) {
	if s.openCount > 0 && s.file == nil {
		return nil, s.outputLostError()
	}
	s.openCount++
	if s.spooledBytes == 0 {
		return s, nil
	}
	return io.MultiReader(io.NewSectionReader(s.file, 0, s.spooledBytes), s), nil
}

// outputLostError explains why there is no copy. It doesn't wrap the file's error, which would make callers treat the
// failure as a full disk.
func (s *spoolingReader) outputLostError() error {
	if s.fileErr == nil {
		return ErrOutputLost
	}
	return fmt.Errorf("%w, because its copy could not be written (%v): check the worker's --temp-dir", ErrOutputLost, s.fileErr)
}

// Read reads more content and appends it to the file.
func (s *spoolingReader) Read(into []byte) (int, error) {
	if s.readErr != nil {
		return 0, s.readErr
	}

	n, err := s.content.Read(into)
	s.readErr = err
	if s.file != nil {
		_, s.fileErr = s.file.WriteAt(into[:n], s.spooledBytes)
		s.spooledBytes += int64(n)
		if s.fileErr != nil {
			s.close() // free the disk, because a partial copy is useless
		}
	}
	return n, err
}

// hasReadFailed reports whether reading the content has failed.
func (s *spoolingReader) hasReadFailed() bool {
	return s.readErr != nil && !errors.Is(s.readErr, io.EOF)
}

func (s *spoolingReader) close() {
	if s.file != nil {
		s.file.Close()
		s.file = nil
	}
}
