package remote

import (
	"errors"
	"fmt"
	"io"
	"os"
)

// spool copies content to a temporary file as it is read, so that it can be sent again.
type spool struct {
	content io.Reader
	readErr error // the error or io.EOF that reading the content has returned
	file    *os.File
	fileErr error // why the file is missing or incomplete
	bytes   int64 // the number of bytes in the file
	opened  bool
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
	if !s.opened {
		s.opened = true
		return s, nil
	}
	if s.fileErr != nil {
		return nil, fmt.Errorf("the connection to the coordinator was lost, and the data can't be sent again: %w", s.fileErr)
	}
	return io.MultiReader(io.NewSectionReader(s.file, 0, s.bytes), s), nil
}

// Read reads more content and appends it to the file.
func (s *spool) Read(into []byte) (int, error) {
	if s.readErr != nil {
		return 0, s.readErr
	}
	n, err := s.content.Read(into)
	s.readErr = err
	if s.fileErr == nil {
		_, s.fileErr = s.file.WriteAt(into[:n], s.bytes)
		s.bytes += int64(n)
	}
	return n, err
}

// failed reports whether reading the content has failed.
func (s *spool) failed() bool { return s.readErr != nil && !errors.Is(s.readErr, io.EOF) }

func (s *spool) close() {
	if s.file != nil {
		s.file.Close()
	}
}
