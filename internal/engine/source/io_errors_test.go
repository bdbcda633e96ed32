package source

import (
	"errors"
	"io/fs"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// failingFile is a file of 100 bytes whose reads fail.
type failingFile struct{ err error }

func (f failingFile) ReadAt([]byte, int64) (int, error) { return 0, f.err }
func (failingFile) Close() error                        { return nil }
func (failingFile) Stat() (fs.FileInfo, error) {
	return &dataroots.FileInfo{SizeBytes: 100, ModifiedAt: time.Unix(0, 0)}, nil
}

func TestIOError_IsNotCorruptData(t *testing.T) {
	for _, errno := range []error{syscall.EIO, syscall.ESTALE} {
		var recorded atomic.Pointer[processor.Failure]
		ctx := WithReadFailureCapture(t.Context(), &recorded)
		fragment := &workpb.Fragment{SizeBytes: 100, Compression: pb.Compression_COMPRESSION_GZIP}

		_, err := openDecompressor(ctx, fragment, Options{preopenedFile: WithIOErrorRecording(ctx, failingFile{errno})})
		got, ok := errors.AsType[*processor.Failure](err)
		if !ok || got != recorded.Load() || got.Class != pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE {
			t.Errorf("%v: got %v, and recorded %v", errno, err, recorded.Load())
		}
	}
}
