package clients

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
	"github.com/millrace/millrace/internal/storage/bucket"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// These tests cover behaviour that the emulators can't produce. Each uses a fake server for one part of a cloud's
// protocol.

// openFakeBucket opens a bucket with credentials. The bucket's requests go through a proxy to the given handler.
func openFakeBucket(t *testing.T, scheme string, handle http.HandlerFunc) (*cloudBucket, *storetest.Proxy) {
	longtest.Skip(t)
	setFakeCredentials(t)
	proxy := storetest.NewProxy(t, serve(t, handle))
	return open(t, scheme+"://bucket?endpoint="+proxy.Endpoint).(*cloudBucket), proxy
}

func setFakeCredentials(t *testing.T) {
	isolateEnvironment(t)
	t.Setenv("AWS_ACCESS_KEY_ID", "user")
	t.Setenv("AWS_SECRET_ACCESS_KEY", secret)
	t.Setenv("AZURE_STORAGE_ACCOUNT", "account")
	t.Setenv("AZURE_STORAGE_SAS_TOKEN", "sig="+secret)
}

func serveDigits(w http.ResponseWriter, r *http.Request) { serveObject(w, r, "0123456789") }

func s3Error(w http.ResponseWriter, status int, code string) {
	w.WriteHeader(status)
	fmt.Fprintf(w, "<Error><Code>%s</Code></Error>", code)
}

func TestRead_ReplacesStalledConnection(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		b, proxy := openFakeBucket(t, scheme, serveDigits)
		b.idleTimeout = 50 * time.Millisecond // a short timeout is safe: a slow machine just retries more often
		var n atomic.Int64
		proxy.SetFaultHook(func(r storetest.Request) storetest.Fault {
			try := n.Add(1)
			if try == 1 {
				<-r.HTTP.Context().Done()
			}
			return storetest.Fault{StallBody: try == 2, AfterBytes: 4}
		})
		wantContent(t, b, bucket.Object{Key: "a"}, 1, -1, "123456789")
	}
}

func TestRead_OutageIsErrorNotEOF(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		b, proxy := openFakeBucket(t, scheme, serveDigits)
		b.maxRetryDuration = 0
		proxy.SetFaultHook(func(r storetest.Request) storetest.Fault {
			return storetest.Fault{TruncateBody: true, AfterBytes: 4, DropRequest: r.Offset > 0}
		})
		for _, offset := range []int64{0, 1} {
			_, err := readContent(t, b, bucket.Object{Key: "a"}, offset, -1)
			wantError(t, err, bucket.ErrUnavailable)
		}
	}
}

func TestRequestLimiter_ExemptsOpenBodiesAndStores(t *testing.T) {
	b, _ := openFakeBucket(t, location.S3, serveDigits)
	b.limiter.limit = 1
	for range 20 {
		r, err := b.Read(t.Context(), bucket.Object{Key: "a"}, 0, -1)
		must.OK(t, err)
		defer r.Close()
	}
	b.isClusterStore, b.limiter.limit = true, 0
	wantContent(t, b, bucket.Object{Key: "a"}, 0, 2, "01")
}

func TestBucket_DoesNotFollowRedirects(t *testing.T) {
	for _, scheme := range storetest.Schemes {
		other := serve(t, func(http.ResponseWriter, *http.Request) { t.Errorf("%s follows a redirect", scheme) })
		b, _ := openFakeBucket(t, scheme, func(w http.ResponseWriter, r *http.Request) {
			http.Redirect(w, r, other+"/?"+secret, http.StatusPermanentRedirect)
		})
		for _, err := range tryReading(t, b) {
			wantError(t, err, bucket.ErrRefused, "308")
		}
	}
}

func TestErrors_IncludeAdvice(t *testing.T) {
	for _, c := range []struct {
		scheme string
		status int
		code   string
		kind   error
		advice string
	}{
		{"s3", 403, "AccessDenied", fs.ErrPermission, "s3:GetObject"},
		{"s3", 400, "ExpiredToken", fs.ErrPermission, "aws sso login"},
		{"s3", 301, "PermanentRedirect", bucket.ErrSetup, "AWS_REGION"},
		{"az", 403, "AuthorizationPermissionMismatch", fs.ErrPermission, "Storage Blob Data Reader"},
		{"az", 403, "AuthenticationFailed", fs.ErrPermission, "have expired"},
		{"gs", 401, "", fs.ErrPermission, "no credentials were found: run `gcloud"},
	} {
		b, proxy := openFakeBucket(t, c.scheme, serveDigits)
		proxy.SetFaultHook(func(storetest.Request) storetest.Fault {
			return storetest.Fault{HTTPStatus: c.status, ErrorCode: c.code}
		})
		for _, err := range tryReading(t, b) {
			wantError(t, err, c.kind, c.scheme+"://bucket/a", c.advice)
		}
	}
}

