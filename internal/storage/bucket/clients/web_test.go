package clients

import (
	"errors"
	"fmt"
	"io/fs"
	"net/http"
	"os"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// forgetDownloads empties the download cache, so that the test continues as if in another process.
func forgetDownloads(t *testing.T) {
	old := downloads
	t.Cleanup(func() { downloads = old })
	downloads = &downloadCache{maxBytes: old.maxBytes}
}

func TestWeb_ReadsWithAndWithoutRangeSupport(t *testing.T) {
	longtest.Skip(t)
	for name, answer := range map[string]func(http.ResponseWriter, *http.Request, string){
		"ranges": serveObject,
		"no ranges": func(w http.ResponseWriter, _ *http.Request, content string) {
			w.Header().Set("ETag", `"same"`)
			w.(http.Flusher).Flush() // flush, so that the response has no Content-Length
			fmt.Fprint(w, content)
		},
		"weak ETag": func(w http.ResponseWriter, r *http.Request, content string) {
			w.Header().Set("ETag", `W/"same"`)
			http.ServeContent(w, r, "", time.Time{}, strings.NewReader(content))
		},
	} {
		t.Run(name, func(t *testing.T) {
			var current atomic.Value
			proxy := storetest.NewProxy(t, serve(t, func(w http.ResponseWriter, r *http.Request) {
				if r.Method != http.MethodGet || r.RequestURI != "/a%2Fb?sig="+secret {
					w.WriteHeader(http.StatusForbidden)
					return
				}
				answer(w, r, current.Load().(string))
			}))
			b := open(t, proxy.Endpoint)
			for _, want := range []string{"0123456789", ""} {
				current.Store(want)
				o, err := b.Stat(t.Context(), "a%2Fb?sig="+secret)
				if err != nil || o.Size != int64(len(want)) {
					t.Fatalf("got %+v, %v", o, err)
				}
				forgetDownloads(t)
				proxy.InjectOnce(storetest.MatchOps(storetest.OpRead), storetest.Fault{TruncateBody: true, AfterBytes: 4})
				wantRanges(t, b, o, want)
				for _, other := range []string{"9876543210", "0"} {
					forgetDownloads(t)
					current.Store(other)
					_, err = readContent(t, b, o, 5, 2)
					wantError(t, err, bucket.ErrChanged)
				}
			}
			_, err := b.Stat(t.Context(), "other?sig="+secret)
			wantError(t, err, fs.ErrPermission, "/other", "403")
		})
	}
}

func TestWeb_DownloadsAreSharedAndBounded(t *testing.T) {
	longtest.Skip(t)
	t.Setenv("TMPDIR", t.TempDir())
	proxy := storetest.NewProxy(t, serve(t, func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "0123456789") }))
	b := open(t, proxy.Endpoint)
	o, err := b.Stat(t.Context(), "a")
	must.OK(t, err)
	for process := 1; process <= 2; process++ {
		var group sync.WaitGroup
		for range 16 {
			group.Go(func() { wantContent(t, b, o, 2, 3, "234") })
		}
		group.Wait()
		if got := len(proxy.Requests()); got != process {
			t.Errorf("%d downloads by %d processes", got, process)
		}
		forgetDownloads(t)
	}
	downloads.maxBytes = 15
	r, err := b.Read(t.Context(), o, 0, -1)
	must.OK(t, err)
	_, err = b.Stat(t.Context(), "b")
	wantError(t, err, bucket.ErrRefused, "downloads are limited")
	r.Close()
	wantContent(t, b, bucket.Object{Key: "b"}, 2, 3, "234")
	if files, err := os.ReadDir(os.TempDir()); err != nil || len(files) > 0 {
		t.Errorf("the temporary folder holds %v, %v", files, err)
	}
}

func TestWeb_ChecksEveryRedirect(t *testing.T) {
	serveAllHosts(t, func(w http.ResponseWriter, r *http.Request) {
		if r.Host == "outside" || r.Referer() != "" {
			t.Errorf("a request to %s, from %q", r.Host, r.Referer())
		}
		targets := map[string]string{
			"/a": "https://mirror/file", "/two": "/out", "/out": "https://outside/file", "/loop": "/loop",
			"/plain": "http://mirror/file", "/local": "file:///etc/passwd", "/invalid": "https://a b/",
		}
		if target, found := targets[r.URL.Path]; found {
			w.Header().Set("Location", target+"?sig="+secret)
			w.WriteHeader(http.StatusFound)
		} else {
			serveDigits(w, r)
		}
	})
	errOutside := errors.New("outside")
	b, err := bucket.Open(location.Parse("https://server"), bucket.Settings{CheckRedirect: func(url string) error {
		if url == "https://outside/file" {
			return errOutside
		}
		return nil
	}})
	must.OK(t, err)
	wantRanges(t, b, bucket.Object{Key: "a"}, "0123456789")
	for key, kind := range map[string]error{"two": errOutside, "loop": bucket.ErrRefused, "plain": bucket.ErrRefused, "local": bucket.ErrRefused, "invalid": bucket.ErrRefused} {
		_, err := b.Stat(t.Context(), key)
		wantError(t, err, kind, "redirect")
		_, err = readContent(t, b, bucket.Object{Key: key, Version: "0123456789"}, 0, 1)
		wantError(t, err, kind, "redirect")
	}
}
