package source

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"io"
	"math/rand/v2"
	"sync/atomic"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// singleObjectBucket is a fake bucket with a single object. A request fails if its range includes a chosen offset.
type singleObjectBucket struct {
	bucket.Bucket
	content       []byte
	failingOffset int64
}

func (b singleObjectBucket) Read(_ context.Context, _ bucket.Object, offset, length int64) (io.ReadCloser, error) {
	if (byteRange{offset, offset + length}).contains(b.failingOffset) {
		return nil, &bucket.Error{Kind: bucket.ErrUnavailable}
	}
	return io.NopCloser(bytes.NewReader(b.content[offset:][:length])), nil
}

func (b singleObjectBucket) open(ctx context.Context) *objectFile {
	size := int64(len(b.content))
	file := &objectFile{remoteObject: remoteObject{rangeReader: b, object: bucket.Object{Size: size}}, fragment: &workpb.Fragment{Path: "s3://b/x", SizeBytes: size, Extent: size}}
	file.ctx, file.cancel = context.WithCancel(ctx)
	return file
}

func TestObjectFile_SupportsRandomAccess(t *testing.T) {
	content, random := make([]byte, 2<<20), rand.New(rand.NewPCG(1, 2))
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	for _, ofOthers := range []int64{0, defaultBlockMemoryLimit} {
		before := cachedBlockBytes.Add(ofOthers)
		file := singleObjectBucket{content: content, failingOffset: -1}.open(t.Context())
		file.sequentialRange = byteRange{1 << 20, 3 << 19}
		for range 100 {
			at, got := random.IntN(len(content)), make([]byte, random.IntN(200_000))
			n, err := file.ReadAt(got, int64(at))
			if want := content[at:min(at+len(got), len(content))]; !bytes.Equal(got[:n], want) || (err == io.EOF) != (n < len(got)) {
				t.Errorf("%d bytes at %d: got %d, %v", len(got), at, n, err)
			}
		}
		if file.Close(); cachedBlockBytes.Load() != before {
			t.Errorf("a closed file holds %d bytes", cachedBlockBytes.Load()-before)
		}
		cachedBlockBytes.Add(-ofOthers)
	}
}

func TestObjectFile_RespectsMemoryBudget(t *testing.T) {
	const memory = 3 * maxBlockBytes / 2
	SetMemoryBudget(memory)
	defer SetMemoryBudget(0)
	file := singleObjectBucket{content: make([]byte, readAheadBytes), failingOffset: -1}.open(t.Context())
	defer file.Close()
	file.sequentialRange = byteRange{0, readAheadBytes}
	if _, err := file.ReadAt(make([]byte, 1), 0); err != nil || cachedBlockBytes.Load() > memory {
		t.Errorf("%d bytes are held: %v", cachedBlockBytes.Load(), err)
	}
}

func TestObjectFile_ReportsOutageAsUnavailable(t *testing.T) {
	lines := bytes.Repeat([]byte("{\"n\": 123456789}\n"), 10_000)
	var packed bytes.Buffer
	z, _ := gzip.NewWriterLevel(&packed, gzip.NoCompression)
	_, _ = z.Write(lines)
	z.Close()
	columns := []*workpb.Column{{Name: "n", Type: "BIGINT"}}
	for name, c := range map[string]struct {
		content []byte
		plan    *workpb.Plan
	}{
		"CSV":       {bytes.Repeat([]byte("\"12345678\"\n"), 10_000), &workpb.Plan{Format: pb.Format_FORMAT_CSV, Columns: columns}},
		"JSON":      {lines, &workpb.Plan{Format: pb.Format_FORMAT_JSON}},
		"gzip":      {packed.Bytes(), &workpb.Plan{Format: pb.Format_FORMAT_JSON}},
		"documents": {fmt.Appendf(nil, "[%s{}]", bytes.ReplaceAll(lines, []byte("\n"), []byte(","))), &workpb.Plan{Format: pb.Format_FORMAT_JSON, Documents: true}},
	} {
		for _, at := range []int64{0, minBlockBytes + 1} {
			var watched atomic.Pointer[processor.Failure]
			file := singleObjectBucket{content: c.content, failingOffset: at}.open(WithReadFailureCapture(t.Context(), &watched))
			file.fragment.Compression = detectCompression(c.content)
			in := NewReader(nil, c.plan, Options{preopenedFile: file, prefetcher: &objectPrefetcher{}}).StepInput([]*workpb.Split{{To: file.object.Size, Source: file.fragment}})
			var last error
			for _, last = range format.DecodeText(t.Context(), in, format.ReadRequest{Columns: columns}) {
			}
			if got, ok := errors.AsType[*processor.Failure](last); !ok || got != watched.Load() || got.Class != pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE {
				t.Errorf("%s, at byte %d: %v", name, at, last)
			}
		}
	}
}
