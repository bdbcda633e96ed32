package uploads

import (
	"context"
	"io"
	"io/fs"
	"os"
	"sync"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// File is an open upload. Sequential reads share one stream from the store, and other reads use
// range requests.
type File struct {
	upload     *pb.Upload
	store      store.Store
	objectName string
	ctx        context.Context
	cancel     context.CancelFunc

	mu         sync.Mutex
	nextOffset int64         // the offset after the last read; -1 after the stream has failed
	stream     io.ReadCloser // positioned at nextOffset; nil until the first sequential read
}

// ReadAt implements io.ReaderAt.
func (f *File) ReadAt(p []byte, at int64) (int, error) {
	wanted := min(int64(len(p)), f.upload.GetSizeBytes()-at)
	if wanted <= 0 {
		return 0, io.EOF
	}
	n, err := f.readAt(p[:wanted], at)
	if err == nil && n < len(p) {
		err = io.EOF
	}
	return n, err
}

// readAt fills p, which must not extend beyond the end of the file. It uses the shared stream if the read continues the
// previous one.
func (f *File) readAt(p []byte, at int64) (int, error) {
	if !f.mu.TryLock() { // another read is in progress, so use a separate request
		return f.readRange(p, at)
	}
	defer f.mu.Unlock()

	isSequential := at == f.nextOffset
	f.nextOffset = at + int64(len(p))
	if !isSequential {
		f.closeStream()
		return f.readRange(p, at)
	}

	if f.stream == nil {
		var err error
		f.stream, err = f.openRange(at, f.upload.GetSizeBytes())
		if err != nil {
			return 0, err
		}
	}
	n, err := io.ReadFull(f.stream, p)
	if err != nil {
		f.nextOffset = -1
		f.closeStream()
	}
	return n, err
}

// readRange reads with a separate range request.
func (f *File) readRange(p []byte, at int64) (int, error) {
	part, err := f.openRange(at, at+int64(len(p)))
	if err != nil {
		return 0, err
	}
	defer part.Close()
	return io.ReadFull(part, p)
}

// openRange returns a reader that starts at the offset from, and covers at least the bytes [from, to). Uploads are
// stored in checksummed frames, so it requests whole frames, and skips the bytes before from.
func (f *File) openRange(from, to int64) (io.ReadCloser, error) {
	const frameBytes = jobdata.UploadFrameBytes
	start := jobdata.UploadFrameOffset(from / frameBytes)
	end := jobdata.UploadFrameOffset((to + frameBytes - 1) / frameBytes)
	frames, err := jobdata.OpenRange(f.ctx, f.store, f.objectName, start, end-start)
	if err != nil {
		return nil, err
	}

	content := frames.ContentReader()
	if _, err := io.CopyN(io.Discard, content, from%frameBytes); err != nil {
		content.Close()
		return nil, err
	}
	return content, nil
}

func (f *File) closeStream() {
	if f.stream != nil {
		f.stream.Close()
		f.stream = nil
	}
}

// Close closes the file.
func (f *File) Close() error {
	f.cancel()
	f.mu.Lock()
	defer f.mu.Unlock()
	f.closeStream()
	return nil
}

// Stat describes the original file on the client.
func (f *File) Stat() (os.FileInfo, error) { return FileInfo(f.upload), nil }

// FileInfo describes an upload as the client reported it.
func FileInfo(u *pb.Upload) fs.FileInfo {
	return &dataroots.FileInfo{Path: u.GetPath(), SizeBytes: u.GetSizeBytes(), ModifiedAt: time.Unix(0, u.GetModifiedUnixNanos())}
}
