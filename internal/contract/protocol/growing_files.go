package protocol

import (
	"io"
	"io/fs"
	"time"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// FileTailBytes is the length of a file's tail, which Upload.tail_sha256 covers.
const FileTailBytes = 32 << 10

// ReadFileTail returns the last FileTailBytes of a file's first size bytes, or all of them if there are fewer.
func ReadFileTail(file io.ReaderAt, size int64) ([]byte, error) {
	tail := make([]byte, min(size, FileTailBytes))
	if n, err := file.ReadAt(tail, size-int64(len(tail))); n < len(tail) {
		return nil, err
	}
	return tail, nil
}

// An append sets a file's time just before it sets the size. HasGrown waits for the size this often, and this long.
const sizeUpdatePolls, sizeUpdatePollInterval = 20, 10 * time.Millisecond

// HasGrown reports whether a file is larger than the given size. If only the file's time differs from the given one,
// an append may be in progress, so it waits briefly for the size to follow.
func HasGrown(file interface{ Stat() (fs.FileInfo, error) }, size, modifiedUnixNanos int64) bool {
	for range sizeUpdatePolls {
		info, err := file.Stat()
		if err != nil {
			return false
		}
		if info.Size() != size || info.ModTime().UnixNano() == modifiedUnixNanos {
			return info.Size() > size
		}
		time.Sleep(sizeUpdatePollInterval)
	}
	return false
}

// MayReadPlannedPrefix reports whether a retry may keep a file's earlier fragment, although planning again has
// produced the current one. That is so if the file was allowed to grow and is now larger, because the batch that reads
// it verifies the prefix. It is also so if the file is unchanged, but only one of the two plans lets it grow.
func MayReadPlannedPrefix(earlier, current *workpb.Fragment) bool {
	if earlier.GetPath() != current.GetPath() {
		return false
	}
	if earlier.GetSection().GetPrefix() && current.GetSizeBytes() > earlier.GetSizeBytes() {
		return true
	}
	isUnchanged := earlier.GetSizeBytes() == current.GetSizeBytes() && earlier.GetModifiedUnixNanos() == current.GetModifiedUnixNanos()
	return isUnchanged && earlier.GetSection().GetPrefix() != current.GetSection().GetPrefix()
}
