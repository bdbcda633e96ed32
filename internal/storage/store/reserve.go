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
// for the log, and other objects may not use it. The reserve is maxLogReserveBytes, or 1/logReserveDivisor of the file
// system if that is less.
const (
	maxLogReserveBytes = 64 << 20
	logReserveDivisor  = 50
	// Writers share the free space, so each writer checks it repeatedly. The next check comes after
	// freeSpaceRecheckBytes, or after 1/freeSpaceRecheckDivisor of the spare space if that is less.
	freeSpaceRecheckBytes   = 4 << 20
	freeSpaceRecheckDivisor = 1024

	logPrefix      = "log/"
	snapshotPrefix = logPrefix + "snapshot-"
)

// BytesAboveLogReserve returns how many bytes a store can take before only the log's reserve is left. It is
// negative when the reserve is in use. A store without a Spare method has no limit.
func BytesAboveLogReserve(s Store) int64 {
	if limited, ok := s.(interface{ Spare() int64 }); ok {
		return limited.Spare()
	}
	return math.MaxInt64
}

// Spare returns the free bytes above the log's reserve. See BytesAboveLogReserve.
func (f *Folder) Spare() int64 { return f.freeBytesAboveFloor(maxLogReserveBytes) }

// freeBytesAboveFloor returns how many bytes can be written while leaving floor bytes free. The floor is capped at the
// size of the log's reserve.
func (f *Folder) freeBytesAboveFloor(floor int64) int64 {
	available, total := diskSpace(f.root.Name())
	if total == 0 { // the file system doesn't report its size
		return math.MaxInt64
	}
	return available - min(floor, maxLogReserveBytes, total/logReserveDivisor)
}

// enforceLogReserve wraps an object's content in a reader that fails if the object would use the disk space reserved
// for the log. Log entries themselves may use the whole reserve.
func (f *Folder) enforceLogReserve(name string, content io.Reader) io.Reader {
	// Strip runs/ID/ from the name, because each run has its own log under that prefix.
	if inRun, ok := strings.CutPrefix(name, RunsPrefix); ok {
		_, name, _ = strings.Cut(inRun, "/")
	}

	snapshot := strings.HasPrefix(name, snapshotPrefix)
	if strings.HasPrefix(name, logPrefix) && !snapshot {
		return content
	}
	return &logReserveReader{Reader: content, folder: f, isLogSnapshot: snapshot}
}

// logReserveReader reads an object's content, and checks the free space at intervals while the object is being written.
type logReserveReader struct {
	io.Reader
	folder          *Folder
	isLogSnapshot   bool
	bytesRead       int64
	nextCheckOffset int64 // the value of bytesRead at which the free space is checked next
}

// Read fails with ENOSPC if writing the bytes just read would use the disk space reserved for the log.
func (r *logReserveReader) Read(p []byte) (int, error) {
	n, err := r.Reader.Read(p)
	r.bytesRead += int64(n)
	if r.bytesRead < r.nextCheckOffset {
		return n, err
	}

	floor := int64(maxLogReserveBytes)
	if r.isLogSnapshot { // a snapshot lets old log entries be deleted, so it may use half of the remaining space
		floor = r.bytesRead
	}
	spare := r.folder.freeBytesAboveFloor(floor) - int64(n)
	if spare < 0 {
		return 0, errSpaceReservedForLog
	}

	r.nextCheckOffset = r.bytesRead + min(freeSpaceRecheckBytes, spare/freeSpaceRecheckDivisor)
	return n, err
}

// FullError is the error that Create returns if the store's disk or quota is full. Its text doesn't name the
// object, so a job that waits for space keeps showing the same message.
type FullError struct{ Reason string }

// Error returns the reason.
func (e FullError) Error() string { return e.Reason }

// Unwrap returns ENOSPC.
func (e FullError) Unwrap() error { return syscall.ENOSPC }

// toFullError converts err to a FullError if it was caused by a full disk or quota. It returns any other error
// unchanged.
func (f *Folder) toFullError(err error) error {
	if !errors.Is(err, syscall.ENOSPC) && !errors.Is(err, syscall.EDQUOT) {
		return err
	}
	if errno, ok := errors.AsType[syscall.Errno](err); ok && !errors.Is(err, errSpaceReservedForLog) {
		err = errno // drop the temporary file's name from the message
	}
	return FullError{fmt.Sprintf("writing in %s: %v", f.root.Name(), err)}
}

var errSpaceReservedForLog = fmt.Errorf("the remaining space is reserved for the log: %w", syscall.ENOSPC)
