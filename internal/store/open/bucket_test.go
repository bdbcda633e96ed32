package open

import (
	"context"
	"errors"
	"fmt"
	"io"
	"iter"
	"net/http"
	"net/http/httptest"
	"net/url"
	"slices"
	"strings"
	"sync"
	"testing"

	"github.com/minio/minio-go/v7"

	"github.com/millrace/millrace/internal/store"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// Create reports the right outcome although responses are lost.
func TestCreateSurvivesLostResponses(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		t.Run(scheme, func(t *testing.T) {
			s := store.Under(&bucket{client: &lossy{
				client: open(t, bucketURL(t, scheme)).(*bucket).client,
				seen:   map[string]bool{},
			}}, "lossy")
			for name, content := range map[string]string{"small": "x", "large": strings.Repeat("0123456789", partBytes/9)} {
				if err := s.Create(t.Context(), name, strings.NewReader(content)); err != nil {
					t.Fatal(err)
				}
				if err := s.Create(t.Context(), name, strings.NewReader("other")); !errors.Is(err, store.ErrExists) {
					t.Errorf("create %s again: got %v, want ErrExists", name, err)
				}
				r, err := s.Read(t.Context(), name, 0, -1)
				if err != nil {
					t.Fatal(err)
				}
				if got, err := io.ReadAll(r); string(got) != content || err != nil {
					t.Errorf("%s has %d bytes, want %d; %v", name, len(got), len(content), err)
				}
				if err := errors.Join(r.Close(), s.Delete(t.Context(), name)); err != nil {
					t.Error(err)
				}
			}
		})
	}
}

// unsorted lists objects out of order.
type unsorted struct{ client }

func (unsorted) list(_ context.Context, _, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		for _, name := range []string{"a", "c", "b", "d"} {
			if name > after && !yield(store.Object{Name: name}, nil) {
				return
			}
		}
	}
}

func (unsorted) classify(error) errorClass { return transient }

// A listing that is out of order is an error: resuming after a name would miss objects.
func TestUnsortedListingFails(t *testing.T) {
	var got []string
	var lastErr error
	for o, err := range (&bucket{client: unsorted{}}).List(t.Context(), "", "") {
		got, lastErr = append(got, o.Name), err
	}
	if lastErr == nil || !slices.Equal(got, []string{"a", "c", ""}) {
		t.Errorf("got %q, %v; want a, c and an error", got, lastErr)
	}
}

var errLost = errors.New("the reply was lost")

// lossy drops the first response to each write, and interrupts the first response to each
// read.
type lossy struct {
	client
	mu   sync.Mutex
	seen map[string]bool
}

func (l *lossy) lose(err error, request ...any) error {
	l.mu.Lock()
	defer l.mu.Unlock()
	key := fmt.Sprint(request...)
	if l.seen[key] {
		return err
	}
	l.seen[key] = true
	return errLost
}

func (l *lossy) put(ctx context.Context, name, writerID string, data []byte) error {
	return l.lose(l.client.put(ctx, name, writerID, data), writerID)
}

func (l *lossy) begin(ctx context.Context, name, writerID string) (upload, error) {
	u, err := l.client.begin(ctx, name, writerID)
	return &lossyUpload{upload: u, lossy: l, writerID: writerID}, l.lose(err, writerID)
}

func (l *lossy) remove(ctx context.Context, name string) error {
	return l.lose(l.client.remove(ctx, name), "remove", name)
}

func (l *lossy) get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	r, err := l.client.get(ctx, name, offset, length)
	if err != nil || l.lose(nil, "get", name) == nil {
		return r, err
	}
	return struct {
		io.Reader
		io.Closer
	}{io.MultiReader(io.LimitReader(r, 3), lostReader{}), r}, nil
}

// dying fails in the middle of its first read, and rejects all later ones.
type dying struct {
	client
	dead bool
}

func (d *dying) get(context.Context, string, int64, int64) (io.ReadCloser, error) {
	if d.dead {
		return nil, errLost
	}
	d.dead = true
	return io.NopCloser(io.MultiReader(strings.NewReader("some"), lostReader{})), nil
}

func (*dying) classify(error) errorClass { return permanent }

func TestReadFailsIfTheProviderGoesDown(t *testing.T) {
	r, err := (&bucket{client: &dying{}}).Read(t.Context(), "name", 0, -1)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(r); string(got) != "some" || !errors.Is(err, errLost) {
		t.Errorf("got %q, %v; want the first bytes and errLost", got, err)
	}
	if err := r.Close(); err != nil {
		t.Error(err)
	}
}

// Readers would take an error that wraps io.EOF for the object's end.
func TestAClosedConnectionIsNotEOF(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }))
	defer server.Close()
	s, err := openBucket(&url.URL{Scheme: "gs", Host: "bucket", RawQuery: "endpoint=" + server.URL})
	if err != nil {
		t.Fatal(err)
	}
	defer s.Close()
	if _, err := s.Read(t.Context(), "name", 0, -1); err == nil || errors.Is(err, io.EOF) {
		t.Errorf("got %v, want an error that doesn't wrap io.EOF", err)
	}
}

type lostReader struct{}

func (lostReader) Read([]byte) (int, error) { return 0, errLost }

type lossyUpload struct {
	upload
	lossy    *lossy
	writerID string
}

func (u *lossyUpload) putPart(ctx context.Context, n int, data []byte, last bool) error {
	err := u.upload.putPart(ctx, n, data, last)
	if _, ok := u.upload.(*googleUpload); ok && err == nil {
		return nil // fake-gcs-server appends a repeated part
	}
	return u.lossy.lose(err, u.writerID, "piece", n)
}

func (u *lossyUpload) finish(ctx context.Context) error {
	return u.lossy.lose(u.upload.finish(ctx), u.writerID, "finish")
}

// The emulators can't be made to return most of these errors.
func TestClassify(t *testing.T) {
	response := func(status int, code string) error {
		return fmt.Errorf("wrapped: %w", minio.ErrorResponse{StatusCode: status, Code: code})
	}
	for _, c := range []struct {
		client client
		err    error
		want   errorClass
	}{
		{s3{}, response(412, "PreconditionFailed"), exists},
		{s3{}, response(409, "ConditionalRequestConflict"), transient},
		{s3{}, response(503, "SlowDown"), transient},
		{s3{}, response(500, "InternalError"), transient},
		{s3{}, response(404, "NoSuchKey"), missing},
		{s3{}, response(404, "NoSuchBucket"), permanent},
		{s3{}, response(403, "AccessDenied"), permanent},
		{s3{}, response(501, "NotImplemented"), permanent},
		{s3{}, io.ErrUnexpectedEOF, transient},
		{azure{}, httpError{409, "BlobAlreadyExists"}, exists},
		{azure{}, httpError{412, "ConditionNotMet"}, exists},
		{azure{}, httpError{404, "BlobNotFound"}, missing},
		{azure{}, httpError{404, "ContainerNotFound"}, permanent},
		{azure{}, httpError{409, "ContainerBeingDeleted"}, permanent},
		{azure{}, httpError{503, "ServerBusy"}, transient},
		{google{}, httpError{412, "At least one of the pre-conditions you specified did not hold."}, exists},
		{google{}, httpError{429, "The object exceeded the rate limit"}, transient},
		{google{}, httpError{401, "Invalid Credentials"}, permanent},
	} {
		if got := c.client.classify(c.err); got != c.want {
			t.Errorf("%T: %v: got the class %d, want %d", c.client, c.err, got, c.want)
		}
	}
}
