package bucket

import (
	"bytes"
	"encoding/xml"
	"fmt"
	"io"
	"io/fs"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// These tests cover behaviour that the emulators can't produce. Each uses a fake server for one part of a cloud's
// protocol.

// fake opens a bucket with credentials. The bucket's requests go through a proxy to the given handler.
func fake(t *testing.T, scheme string, handle http.HandlerFunc) (*cloud, *storetest.Proxy) {
	longtest.Skip(t)
	isolate(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "user")
	t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
	t.Setenv("AZURE_STORAGE_ACCOUNT", "account")
	t.Setenv("AZURE_STORAGE_SAS_TOKEN", "sig="+secret)
	proxy := storetest.NewProxy(t, serve(t, handle))
	return open(t, scheme+"://bucket?endpoint="+proxy.Endpoint).(*cloud), proxy
}

func digits(w http.ResponseWriter, r *http.Request) { serveObject(w, r, "0123456789") }

func s3Error(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", code)
}

func TestStalledConnectionsAreReplaced(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		b, proxy := fake(t, scheme, digits)
		b.idleTimeout = 50 * time.Millisecond // a short timeout is safe: a slow machine just retries more often
		var n atomic.Int64
		proxy.Hook(func(r storetest.Request) storetest.Fault {
			try := n.Add(1)
			if try == 1 {
				<-r.HTTP.Context().Done()
			}
			return storetest.Fault{Stall: try == 2, After: 4}
		})
		wantContent(t, b, Object{Key: "a"}, 1, -1, "123456789")
	}
}

func TestAnOutageIsNoEndOfFile(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		b, proxy := fake(t, scheme, digits)
		b.retryTime = 0
		proxy.Hook(func(r storetest.Request) storetest.Fault {
			return storetest.Fault{Cut: true, After: 4, Drop: r.Offset > 0}
		})
		for _, offset := range []int64{0, 1} {
			_, err := content(t, b, Object{Key: "a"}, offset, -1)
			wantError(t, err, ErrUnavailable)
		}
	}
}

func TestOpenBodiesAndStoresNeedNoBudget(t *testing.T) {
	b, _ := fake(t, location.S3, digits)
	b.budget.limit = 1
	for range 20 {
		r, err := b.Read(t.Context(), Object{Key: "a"}, 0, -1)
		must.OK(t, err)
		defer r.Close()
	}
	b.isStore, b.budget.limit = true, 0
	wantContent(t, b, Object{Key: "a"}, 0, 2, "01")
}

func TestBucketsFollowNoRedirect(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		other := serve(t, func(http.ResponseWriter, *http.Request) { t.Errorf("%s follows a redirect", scheme) })
		b, _ := fake(t, scheme, func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, other+"/?"+secret, http.StatusPermanentRedirect)
		})
		for _, err := range tryReading(t, b) {
			wantError(t, err, ErrRefused, "308")
		}
	}
}

func TestErrorsNameTheWayOut(t *testing.T) {
	for _, c := range []struct {
		scheme string
		status int
		code   string
		kind   error
		advice string
	}{
		{"s3", 403, "AccessDenied", fs.ErrPermission, "s3:GetObject"},
		{"s3", 400, "ExpiredToken", fs.ErrPermission, "aws sso login"},
		{"s3", 301, "PermanentRedirect", ErrSetup, "AWS_REGION"},
		{"az", 403, "AuthorizationPermissionMismatch", fs.ErrPermission, "Storage Blob Data Reader"},
		{"az", 403, "AuthenticationFailed", fs.ErrPermission, "have expired"},
		{"gs", 401, "", fs.ErrPermission, "no credentials were found: run `gcloud"},
	} {
		b, proxy := fake(t, c.scheme, digits)
		proxy.Hook(func(storetest.Request) storetest.Fault { return storetest.Fault{Status: c.status, Code: c.code} })
		for _, err := range tryReading(t, b) {
			wantError(t, err, c.kind, c.scheme+"://bucket/a", c.advice)
		}
	}
}