func TestS3_CorrectsRegionOnce(t *testing.T) {
	for status, code := range map[int]string{301: "PermanentRedirect", 400: "AuthorizationHeaderMalformed"} {
		b, proxy := openFakeBucket(t, location.S3, func(w http.ResponseWriter, r *http.Request) {
			region := strings.TrimPrefix(r.URL.Path, "/bucket/")
			if w.Header().Set("X-Amz-Bucket-Region", region); strings.Contains(r.Header.Get("Authorization"), region) {
				serveDigits(w, r)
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
		wantError(t, err, bucket.ErrSetup, "another region")
	}
}

func TestList_ReadsAllPages(t *testing.T) {
	for scheme, c := range map[string]struct{ parameter, page string }{
		"s3": {"continuation-token", "<R><Contents><Key>%s</Key></Contents><NextContinuationToken>%s</NextContinuationToken><IsTruncated>%v</IsTruncated></R>"},
		"az": {"marker", "<R><Blobs><Blob><Name>%[1]s</Name></Blob></Blobs><NextMarker>%[2]s</NextMarker></R>"},
		"gs": {"pageToken", `{"items": [{"name": %[1]q}], "nextPageToken": %[2]q}`},
	} {
		b, _ := openFakeBucket(t, scheme, func(w http.ResponseWriter, r *http.Request) {
			token := r.FormValue(c.parameter)
			next := map[string]string{"": "1", "1": "2"}[token]
			fmt.Fprintf(w, c.page, "k"+token, next, next != "")
		})
		for _, oneLevel := range []bool{false, true} {
			if got, err := listKeys(t, b, "", "", oneLevel); err != nil || !slices.Equal(got, []string{"k", "k1", "k2"}) {
				t.Errorf("%s: got %q, %v", scheme, got, err)
			}
		}
	}
}

func TestList_RequiresOrderOnlyForClusterStore(t *testing.T) {
	b, _ := openFakeBucket(t, location.Google, func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, map[string]string{
			"":  `{"items": [{"name": "c"}, {"name": "a"}], "nextPageToken": "1"}`,
			"1": `{"nextPageToken": "2"}`,
			"2": `{"items": [{"name": "b"}]}`,
		}[r.FormValue("pageToken")])
	})
	got, err := listKeys(t, b, "", "", false)
	if err != nil || len(got) != 3 {
		t.Errorf("got %q, %v", got, err)
	}
	b.isClusterStore = true
	_, err = listKeys(t, b, "", "", false)
	wantError(t, err, bucket.ErrRefused, "a comes after c")
}

// fakeUploads opens a bucket on a fake S3 server that supports multipart uploads. The server uses a part's size as
// its ETag. For a copied part, it uses the source range instead. The returned channel receives the ETags of each
// finished upload.
func fakeUploads(t *testing.T) (*cloudBucket, *storetest.Proxy, <-chan []string) {
	finished := make(chan []string, 1)
	b, proxy := openFakeBucket(t, location.S3, func(w http.ResponseWriter, r *http.Request) {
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

func TestS3_UploadsEqualPartsInParallel(t *testing.T) {
	b, proxy, finished := fakeUploads(t)
	data := make([]byte, 2*uploadPartBytes+5)
	upload := func() {
		must.OK(t, b.Create(t.Context(), "a", bytes.NewReader(data)))
		if got := <-finished; !slices.Equal(got, []string{"8388608", "8388608", "5"}) {
			t.Errorf("the parts have %v bytes", got)
		}
	}
	proxy.BlockUntilConcurrent(3, storetest.MatchOps(storetest.OpUploadPart))
	upload()
	for extraPartBuffers.TryAcquire(1) { // take all spare buffers, as other uploads might
		defer extraPartBuffers.Release(1)
	}
	upload()
	b.provider.maxUploadParts = 1
	wantError(t, b.Create(t.Context(), "a", bytes.NewReader(data)), bucket.ErrRefused, "smaller files")
}

// The proxy refuses an upload that lacks either header.
func TestS3_UploadsHaveChecksumAndLength(t *testing.T) {
	b, proxy := openFakeBucket(t, location.S3, func(w http.ResponseWriter, r *http.Request) {
		if r.Method != http.MethodPut {
			s3Error(w, 404, "NoSuchKey")
		}
	})
	for content, want := range map[string]string{"": "1B2M2Y8AsgTpgAmY7PhCfg==", "abc": "kAFQmDzST7DWlj99KOF/cg=="} {
		proxy.ResetRequests()
		proxy.InjectOnce(storetest.MatchOps(storetest.OpWrite), storetest.Fault{HTTPStatus: 400, ErrorCode: "BadDigest"})
		if err := b.Create(t.Context(), "a", strings.NewReader(content)); err != nil {
			t.Errorf("%q: %v", content, err)
		} else if got := proxy.Requests()[0].HTTP.Header.Get("Content-Md5"); got != want {
			t.Errorf("%q has the checksum %q, want %q", content, got, want)
		}
	}
}

func TestS3_DoesNotRepeatConflictingCompletion(t *testing.T) {
	b, proxy, _ := fakeUploads(t)
	var completions atomic.Int64
	proxy.SetFaultHook(func(r storetest.Request) storetest.Fault {
		switch isCompletion := r.HTTP.Method == http.MethodPost && r.HTTP.URL.Query().Has("uploadId"); {
		case isCompletion && completions.Add(1) == 1:
			return storetest.Fault{HTTPStatus: 409, ErrorCode: "ConditionalRequestConflict"}
		case isCompletion:
			return storetest.Fault{HTTPStatus: 404, ErrorCode: "NoSuchUpload"}
		case r.Op == storetest.OpStat:
			return storetest.Fault{HTTPStatus: 404, ErrorCode: "NoSuchKey"}
		}
		return storetest.Fault{}
	})
	b.isBucketKnownToExist.Store(true)
	wantError(t, b.Create(t.Context(), "a", bytes.NewReader(make([]byte, uploadPartBytes+1))), bucket.ErrUnavailable, "409")
	if n := completions.Load(); n != 1 {
		t.Errorf("the upload was completed %d times", n)
	}
}

func TestS3_CopiesLargeObjectsInParts(t *testing.T) {
	const size = 6_000_000_001
	b, proxy, finished := fakeUploads(t)
	proxy.InjectOnce(storetest.MatchOps(storetest.OpCopy), storetest.Fault{HTTPStatus: 200, ErrorCode: "InternalError"})
	must.OK(t, b.Copy(t.Context(), bucket.Object{Key: "a", Size: size}, "b"))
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
func TestCopy_WaitsForCompletion(t *testing.T) {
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
		b, _ := openFakeBucket(t, scheme, func(w http.ResponseWriter, r *http.Request) { answer(w, r, int(n.Add(1))-1) })
		if err := b.Copy(t.Context(), bucket.Object{Key: "a"}, "b"); err != nil || n.Load() != 3 {
			t.Errorf("%s: got %v after %d requests", scheme, err, n.Load())
		}
	}
}

func TestS3_DeletesInBatches(t *testing.T) {
	b, proxy := openFakeBucket(t, location.S3, func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "<DeleteResult/>") })
	must.OK(t, b.Delete(t.Context(), slices.Repeat([]string{"a"}, 2500)...))
	if got := len(proxy.Requests()); got != 3 {
		t.Errorf("%d requests, want 3", got)
	}
	b, _ = openFakeBucket(t, location.S3, func(w http.ResponseWriter, _ *http.Request) {
		fmt.Fprint(w, "<DeleteResult><Error><Key>b</Key><Code>AccessDenied</Code></Error></DeleteResult>")
	})
	wantError(t, b.Delete(t.Context(), "a", "b"), fs.ErrPermission, "s3:DeleteObject")
}

func TestS3_IgnoresInvalidExpiresHeader(t *testing.T) {
	b, _ := openFakeBucket(t, location.S3, func(w http.ResponseWriter, r *http.Request) {
		w.Header().Set("Expires", "0")
		serveDigits(w, r)
	})
	b.maxRetryDuration = 0
	wantContent(t, b, bucket.Object{Key: "a"}, 0, 2, "01")
}

func TestS3_UsesDualStackHostOnlyIfConfigured(t *testing.T) {
	isolateEnvironment(t)
	nameHost := &http.Transport{Proxy: func(r *http.Request) (*url.URL, error) { return nil, &requestFailure{message: r.URL.Host} }}
	for endpoint, host := range map[string]string{"": "logs.s3.eu-west-1.", "https://s3.dualstack.eu-west-1.amazonaws.com": "logs.s3.dualstack."} {
		b := open(t, "s3://logs").(*cloudBucket)
		var err error
		b.newClient, err = openS3("logs", bucket.Settings{Endpoint: endpoint, Region: "eu-west-1"}, limitedTransport{b.serverState, nameHost})
		must.OK(t, err)
		_, err = b.Stat(t.Context(), "a")
		wantError(t, err, bucket.ErrRefused, host)
	}
}
