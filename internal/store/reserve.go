package store

import (
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
	"syscall"
)

// Cancelling and removing jobs frees space, but needs space in the log first. So all other
// objects leave a reserve free: reserveBytes, or 1/reserveDivisor of a small file system.
const (
	reserveBytes   = 64 << 20
	reserveDivisor = 50
	// A writer checks the free space again after recheckBytes, or after 1/recheckDivisor of
	// the spare space if that is less, because other writers use the same space.
	recheckBytes   = 4 << 20
	recheckDivisor = 1024

	logPrefix      = "log/"
	snapshotPrefix = logPrefix + "snapshot-"
)

// Spare returns how many bytes a store can take before only the log's reserve is left. It is
// negative when the reserve is in use. A store without a Spare method has no limit.
func Spare(s Store) int64 {
	if limited, ok := s.(interface{ Spare() int64 }); ok {
		return limited.Spare()
	}
	return math.MaxInt64
}

// Spare returns the free bytes above the log's reserve.
func (f *Folder) Spare() int64 { return f.freeAbove(reserveBytes) }

// freeAbove returns the free bytes above a floor, or above the reserve if that is lower.
func (f *Folder) freeAbove(floor int64) int64 {
	available, total := diskSpace(f.root.Name())
	if total == 0 { // the file system doesn't report its size
		return math.MaxInt64
	}
	return available - min(floor, reserveBytes, total/reserveDivisor)
}

// guard wraps an object's content in a reader that fails before the object uses the reserve.
// Log entries may use the whole reserve.
func (f *Folder) guard(name string, content io.Reader) io.Reader {
	if inRun, ok := strings.CutPrefix(name, RunsPrefix); ok { // each run has a log of its own
		_, name, _ = strings.Cut(inRun, "/")
	}
	snapshot := strings.HasPrefix(name, snapshotPrefix)
	if strings.HasPrefix(name, logPrefix) && !snapshot {
		return content
	}
	return &guarded{Reader: content, folder: f, snapshot: snapshot}
}

type guarded struct {
	io.Reader
	folder   *Folder
	snapshot bool
	read     int64 // bytes so far
	checkAt  int64 // the value of read at which the free space is checked next
}

// Read fails with ENOSPC if the bytes that it has read would use the reserve.
func (g *guarded) Read(p []byte) (int, error) {
	n, err := g.Reader.Read(p)
	if g.read += int64(n); g.read < g.checkAt {
		return n, err
	}
	floor := int64(reserveBytes)
	if g.snapshot { // a snapshot frees space, so it may use half of what is left
		floor = g.read
	}
	spare := g.folder.freeAbove(floor) - int64(n)
	if spare < 0 {
		return 0, errReserved
	}
	g.checkAt = g.read + min(recheckBytes, spare/recheckDivisor)
	return n, err
}

// FullError is the error of Create if the store's disk or its quota is full. Its text names no object, so it
// stays the same while a job waits.
type FullError struct{ Reason string }

// Error returns the reason.
func (e FullError) Error() string { return e.Reason }

// Unwrap returns ENOSPC.
func (e FullError) Unwrap() error { return syscall.ENOSPC }

// asFull returns an error of the folder as a FullError if it comes from a full disk, and otherwise unchanged.
func (f *Folder) asFull(err error) error {
	if !errors.Is(err, syscall.ENOSPC) && !errors.Is(err, syscall.EDQUOT) {
		return err
	}
	if errno, ok := errors.AsType[syscall.Errno](err); ok && !errors.Is(err, errReserved) {
		err = errno // without the temporary file's name
	}
	return FullError{fmt.Sprintf("writing in %s: %v", f.root.Name(), err)}
}

var errReserved = fmt.Errorf("the remaining space is reserved for the log: %w", syscall.ENOSPC)