func TestTheRegionIsCorrectedOnce(t *testing.T) {
	for status, code := range map[int]string{301: "PermanentRedirect", 400: "AuthorizationHeaderMalformed"} {
		b, proxy := fake(t, location.S3, func(w http.ResponseWriter, r *http.Request) {
			region := strings.TrimPrefix(r.URL.Path, "/bucket/")
			if w.Header().Set("X-Amz-Bucket-Region", region); strings.Contains(r.Header.Get("Authorization"), region) {
				digits(w, r)
			} else {
				s3Error(w, status, code)
			}
		})
		o, err := b.Stat(t.Context(), "eu-west-1")
		must.OK(t, err)
		wantContent(t, b, o, 0, 2, "01")
		if got := proxy.Requests(); len(got) != 3 {
			t.Errorf("got %v, want one request more than two", got)
		}
		_, err = b.Stat(t.Context(), "eu-west-2")
		wantError(t, err, ErrSetup, "another region")
	}
}

func TestListingsFollowAllPages(t *testing.T) {
	for scheme, c := range map[string]struct{ parameter, page string }{
		"s3": {"continuation-token", "<R><Contents><Key>%s</Key></Contents><NextContinuationToken>%s</NextContinuationToken><IsTruncated>%v</IsTruncated></R>"},
		"az": {"marker", "<R><Blobs><Blob><Name>%[1]s</Name></Blob></Blobs><NextMarker>%[2]s</NextMarker></R>"},
		"gs": {"pageToken", `{"items": [{"name": %[1]q}], "nextPageToken": %[2]q}`},
	} {
		b, _ := fake(t, scheme, func(w http.ResponseWriter, r *http.Request) {
			token := r.FormValue(c.parameter)
			next := map[string]string{"": "1", "1": "2"}[token]
			fmt.Fprintf(w, c.page, "k"+token, next, next != "")
		})
		for _, oneLevel := range []bool{false, true} {
			if got, err := keys(t, b, "", "", oneLevel); err != nil || !slices.Equal(got, []string{"k", "k1", "k2"}) {
				t.Errorf("%s: got %q, %v", scheme, got, err)
			}
		}
	}
}

func TestOnlyAStoreNeedsOrderedPages(t *testing.T) {
	b, _ := fake(t, location.Google, func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, map[string]string{
			"":  `{"items": [{"name": "c"}, {"name": "a"}], "nextPageToken": "1"}`,
			"1": `{"nextPageToken": "2"}`,
			"2": `{"items": [{"name": "b"}]}`,
		}[r.FormValue("pageToken")])
	})
	got, err := keys(t, b, "", "", false)
	if err != nil || len(got) != 3 {
		t.Errorf("got %q, %v", got, err)
	}
	b.isStore = true
	_, err = keys(t, b, "", "", false)
	wantError(t, err, ErrRefused, "a comes after c")
}

// fakeUploads opens a bucket on a fake S3 server that supports multipart uploads. The server uses a part's size as
// its ETag. For a copied part, it uses the source range instead. The returned channel receives the ETags of each
// finished upload.
func fakeUploads(t *testing.T) (*cloud, *storetest.Proxy, <-chan []string) {
	finished := make(chan []string, 1)
	b, proxy := fake(t, location.S3, func(w http.ResponseWriter, r *http.Request) {
		if names := fmt.Sprint(r.Header); strings.Contains(names, "Checksum") || strings.Contains(names, "Trailer") {
			t.Errorf("compatible servers refuse the newer checksums: %s", names)
		}
		switch {
		case r.URL.Query().Has("uploads"):
			fmt.Fprint(w, "<R><UploadId>1</UploadId></R>")
		case r.Method == http.MethodPut:
			io.Copy(io.Discard, r.Body) //nolint:errcheck // the client would notice
			w.Header().Set("ETag", r.Header.Get("X-Amz-Decoded-Content-Length"))
			fmt.Fprintf(w, "<R><ETag>%s</ETag></R>", r.Header.Get("X-Amz-Copy-Source-Range"))
		case r.Method == http.MethodPost:
			var parts struct {
				ETags []string `xml:"Part>ETag"`
			}
			xml.NewDecoder(r.Body).Decode(&parts) //nolint:errcheck // the test checks the parts
			finished <- parts.ETags
			fmt.Fprint(w, "<R><Bucket>bucket</Bucket></R>")
		}
	})
	return b, proxy, finished
}

