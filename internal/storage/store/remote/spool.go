package remote

import (
	"errors"
	"fmt"
	"io"
	"os"
)

// ErrOutputLost means that Create was interrupted, and has no copy of the content to send again.
var ErrOutputLost = errors.New("the output can't be sent again")

// spool copies content to a temporary file as it is read, so that it can be sent again.
type spool struct {
	content io.Reader
	readErr error    // the error or io.EOF that reading the content has returned
	file    *os.File // nil if there is no complete copy
	fileErr error    // why the file could not be written
	bytes   int64    // the number of bytes in the file
	opens   int      // how often open has succeeded
}

// newSpool returns a spool whose file is in a folder.
func newSpool(folder string, content io.Reader) *spool {
	s := &spool{content: content}
	s.file, s.fileErr = os.CreateTemp(folder, "sent-")
	if s.fileErr == nil {
		os.Remove(s.file.Name()) //nolint:errcheck // otherwise it is removed with the folder
	}
	return s
}

// open returns a reader of the content from its start. The first call always succeeds. Later
// calls fail if the file couldn't be written.
func (s *spool) open() (io.Reader, error) {
	if s.opens > 0 && s.file == nil {
		return nil, s.lossError()
	}
	s.opens++
	if s.bytes == 0 {
		return s, nil
	}
	return io.MultiReader(io.NewSectionReader(s.file, 0, s.bytes), s), nil
}

// lossError explains why there is no copy. It doesn't wrap the file's error, which would classify the attempt as having
// found a full disk.
func (s *spool) lossError() error {
	if s.fileErr == nil {
		return ErrOutputLost
	}
	return fmt.Errorf("%w, because its copy could not be written (%v): check the worker's --temp-dir", ErrOutputLost, s.fileErr)
}

// Read reads more content and appends it to the file.
func (s *spool) Read(into []byte) (int, error) {
	if s.readErr != nil {
		return 0, s.readErr
	}
	n, err := s.content.Read(into)
	s.readErr = err
	if s.file != nil {
		_, s.fileErr = s.file.WriteAt(into[:n], s.bytes)
		s.bytes += int64(n)
		if s.fileErr != nil {
			s.close() // free the disk, because a partial copy is useless
		}
	}
	return n, err
}

// failed reports whether reading the content has failed.
func (s *spool) failed() bool { return s.readErr != nil && !errors.Is(s.readErr, io.EOF) }

func (s *spool) close() {
	if s.file != nil {
		s.file.Close()
		s.file = nil
	}
}
