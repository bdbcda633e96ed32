//go:build linux

package dataroots

import (
	"errors"
	"io"
	"io/fs"
	"os"
	"syscall"
	"time"
)

// rawFile is a file descriptor for reads at offsets. It avoids os.File, whose setup for the network
// poller takes as long as reading a tiny file.
type rawFile struct {
	fd   int
	path string
}

// openFile opens a file for reading. Opening a pipe doesn't block, and the first read fails.
func openFile(path string) (File, error) {
	for {
		fd, err := syscall.Open(path, syscall.O_RDONLY|syscall.O_CLOEXEC|syscall.O_NONBLOCK, 0)
		if err == nil {
			return &rawFile{fd, path}, nil
		}
		if !errors.Is(err, syscall.EINTR) {
			return nil, &fs.PathError{Op: "open", Path: path, Err: err}
		}
	}
}

// ReadAt implements io.ReaderAt.
func (f *rawFile) ReadAt(p []byte, at int64) (int, error) {
	const maxReadBytes = 1 << 30 // a size that one pread accepts on every system

	n := 0
	for n < len(p) {
		m, err := syscall.Pread(f.fd, p[n:min(len(p), n+maxReadBytes)], at+int64(n))
		switch {
		case errors.Is(err, syscall.EINTR):
			continue
		case err != nil:
			return n, &fs.PathError{Op: "read", Path: f.path, Err: err}
		case m == 0:
			return n, io.EOF
		}
		n += m
	}
	return n, nil
}

// Stat returns the file's size, type and modification time.
func (f *rawFile) Stat() (os.FileInfo, error) {
	var s syscall.Stat_t
	for {
		err := syscall.Fstat(f.fd, &s)
		if err == nil {
			return &FileInfo{
				Path:       f.path,
				SizeBytes:  s.Size,
				ModifiedAt: time.Unix(s.Mtim.Unix()),
				IsFolder:   s.Mode&syscall.S_IFMT == syscall.S_IFDIR,
			}, nil
		}
		if !errors.Is(err, syscall.EINTR) {
			return nil, &fs.PathError{Op: "stat", Path: f.path, Err: err}
		}
	}
}

// Close closes the file.
func (f *rawFile) Close() error {
	fd := f.fd
	f.fd = -1
	if fd < 0 {
		return fs.ErrClosed
	}
	return syscall.Close(fd)
}