func TestPartsAreEqualAndParallel(t *testing.T) {
	b, proxy, finished := fakeUploads(t)
	data := make([]byte, 2*partBytes+5)
	upload := func() {
		must.OK(t, b.Create(t.Context(), "a", bytes.NewReader(data)))
		if got := <-finished; !slices.Equal(got, []string{"8388608", "8388608", "5"}) {
			t.Errorf("the parts have %v bytes", got)
		}
	}
	proxy.Gather(3, storetest.Is(storetest.Part))
	upload()
	for spareParts.TryAcquire(1) { // take all spare buffers, as other uploads might
		defer spareParts.Release(1)
	}
	upload()
	b.service.maxParts = 1
	wantError(t, b.Create(t.Context(), "a", bytes.NewReader(data)), ErrRefused, "smaller files")
}

func TestS3CopiesLargeObjectsInParts(t *testing.T) {
	const size = 6_000_000_001
	b, proxy, finished := fakeUploads(t)
	proxy.Once(storetest.Is(storetest.Copy), storetest.Fault{Status: 200, Code: "InternalError"})
	must.OK(t, b.Copy(t.Context(), Object{Key: "a", Size: size}, "b"))
	var next int64
	for _, part := range <-finished {
		var first, last int64
		if _, err := fmt.Sscanf(part, "bytes=%d-%d", &first, &last); err != nil || first != next || last-first >= 5e9 {
			t.Fatalf("the part at %d is %q", next, part)
		}
		next = last + 1
	}
	if next != size {
		t.Errorf("%d bytes were copied", next)
	}
}

// Each fake server reports the copy as complete only in its third response.
func TestCopyWaitsUntilItIsComplete(t *testing.T) {
	for scheme, answer := range map[string]func(w http.ResponseWriter, r *http.Request, n int){
		"s3": func(w http.ResponseWriter, _ *http.Request, n int) {
			fmt.Fprint(w, []string{"<Error/>", "<Error/>", "<R><ETag>e</ETag></R>"}[n])
		},
		"gs": func(w http.ResponseWriter, r *http.Request, _ int) {
			token := r.FormValue("rewriteToken")
			fmt.Fprintf(w, `{"done": %v, "rewriteToken": "x%s"}`, token == "xx", token)
		},
		"az": func(w http.ResponseWriter, _ *http.Request, n int) {
			w.Header().Set("X-Ms-Copy-Id", "1")
			w.Header().Set("X-Ms-Copy-Status", []string{"pending", "pending", "success"}[n])
			w.WriteHeader([]int{202, 200, 200}[n])
		},
	} {
		var n atomic.Int64
		b, _ := fake(t, scheme, func(w http.ResponseWriter, r *http.Request) { answer(w, r, int(n.Add(1))-1) })
		if err := b.Copy(t.Context(), Object{Key: "a"}, "b"); err != nil || n.Load() != 3 {
			t.Errorf("%s: got %v after %d requests", scheme, err, n.Load())
		}
	}
}

func TestS3DeletesInBatches(t *testing.T) {
	b, proxy := fake(t, location.S3, func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "<DeleteResult/>") })
	must.OK(t, b.Delete(t.Context(), slices.Repeat([]string{"a"}, 2500)...))
	if got := len(proxy.Requests()); got != 3 {
		t.Errorf("%d requests, want 3", got)
	}
	b, _ = fake(t, location.S3, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "<DeleteResult><Error><Key>b</Key><Code>AccessDenied</Code></Error></DeleteResult>")
	})
	wantError(t, b.Delete(t.Context(), "a", "b"), fs.ErrPermission, "s3:DeleteObject")
}

func TestS3ObjectWithAnyExpiresHeader(t *testing.T) {
	b, _ := fake(t, location.S3, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Expires", "0")
		digits(w, r)
	})
	b.retryTime = 0
	wantContent(t, b, Object{Key: "a"}, 0, 2, "01")
}

func TestS3UsesTheHostsOfTheAWSTools(t *testing.T) {
	isolate(t)
	nameHost := &http.Transport{Proxy: func(r *http.Request) (*url.URL, error) { return nil, &failure{text: r.URL.Host} }}
	for endpoint, host := range map[string]string{"": "logs.s3.eu-west-1.", "https://s3.dualstack.eu-west-1.amazonaws.com": "logs.s3.dualstack."} {
		b := open(t, "s3://logs").(*cloud)
		var err error
		b.connect, err = openS3("logs", Settings{Endpoint: endpoint, Region: "eu-west-1"}, transport{b.server, nameHost})
		must.OK(t, err)
		_, err = b.Stat(t.Context(), "a")
		wantError(t, err, ErrRefused, host)
	}
}
