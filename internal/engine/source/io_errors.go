package source

import (
	"context"
	"io/fs"

	"github.com/millrace/millrace/internal/engine/processor"
)

// ReportIOError converts an I/O error on input with processor.IOFailure, and records the failure for WatchReads. It
// returns any other error unchanged.
func ReportIOError(ctx context.Context, err error) error {
	if failure := processor.IOFailure(err); failure != nil {
		return report(ctx, failure)
	}
	return err
}

// WatchFile returns a file that passes its errors through ReportIOError.
func WatchFile(ctx context.Context, file File) File { return watchedFile{file, ctx} }

type watchedFile struct {
	File
	ctx context.Context
}

// ReadAt implements io.ReaderAt.
func (f watchedFile) ReadAt(p []byte, at int64) (int, error) {
	n, err := f.File.ReadAt(p, at)
	return n, ReportIOError(f.ctx, err)
}

// Stat describes the file.
func (f watchedFile) Stat() (fs.FileInfo, error) {
	info, err := f.File.Stat()
	return info, ReportIOError(f.ctx, err)
}
