package open

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"iter"
	"mime/multipart"
	"net/http"
	"net/textproto"
	"net/url"
	"os"
	"strconv"
	"strings"
	"time"

	"golang.org/x/oauth2"
	googleauth "golang.org/x/oauth2/google"

	"github.com/millrace/millrace/internal/store"
)

// google is the client for Google Cloud Storage. It calls the JSON API directly, because the
// official library would add thirty times as much to the binary.
type google struct {
	http    *http.Client
	objects string // the URL of the bucket's objects
	uploads string // the URL for uploads
}

// openGoogle opens a bucket with the application default credentials.
func openGoogle(name string, q url.Values) (client, error) {
	emulator := os.Getenv("STORAGE_EMULATOR_HOST")
	if emulator != "" && !strings.Contains(emulator, "://") {
		emulator = "http://" + emulator
	}
	endpoint, err := parseEndpoint(cmp.Or(q.Get("endpoint"), emulator, "https://storage.googleapis.com"))
	if err != nil {
		return nil, err
	}
	g := google{
		http:    &http.Client{Transport: transport},
		objects: endpoint.JoinPath("storage/v1/b", name, "o").String(),
		uploads: endpoint.JoinPath("upload/storage/v1/b", name, "o").String(),
	}
	if endpoint.Scheme == "http" {
		return g, nil // an emulator; never send a token without TLS
	}
	creds, err := googleauth.FindDefaultCredentials(context.Background(), "https://www.googleapis.com/auth/devstorage.read_write")
	if err != nil {
		return nil, errors.New("no credentials for Google Cloud Storage are found: set GOOGLE_APPLICATION_CREDENTIALS to the path of a key file, or run `gcloud auth application-default login`, or give the machine a service account")
	}
	g.http.Transport = &oauth2.Transport{Source: creds.TokenSource, Base: transport}
	return g, nil
}

// request sends a request. It returns the response for a success and for status 308, with
// which the server asks for more of an upload. The caller closes the body.
func (g google) request(ctx context.Context, method, target string, q url.Values, header http.Header, body []byte) (*http.Response, error) {
	if len(q) > 0 {
		target += "?" + q.Encode()
	}
	req, err := http.NewRequestWithContext(ctx, method, target, bytes.NewReader(body))
	if err != nil {
		return nil, err
	}
	if header != nil {
		req.Header = header
	}
	resp, err := g.http.Do(req)
	if err != nil || resp.StatusCode < 300 || resp.StatusCode == http.StatusPermanentRedirect {
		return resp, err
	}
	defer resp.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(resp.Body, 4<<10)) //nolint:errcheck // the status is enough
	return nil, httpError{resp.StatusCode, errorMessage(text)}
}

// errorMessage extracts the message from an error response, which may be JSON or text.
func errorMessage(text []byte) string {
	var response struct {
		Error struct{ Message string }
	}
	if json.Unmarshal(text, &response) == nil && response.Error.Message != "" {
		return response.Error.Message
	}
	return strings.TrimSpace(string(text))
}

// do sends a request and discards the response body.
func (g google) do(ctx context.Context, method, target string, q url.Values, header http.Header, body []byte) (*http.Response, error) {
	resp, err := g.request(ctx, method, target, q, header, body)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	_, err = io.Copy(io.Discard, resp.Body)
	return resp, err
}

// createQuery returns the parameters of an upload that fails if the object exists.
func createQuery(uploadType, name string) url.Values {
	return url.Values{"uploadType": {uploadType}, "name": {name}, "ifGenerationMatch": {"0"}, "fields": {"name"}}
}

// getJSON sends a GET request and decodes the response.
func (g google) getJSON(ctx context.Context, target string, q url.Values, into any) error {
	resp, err := g.request(ctx, http.MethodGet, target, q, nil, nil)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if err := json.NewDecoder(resp.Body).Decode(into); err != nil {
		return fmt.Errorf("the bucket's response can't be read: %w", err)
	}
	return nil
}

// describe returns a new object's description in JSON. A writer ID needs no escaping.
func describe(writerID string) []byte {
	return fmt.Appendf(nil, `{"metadata":{%q:%q}}`, writerKey, writerID)
}

