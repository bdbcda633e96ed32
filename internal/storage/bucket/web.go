package bucket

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
)

const maxRedirects = 10

// web implements Bucket for a web server. It reads a file in ranges if the server supports range requests and
// gives the file a strong ETag. Otherwise it downloads the whole file, and the version is the content's hash.
type web struct {
	*server
	http *http.Client
}

func openWeb(s *server, check func(url string) error) *web {
	return &web{s, &http.Client{
		Transport:     transport{s, connections},
		CheckRedirect: func(next *http.Request, via []*http.Request) error { return checkRedirect(next, via, check) },
	}}
}

func checkRedirect(next *http.Request, via []*http.Request, check func(url string) error) error {
	next.Header.Del("Referer") // don't pass on the previous URL, whose query may hold a signature
	target := next.URL.Scheme + "://" + next.URL.Host + next.URL.EscapedPath()
	switch {
	case len(via) > maxRedirects:
		return &failure{class: refused, text: "the server redirects too many times"}
	case next.URL.Scheme != location.HTTPS && next.URL.Scheme != via[len(via)-1].URL.Scheme:
		return &failure{class: refused, text: "the server redirects to " + target + ", which is not https: if you trust that address, use it directly"}
	case check == nil:
		return nil
	}
	if err := check(target); err != nil {
		return &failure{kind: err, text: "the server's redirect is refused: " + err.Error()}
	}
	return nil
}

// request sends a GET request, and fails unless the response has the file's content. It sends no conditional
// headers, such as If-Match, because a server that redirects would apply them to the redirect itself.
func (w *web) request(ctx context.Context, key, span string) (*http.Response, error) {
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, w.location.WithKey(key), nil)
	if err != nil {
		return nil, &failure{class: refused, text: "invalid URL: check for spaces and for a stray colon or percent sign"}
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
	f := responseFailure(resp.StatusCode, "", "")
	if f.class == denied || f.class == badCredentials {
		f = &failure{kind: fs.ErrPermission, text: "access is denied (" + f.text + "): use a public address, or pipe the file in"}
	}
	return nil, f
}

func webResponse(resp *http.Response) response {
	r := response{body: resp.Body, contentRange: resp.Header.Get("Content-Range"), length: resp.ContentLength}
	if etag := resp.Header.Get("ETag"); !strings.HasPrefix(etag, "W/") && isPlainETag(etag) {
		r.version = unquote(etag)
	}
	return r
}

// isPlainETag reports whether an ETag is safe to store in a plan, and can't be mistaken for the version of a
// downloaded file.
func isPlainETag(etag string) bool {
	const maxBytes = 128
	printable := !strings.ContainsFunc(etag, func(r rune) bool { return r < ' ' || r > '~' })
	return printable && len(etag) <= maxBytes && !strings.Contains(etag, hashPrefix)
}

// Stat implements Bucket.
func (w *web) Stat(ctx context.Context, key string) (o Object, err error) {
	err = w.retry(ctx, key, func() (err error) {
		o, err = w.stat(ctx, key)
		return err
	})
	return o, err
}

// stat describes a file by requesting its first byte. A HEAD request would not prove that the server supports
// ranges, and signed URLs don't allow HEAD.
func (w *web) stat(ctx context.Context, key string) (Object, error) {
	resp, err := w.request(ctx, key, byteRange(0, 1))
	partial := err == nil && resp.Header.Get("Content-Range") != ""
	if partial {
		r := webResponse(resp)
		io.CopyN(io.Discard, r.body, 2) //nolint:errcheck // it only keeps the connection open
		r.body.Close()
		if _, size, err := r.span(); err == nil && size > 0 && r.version != "" {
			return Object{Key: key, Size: size, Modified: lastModified(resp), Version: r.version}, nil
		}
	}
	if partial || is(err, pastEnd) {
		resp, err = w.request(ctx, key, "")
	}
	if err != nil {
		return Object{}, err
	}
	d, err := downloads.add(w.location.WithKey(key), resp)
	if err != nil {
		return Object{}, err
	}
	defer downloads.release(d)
	return Object{Key: key, Size: d.size, Modified: lastModified(resp), Version: d.version}, nil
}

// lastModified returns the time in a response's Last-Modified header. Without that header, it returns the Unix
// epoch.
func lastModified(resp *http.Response) time.Time {
	if t, err := http.ParseTime(resp.Header.Get("Last-Modified")); err == nil {
		return t
	}
	return time.Unix(0, 0)
}

// Read implements Bucket.
func (w *web) Read(ctx context.Context, o Object, offset, length int64) (_ io.ReadCloser, err error) {
	if o.Version == "" {
		if o, err = w.Stat(ctx, o.Key); err != nil {
			return nil, err
		}
	}
	if strings.HasPrefix(o.Version, hashPrefix) {
		return w.read(ctx, w.getDownload, o, offset, length)
	}
	return w.read(ctx, w.getRange, o, offset, length)
}

func (w *web) getRange(ctx context.Context, o Object, offset, length int64) (response, error) {
	// Always request a range. The response then states the file's size, so a truncated body can't be mistaken for
	// the end of the file.
	resp, err := w.request(ctx, o.Key, cmp.Or(byteRange(offset, length), "bytes=0-"))
	if is(err, pastEnd) {
		if now, err := w.stat(ctx, o.Key); err != nil {
			return response{}, err
		} else if now.Version != o.Version {
			return response{}, &failure{class: changed}
		}
	}
	if err != nil {
		return response{}, err
	}
	return webResponse(resp), nil
}

// getDownload serves a range request from this process's local copy of the file. The response looks as if it came
// from a server that supports ranges.
func (w *web) getDownload(ctx context.Context, o Object, offset, _ int64) (response, error) {
	d, err := downloads.open(ctx, w.location.WithKey(o.Key), o.Version, func() (*http.Response, error) { return w.request(ctx, o.Key, "") })
	if err != nil {
		return response{}, err
	}
	body := downloadReader{io.NewSectionReader(d.file, offset, d.size), d}
	return response{body: body, version: d.version, contentRange: fmt.Sprintf("bytes %d-%d/%d", offset, d.size-1, d.size)}, nil
}

// List implements Bucket. It always fails.
func (w *web) List(_ context.Context, prefix, _ string, _ bool) iter.Seq2[Object, error] {
	return func(yield func(Object, error) bool) {
		yield(Object{}, w.report(prefix, &failure{class: refused, text: "a web server can't be listed: name each file"}))
	}
}

var errReadOnly = &failure{class: refused, text: "a web server can only be read: write to a folder or a bucket"}

// Create implements Bucket. It always fails.
func (w *web) Create(_ context.Context, key string, _ io.Reader) error {
	return w.report(key, errReadOnly)
}

// Copy implements Bucket. It always fails.
func (w *web) Copy(_ context.Context, _ Object, to string) error { return w.report(to, errReadOnly) }

// Delete implements Bucket. It always fails.
func (w *web) Delete(context.Context, ...string) error { return w.report("", errReadOnly) }
