package clients

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"io/fs"
	"iter"
	"net/http"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/location"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const maxRedirects = 10

// webBucket implements bucket.Bucket for a web server. It reads a file in ranges if the server supports range requests and
// gives the file a strong ETag. Otherwise it downloads the whole file, and the version is the content's hash.
type webBucket struct {
	*serverState
	http *http.Client
}

func openWebBucket(s *serverState, check func(url string) error) *webBucket {
	return &webBucket{s, &http.Client{
		Transport:     limitedTransport{s, sharedHTTPTransport},
		CheckRedirect: func(next *http.Request, via []*http.Request) error { return checkRedirect(next, via, check) },
	}}
}

// checkRedirect refuses redirect loops, downgrades from https, and targets that the function check rejects.
func checkRedirect(next *http.Request, via []*http.Request, check func(url string) error) error {
	next.Header.Del("Referer") // don't pass on the previous URL, whose query may hold a signature
	target := next.URL.Scheme + "://" + next.URL.Host + next.URL.EscapedPath()
	switch {
	case len(via) > maxRedirects:
		return &requestFailure{class: classRefused, message: "the server redirects too many times"}
	case next.URL.Scheme != location.HTTPS && next.URL.Scheme != via[len(via)-1].URL.Scheme:
		return &requestFailure{class: classRefused, message: "the server redirects to " + target + ", which is not https: if you trust that address, use it directly"}
	case check == nil:
		return nil
	}

	if err := check(target); err != nil {
		return &requestFailure{kindOverride: err, message: "the server's redirect is refused: " + err.Error()}
	}
	return nil
}

// sendGet sends a GET request, and fails unless the response has the file's content. It sends no conditional
// headers, such as If-Match, because a server that redirects would apply them to the redirect itself.
func (w *webBucket) sendGet(ctx context.Context, key, span string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, w.location.WithKey(key), nil)
	if err != nil {
		return nil, &requestFailure{class: classRefused, message: "invalid URL: check for spaces and for a stray colon or percent sign"}
	}
	req.Header.Set("User-Agent", "millrace")
	req.Header.Set("Accept-Encoding", "identity")
	if span != "" {
		req.Header.Set("Range", span)
	}

	resp, err := w.http.Do(req)
	if err != nil {
		return nil, err
	}
	isRange := resp.StatusCode == http.StatusPartialContent && span != "" && resp.Header.Get("Content-Range") != ""
	if resp.StatusCode == http.StatusOK || isRange {
		return resp, nil
	}

	resp.Body.Close()
	f := classifyResponse(resp.StatusCode, "", "")
	if f.class == classAccessDenied || f.class == classBadCredentials {
		f = &requestFailure{kindOverride: fs.ErrPermission, message: "access is denied (" + f.message + "): use a public address, or pipe the file in"}
	}
	return nil, f
}

// toRangeResponse converts a response. The version stays empty if the ETag is weak ("W/"), because a weak ETag doesn't
// guarantee identical bytes.
func toRangeResponse(resp *http.Response) rangeResponse {
	r := rangeResponse{body: resp.Body, contentRange: resp.Header.Get("Content-Range"), contentLength: resp.ContentLength}
	if etag := resp.Header.Get("ETag"); !strings.HasPrefix(etag, "W/") && isSafeETag(etag) {
		r.version = unquoteETag(etag)
	}
	return r
}

// isSafeETag reports whether an ETag is safe to store in a plan, and can't be mistaken for the version of a
// downloaded file.
func isSafeETag(etag string) bool {
	const maxBytes = 128
	printable := !strings.ContainsFunc(etag, func(r rune) bool { return r < ' ' || r > '~' })
	return printable && len(etag) <= maxBytes && !strings.Contains(etag, contentHashVersionPrefix)
}

// Stat implements bucket.Bucket.
func (w *webBucket) Stat(ctx context.Context, key string) (o bucket.Object, err error) {
	err = w.retry(ctx, key, func() (err error) {
		o, err = w.stat(ctx, key)
		return err
	})
	return o, err
}

