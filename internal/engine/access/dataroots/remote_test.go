package dataroots

import (
	"errors"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/storage/bucket"
)

// A forged plan or commit list can hold any key. So every bucket method must refuse a key outside the root,
// without sending a request.
func TestRemoteRoots_ConfineEveryRequest(t *testing.T) {
	r, err := Open([]string{"gs://b/data/?endpoint=http://127.0.0.1:1"})
	if err != nil {
		t.Fatal(err)
	}
	r.DenyStoreAccess("gs://b/data/store?endpoint=http://elsewhere")
	b, own, err := r.WritableBucket("gs://b/data/store2")
	if err != nil {
		t.Fatal(err)
	}
	ctx := t.Context()
	list := func(prefix string) error {
		for _, err := range b.List(ctx, prefix, "", false) {
			return err
		}
		return nil
	}
	for _, key := range []string{"", "data2/x", "data/../x", `data/a\..\..\x`, "data/store/x", "data//store/x", `data/store.\x`} {
		o := bucket.Object{Key: key}
		_, statErr := b.Stat(ctx, key)
		_, readErr := b.Read(ctx, o, 0, -1)
		for i, err := range []error{
			statErr, readErr, list(key), list("data"), b.Create(ctx, key, strings.NewReader("")),
			b.Copy(ctx, o, own), b.Copy(ctx, bucket.Object{Key: own}, key), b.Delete(ctx, own, key),
		} {
			if !errors.As(err, new(*DeniedPathError)) {
				t.Errorf("%q, call %d: %v", key, i, err)
			}
		}
	}
}

func TestRemoteRoots_ReportMissingBucket(t *testing.T) {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if !strings.Contains(r.URL.Path, "/lake/") {
			w.WriteHeader(http.StatusNotFound)
		}
		w.Write([]byte("{}"))
	}))
	defer server.Close()
	t.Setenv("STORAGE_EMULATOR_HOST", server.URL)
	r, err := Open([]string{"gs://lake/empty", "gs://lak/data", server.URL})
	if err != nil {
		t.Fatal(err)
	}
	failures := make(chan string, 3)
	r.CheckBucketAccess(t.Context(), func(_ string, err error) { failures <- err.Error() })
	close(failures)
	if got := <-failures; !strings.HasPrefix(got, "gs://lak/data: the bucket doesn't exist") || len(failures) > 0 {
		t.Errorf("got %q and %d more", got, len(failures))
	}
}

func TestRemoteRoots_RejectInvalidURLs(t *testing.T) {
	for given, want := range map[string]string{
		"gs://b gs://b/a:ro":       "inside the writable root",
		"s3://b/*":                 "not a pattern",
		"s3://b/a:ro?region=local": "comes last",
		"s3://id:SECRET@b":         "credentials",
		"s3://b?key=SECRET":        "endpoint",
	} {
		if _, err := Open(strings.Fields(given)); err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "SECRET") {
			t.Errorf("%s: %v, want %q", given, err, want)
		}
	}
}
