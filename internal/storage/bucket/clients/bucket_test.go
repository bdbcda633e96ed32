package clients

import (
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/tests/must"
)

// secret is a credential that must not appear in any error message.
const secret = "hunter2"

// isolateEnvironment hides the credentials and settings of the user who runs the test.
func isolateEnvironment(t *testing.T) {
	for _, pair := range os.Environ() {
		name, _, _ := strings.Cut(pair, "=")
		switch prefix, _, _ := strings.Cut(name, "_"); prefix {
		case "AWS", "AZURE", "GOOGLE", "STORAGE":
			t.Setenv(name, "")
		}
	}
	t.Setenv("AWS_CONFIG_FILE", os.DevNull)
	t.Setenv("AWS_SHARED_CREDENTIALS_FILE", os.DevNull)
	t.Setenv("AWS_EC2_METADATA_DISABLED", "true")
}

func open(t *testing.T, url string) bucket.Bucket {
	t.Helper()
	l, settings, err := bucket.ParseSettings(url)
	must.OK(t, err)
	b, err := bucket.Open(l, settings)
	must.OK(t, err)
	return b
}

// serve starts a server, and returns its URL.
func serve(t *testing.T, handle http.HandlerFunc) string {
	s := httptest.NewServer(handle)
	t.Cleanup(s.Close)
	return s.URL
}

// serveObject responds to a GET or a HEAD as all clouds do.
func serveObject(w http.ResponseWriter, r *http.Request, content string) {
	w.Header().Set("ETag", `"`+content+`"`)
	if span := r.Header.Get("X-Ms-Range"); span != "" {
		r.Header.Set("Range", span)
	}
	http.ServeContent(w, r, "", time.Unix(1e9, 0), strings.NewReader(content))
}

func readContent(t *testing.T, b bucket.Bucket, o bucket.Object, offset, length int64) (string, error) {
	r, err := b.Read(t.Context(), o, offset, length)
	if err != nil {
		return "", err
	}
	defer r.Close()
	data, err := io.ReadAll(r)
	return string(data), err
}

func listKeys(t *testing.T, b bucket.Bucket, prefix, after string, oneLevel bool) (keys []string, err error) {
	for o, err := range b.List(t.Context(), prefix, after, oneLevel) {
		if err != nil {
			return keys, err
		}
		keys = append(keys, o.Key)
	}
	return keys, nil
}

// tryReading returns the errors of Stat, Read and List for the key "a".
func tryReading(t *testing.T, b bucket.Bucket) (errs [3]error) {
	_, errs[0] = b.Stat(t.Context(), "a")
	_, errs[1] = readContent(t, b, bucket.Object{Key: "a"}, 0, -1)
	_, errs[2] = listKeys(t, b, "a", "", false)
	return errs
}

func wantContent(t *testing.T, b bucket.Bucket, o bucket.Object, offset, length int64, want string) {
	t.Helper()
	if got, err := readContent(t, b, o, offset, length); err != nil || got != want {
		t.Errorf("%q, %d bytes from %d: got %.40q, %v; want %.40q", o.Key, length, offset, got, err, want)
	}
}

func wantRanges(t *testing.T, b bucket.Bucket, o bucket.Object, whole string) {
	t.Helper()
	size := int64(len(whole))
	for _, offset := range []int64{0, 3, size, size + 5} {
		rest := whole[min(offset, size):]
		wantContent(t, b, o, offset, -1, rest)
		for _, length := range []int{0, 2, 1000} {
			wantContent(t, b, o, offset, int64(length), rest[:min(length, len(rest))])
		}
	}
}

func wantError(t *testing.T, err, kind error, texts ...string) {
	t.Helper()
	if failed, isError := errors.AsType[*bucket.Error](err); !isError || failed.Kind != kind {
		t.Errorf("got %#v, want an *Error of the kind %q", err, kind)
		return
	}
	for _, text := range texts {
		if !strings.Contains(err.Error(), text) {
			t.Errorf("%q lacks %q", err, text)
		}
	}
	if strings.Contains(err.Error(), secret) {
		t.Errorf("%q holds a secret", err)
	}
}

// This test uses a fake server, because the emulators can't be made to return most of these errors.
func TestClassifyResponse(t *testing.T) {
	for _, c := range []struct {
		status int
		code   string
		want   failureClass
	}{
		{409, "ConditionalRequestConflict", classTransient}, {400, "RequestTimeout", classTransient}, {200, "InternalError", classTransient},
		{503, "ServerBusy", classTransient}, {429, "", classTransient}, {501, "NotImplemented", classRefused}, {409, "ContainerBeingDeleted", classRefused},
		{404, "NoSuchUpload", classRefused}, {404, "BlobNotFound", classObjectMissing}, {412, "ConditionNotMet", classObjectChanged}, {401, "", classBadCredentials},
	} {
		if got := classifyResponse(c.status, c.code, "").class; got != c.want {
			t.Errorf("%+v: got the class %d", c, got)
		}
	}
}
