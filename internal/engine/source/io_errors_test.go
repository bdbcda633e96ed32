package source

import (
	"errors"
	"io/fs"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/roots"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// faultyFile is a file of 100 bytes whose reads fail.
type faultyFile struct{ err error }

func (f faultyFile) ReadAt([]byte, int64) (int, error) { return 0, f.err }
func (faultyFile) Close() error                        { return nil }
func (faultyFile) Stat() (fs.FileInfo, error) {
	return &roots.Info{Bytes: 100, Modified: time.Unix(0, 0)}, nil
}

func TestIOError_IsNotCorruptData(t *testing.T) {
	for _, errno := range []error{syscall.EIO, syscall.ESTALE} {
		var recorded atomic.Pointer[processor.Failure]
		ctx := WatchReads(t.Context(), &recorded)
		fragment := &workpb.Fragment{SizeBytes: 100, Compression: pb.Compression_COMPRESSION_GZIP}

		_, err := openCompressed(ctx, fragment, Options{opened: WatchFile(ctx, faultyFile{errno})})
		got, ok := errors.AsType[*processor.Failure](err)
		if !ok || got != recorded.Load() || got.Class != pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE {
			t.Errorf("%v: got %v, and recorded %v", errno, err, recorded.Load())
		}
	}
}