// put sends the object's metadata and data in one multipart request.
func (g google) put(ctx context.Context, name, writerID string, data []byte) error {
	var body bytes.Buffer
	parts := multipart.NewWriter(&body)
	add := func(kind string, data []byte) {
		w, _ := parts.CreatePart(textproto.MIMEHeader{"Content-Type": {kind}}) //nolint:errcheck // writing to a buffer never fails
		w.Write(data)                                                          //nolint:errcheck // as above
	}
	add("application/json", describe(writerID))
	add("application/octet-stream", data)
	parts.Close()
	header := http.Header{"Content-Type": {"multipart/related; boundary=" + parts.Boundary()}}
	_, err := g.do(ctx, http.MethodPost, g.uploads, createQuery("multipart", name), header, body.Bytes())
	return err
}

func (g google) writerID(ctx context.Context, name string) (string, error) {
	var found struct{ Metadata map[string]string }
	err := g.getJSON(ctx, g.objects+"/"+url.PathEscape(name), url.Values{"fields": {"metadata"}}, &found)
	return found.Metadata[writerKey], err
}

func (g google) begin(ctx context.Context, name, writerID string) (upload, error) {
	resp, err := g.do(ctx, http.MethodPost, g.uploads, createQuery("resumable", name), http.Header{"Content-Type": {"application/json"}}, describe(writerID))
	if err != nil {
		return nil, err
	}
	return &googleUpload{google: g, target: resp.Header.Get("Location")}, nil
}

type googleUpload struct {
	google
	target string
}

// putPart sends a part at its offset. The server ignores bytes that it already has, which
// Google's own clients also rely on. The last part creates the object.
func (u *googleUpload) putPart(ctx context.Context, n int, data []byte, last bool) error {
	begin, total := n*partBytes, "*"
	end := begin + len(data)
	if last {
		total = strconv.Itoa(end)
	}
	span := fmt.Sprintf("bytes %d-%d/%s", begin, end-1, total)
	resp, err := u.do(ctx, http.MethodPut, u.target, nil, http.Header{"Content-Range": {span}}, data)
	if err != nil || resp.StatusCode != http.StatusPermanentRedirect {
		return err
	}
	if received := resp.Header.Get("Range"); last || !strings.HasSuffix(received, fmt.Sprintf("-%d", end-1)) {
		return fmt.Errorf("the bucket received only part of the %d bytes that were sent: %s", end, received)
	}
	return nil
}

func (u *googleUpload) finish(context.Context) error { return nil }

func (u *googleUpload) abort(ctx context.Context) {
	u.do(ctx, http.MethodDelete, u.target, nil, nil, nil) //nolint:errcheck // the upload expires after a week
}

func (g google) get(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error) {
	header := http.Header{}
	if offset > 0 || length >= 0 {
		header.Set("Range", byteRange(offset, length))
	}
	resp, err := g.request(ctx, http.MethodGet, g.objects+"/"+url.PathEscape(name), url.Values{"alt": {"media"}}, header, nil)
	if err != nil {
		return nil, err
	}
	return resp.Body, nil
}

func (g google) list(ctx context.Context, prefix, after string) iter.Seq2[store.Object, error] {
	return func(yield func(store.Object, error) bool) {
		q := url.Values{"prefix": {prefix}, "startOffset": {after}, "fields": {"items(name,size,updated),nextPageToken"}}
		for {
			var page googlePage
			if err := g.getJSON(ctx, g.objects, q, &page); err != nil {
				yield(store.Object{}, err)
				return
			}
			for _, o := range page.Items {
				if !yield(store.Object{Name: o.Name, Size: o.Size, Changed: o.Updated}, nil) {
					return
				}
			}
			if page.NextPageToken == "" {
				return
			}
			q.Set("pageToken", page.NextPageToken)
		}
	}
}

// googlePage is one response of a listing.
type googlePage struct {
	Items []struct {
		Name    string
		Size    int64 `json:",string"`
		Updated time.Time
	}
	NextPageToken string
}

func (g google) remove(ctx context.Context, name string) error {
	_, err := g.do(ctx, http.MethodDelete, g.objects+"/"+url.PathEscape(name), nil, nil, nil)
	return err
}

func (g google) classify(err error) errorClass {
	response, ok := errors.AsType[httpError](err)
	switch {
	case !ok:
		return transient
	case response.status == http.StatusPreconditionFailed:
		return exists
	case response.status == http.StatusNotFound: // also a missing bucket, which Store detects by listing
		return missing
	}
	return classifyStatus(response.status)
}
