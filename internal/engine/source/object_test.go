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

// oneObject is a fake bucket with a single object. A request fails if its range includes a chosen offset.
type oneObject struct {
	bucket.Bucket
	content []byte
	failsAt int64
}

func (b oneObject) Read(_ context.Context, _ bucket.Object, offset, length int64) (io.ReadCloser, error) {
	if (byteRange{offset, offset + length}).has(b.failsAt) {
		return nil, &bucket.Error{Kind: bucket.ErrUnavailable}
	}
	return io.NopCloser(bytes.NewReader(b.content[offset:][:length])), nil
}

func (b oneObject) open(ctx context.Context) *objectFile {
	size := int64(len(b.content))
	file := &objectFile{remote: remote{bucket: b, object: bucket.Object{Size: size}}, fragment: &workpb.Fragment{Path: "s3://b/x", SizeBytes: size, Extent: size}}
	file.ctx, file.cancel = context.WithCancel(ctx)
	return file
}

func TestObjectReadsAnywhere(t *testing.T) {
	content, random := make([]byte, 2<<20), rand.New(rand.NewPCG(1, 2))
	_, _ = rand.NewChaCha8([32]byte{}).Read(content)
	for _, ofOthers := range []int64{0, crowdedBytes} {
		before := heldBytes.Add(ofOthers)
		file := oneObject{content: content, failsAt: -1}.open(t.Context())
		file.expected = byteRange{1 << 20, 3 << 19}
		for range 100 {
			at, got := random.IntN(len(content)), make([]byte, random.IntN(200_000))
			n, err := file.ReadAt(got, int64(at))
			if want := content[at:min(at+len(got), len(content))]; !bytes.Equal(got[:n], want) || (err == io.EOF) != (n < len(got)) {
				t.Errorf("%d bytes at %d: got %d, %v", len(got), at, n, err)
			}
		}
		if file.Close(); heldBytes.Load() != before {
			t.Errorf("a closed file holds %d bytes", heldBytes.Load()-before)
		}
		heldBytes.Add(-ofOthers)
	}
}

func TestBlocksFitTheMemory(t *testing.T) {
	const memory = 3 * mostBlock / 2
	LimitMemory(memory)
	defer LimitMemory(0)
	file := oneObject{content: make([]byte, aheadBytes), failsAt: -1}.open(t.Context())
	defer file.Close()
	file.expected = byteRange{0, aheadBytes}
	if _, err := file.ReadAt(make([]byte, 1), 0); err != nil || heldBytes.Load() > memory {
		t.Errorf("%d bytes are held: %v", heldBytes.Load(), err)
	}
}

func TestOutageIsNoBadRecord(t *testing.T) {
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
		for _, at := range []int64{0, leastBlock + 1} {
			var watched atomic.Pointer[processor.Failure]
			file := oneObject{content: c.content, failsAt: at}.open(WatchReads(t.Context(), &watched))
			file.fragment.Compression = compressionOf(c.content)
			in := NewReader(nil, c.plan, Options{opened: file, ahead: &fetchAhead{}}).Input([]*workpb.Split{{To: file.object.Size, Source: file.fragment}})
			var last error
			for _, last = range format.Read(t.Context(), in, format.Request{Columns: columns}) {
			}
			if got, ok := errors.AsType[*processor.Failure](last); !ok || got != watched.Load() || got.Class != pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE {
				t.Errorf("%s, at byte %d: %v", name, at, last)
			}
		}
	}
}
