package remote

import (
	"errors"
	"fmt"
	"io"
	"os"
)

// kept is content that can be sent again: what was read of it lies in a file.
type kept struct {
	content io.Reader
	over    error // of content
	file    *os.File
	fault   error // why there is no file
	bytes   int64 // in the file
	opened  bool
}

// keep keeps content in a folder while it is read.
func keep(folder string, content io.Reader) *kept {
	k := &kept{content: content}
	if k.file, k.fault = os.CreateTemp(folder, "sent-"); k.fault == nil {
		os.Remove(k.file.Name()) //nolint:errcheck // it goes with the folder else
	}
	return k
}

// open gives all of the content from its start. It fails the second time if there was
// no room to keep it.
func (k *kept) open() (io.Reader, error) {
	if !k.opened {
		k.opened = true
		return k, nil
	}
	if k.fault != nil {
		return nil, fmt.Errorf("the connection to the coordinator was lost, and the data can't be sent again: %w", k.fault)
	}
	return io.MultiReader(io.NewSectionReader(k.file, 0, k.bytes), k), nil
}

// Read reads on.
func (k *kept) Read(into []byte) (int, error) {
	if k.over != nil {
		return 0, k.over
	}
	n, err := k.content.Read(into)
	k.over = err
	if k.fault == nil {
		_, k.fault = k.file.WriteAt(into[:n], k.bytes)
		k.bytes += int64(n)
	}
	return n, err
}

// failed says whether there is no more content since reading it has failed.
func (k *kept) failed() bool { return k.over != nil && !errors.Is(k.over, io.EOF) }

func (k *kept) close() {
	if k.file != nil {
		k.file.Close()
	}
}
