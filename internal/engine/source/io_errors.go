package source

import (
	"context"
	"io/fs"

	"github.com/millrace/millrace/internal/engine/processor"
)

// RecordIOError converts an I/O error on input with processor.AsIOFailure, and records the failure for
// WithReadFailureCapture. It returns any other error unchanged.
func RecordIOError(ctx context.Context, err error) error {
	if failure := processor.AsIOFailure(err); failure != nil {
		return recordFirstFailure(ctx, failure)
	}
	return err
}

// WithIOErrorRecording returns a file that passes its errors through RecordIOError.
func WithIOErrorRecording(ctx context.Context, file File) File { return errorRecordingFile{file, ctx} }

// errorRecordingFile passes the errors of a File through RecordIOError.
type errorRecordingFile struct {
	File
	ctx context.Context
}

// ReadAt implements io.ReaderAt.
func (f errorRecordingFile) ReadAt(p []byte, at int64) (int, error) {
	n, err := f.File.ReadAt(p, at)
	return n, RecordIOError(f.ctx, err)
}

// Stat describes the file.
func (f errorRecordingFile) Stat() (fs.FileInfo, error) {
	info, err := f.File.Stat()
	return info, RecordIOError(f.ctx, err)
}
