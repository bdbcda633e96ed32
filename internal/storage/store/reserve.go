package store

import (
	"errors"
	"fmt"
	"io"
	"math"
	"strings"
	"syscall"
)

// Cancelling or removing a job frees space, but must first be written to the log. So part of the disk is reserved
// for the log, and other objects may not use it. The reserve is reserveBytes, or 1/reserveDivisor of the file
// system if that is less.
const (
	reserveBytes   = 64 << 20
	reserveDivisor = 50
	// Writers share the free space, so each writer checks it repeatedly. The next check comes after recheckBytes,
	// or after 1/recheckDivisor of the spare space if that is less.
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

// freeAbove returns how many bytes can be written while leaving floor bytes free. The floor is capped at the size
// of the log's reserve.
func (f *Folder) freeAbove(floor int64) int64 {
	available, total := diskSpace(f.root.Name())
	if total == 0 { // the file system doesn't report its size
		return math.MaxInt64
	}
	return available - min(floor, reserveBytes, total/reserveDivisor)
}

// guard wraps an object's content in a reader that fails if the object would use the disk space reserved for the
// log. Log entries themselves may use the whole reserve.
func (f *Folder) guard(name string, content io.Reader) io.Reader {
	// Strip runs/ID/ from the name, because each run has its own log under that prefix.
	if inRun, ok := strings.CutPrefix(name, RunsPrefix); ok {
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

// Read fails with ENOSPC if writing the bytes just read would use the disk space reserved for the log.
func (g *guarded) Read(p []byte) (int, error) {
	n, err := g.Reader.Read(p)
	g.read += int64(n)
	if g.read < g.checkAt {
		return n, err
	}
	floor := int64(reserveBytes)
	if g.snapshot { // a snapshot lets old log entries be deleted, so it may use half of the remaining space
		floor = g.read
	}
	spare := g.folder.freeAbove(floor) - int64(n)
	if spare < 0 {
		return 0, errReserved
	}
	g.checkAt = g.read + min(recheckBytes, spare/recheckDivisor)
	return n, err
}

// FullError is the error that Create returns if the store's disk or quota is full. Its text doesn't name the
// object, so a job that waits for space keeps showing the same message.
type FullError struct{ Reason string }

// Error returns the reason.
func (e FullError) Error() string { return e.Reason }

// Unwrap returns ENOSPC.
func (e FullError) Unwrap() error { return syscall.ENOSPC }

// asFull converts err to a FullError if it was caused by a full disk or quota. It returns any other error
// unchanged.
func (f *Folder) asFull(err error) error {
	if !errors.Is(err, syscall.ENOSPC) && !errors.Is(err, syscall.EDQUOT) {
		return err
	}
	if errno, ok := errors.AsType[syscall.Errno](err); ok && !errors.Is(err, errReserved) {
		err = errno // drop the temporary file's name from the message
	}
	return FullError{fmt.Sprintf("writing in %s: %v", f.root.Name(), err)}
}

var errReserved = fmt.Errorf("the remaining space is reserved for the log: %w", syscall.ENOSPC)