// stat describes a file by requesting its first byte. A HEAD request would not prove that the server supports
// ranges, and signed URLs don't allow HEAD.
func (w *webBucket) stat(ctx context.Context, key string) (bucket.Object, error) {
	resp, err := w.sendGet(ctx, key, formatRangeHeader(0, 1))
	isPartial := err == nil && resp.Header.Get("Content-Range") != ""
	if isPartial {
		r := toRangeResponse(resp)
		io.CopyN(io.Discard, r.body, 2) //nolint:errcheck // it only keeps the connection open
		r.body.Close()
		if _, size, err := r.startAndObjectSize(); err == nil && size > 0 && r.version != "" {
			return bucket.Object{Key: key, Size: size, ModifiedAt: lastModified(resp), Version: r.version}, nil
		}
	}

	// The file can't be read in ranges, so download it. A server that has ignored the range is already sending it.
	if isPartial || hasClass(err, classRangePastEnd) {
		resp, err = w.sendGet(ctx, key, "")
	}
	if err != nil {
		return bucket.Object{}, err
	}

	d, err := downloads.saveResponse(w.location.WithKey(key), resp)
	if err != nil {
		return bucket.Object{}, err
	}
	defer downloads.release(d)
	return bucket.Object{Key: key, Size: d.size, ModifiedAt: lastModified(resp), Version: d.version}, nil
}

// lastModified returns the time in a response's Last-Modified header. Without that header, it returns the Unix
// epoch.
func lastModified(resp *http.Response) time.Time {
	if t, err := http.ParseTime(resp.Header.Get("Last-Modified")); err == nil {
		return t
	}
	return time.Unix(0, 0)
}

// Read implements bucket.Bucket.
func (w *webBucket) Read(ctx context.Context, o bucket.Object, offset, length int64) (_ io.ReadCloser, err error) {
	if o.Version == "" {
		if o, err = w.Stat(ctx, o.Key); err != nil {
			return nil, err
		}
	}
	if strings.HasPrefix(o.Version, contentHashVersionPrefix) {
		return w.openRangeReader(ctx, w.getRangeFromDownload, o, offset, length)
	}
	return w.openRangeReader(ctx, w.getRange, o, offset, length)
}

func (w *webBucket) getRange(ctx context.Context, o bucket.Object, offset, length int64) (rangeResponse, error) {
	// Always request a range. The response then states the file's size, so a truncated body can't be mistaken for
	// the end of the file.
	resp, err := w.sendGet(ctx, o.Key, cmp.Or(formatRangeHeader(offset, length), "bytes=0-"))
	if hasClass(err, classRangePastEnd) {
		// The file may have become shorter.
		if now, err := w.stat(ctx, o.Key); err != nil {
			return rangeResponse{}, err
		} else if now.Version != o.Version {
			return rangeResponse{}, &requestFailure{class: classObjectChanged}
		}
	}
	if err != nil {
		return rangeResponse{}, err
	}
	return toRangeResponse(resp), nil
}

// getRangeFromDownload serves a range request from this process's local copy of the file. The response looks as if it
// came from a server that supports ranges.
func (w *webBucket) getRangeFromDownload(ctx context.Context, o bucket.Object, offset, _ int64) (rangeResponse, error) {
	getWholeFile := func() (*http.Response, error) { return w.sendGet(ctx, o.Key, "") }
	d, err := downloads.acquireOrDownload(ctx, w.location.WithKey(o.Key), o.Version, getWholeFile)
	if err != nil {
		return rangeResponse{}, err
	}
	body := downloadReader{io.NewSectionReader(d.file, offset, d.size), d}
	return rangeResponse{body: body, version: d.version, contentRange: fmt.Sprintf("bytes %d-%d/%d", offset, d.size-1, d.size)}, nil
}

// List implements bucket.Bucket. It always fails.
func (w *webBucket) List(_ context.Context, prefix, _ string, _ bool) iter.Seq2[bucket.Object, error] {
	return func(yield func(bucket.Object, error) bool) {
		yield(bucket.Object{}, w.toPublicError(prefix, &requestFailure{class: classRefused, message: "a web server can't be listed: name each file"}))
	}
}

var errReadOnly = &requestFailure{class: classRefused, message: "a web server can only be read: write to a folder or a bucket"}

// Create implements bucket.Bucket. It always fails.
func (w *webBucket) Create(_ context.Context, key string, _ io.Reader) error {
	return w.toPublicError(key, errReadOnly)
}

// Copy implements bucket.Bucket. It always fails.
func (w *webBucket) Copy(_ context.Context, _ bucket.Object, to string) error {
	return w.toPublicError(to, errReadOnly)
}

// Delete implements bucket.Bucket. It always fails.
func (w *webBucket) Delete(context.Context, ...string) error { return w.toPublicError("", errReadOnly) }

// DeleteEmptyFolder implements bucket.Bucket.
func (w *webBucket) DeleteEmptyFolder(context.Context, string) error {
	return w.toPublicError("", errReadOnly)
}

// AzureAccount implements bucket.Bucket.
func (w *webBucket) AzureAccount() string { return "" }
