package clients

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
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

	"github.com/millrace/millrace/internal/storage/bucket"
)

// gcsClient implements providerClient for Google Cloud Storage. It calls the JSON API directly, because the official
// library would add thirty times as much code to the binary as this client does.
type gcsClient struct {
	http        *http.Client
	tokenSource oauth2.TokenSource // nil for unsigned requests
	bucket      string
	objectsURL  string // the URL of the bucket's objects
	uploadsURL  string // the URL for uploads
}

// openGoogle opens a bucket with the application default credentials.
func openGoogle(name string, s bucket.Settings, t limitedTransport) (clientFactory, error) {
	emulator := os.Getenv("STORAGE_EMULATOR_HOST")
	if emulator != "" && !strings.Contains(emulator, "://") {
		emulator = "http://" + emulator
	}
	endpoint, err := bucket.ParseEndpoint(cmp.Or(s.Endpoint, emulator, "https://storage.googleapis.com"))
	if err != nil {
		return nil, err
	}

	return func(_ context.Context, metadataTimeout time.Duration) (_ providerClient, err error) {
		g := gcsClient{
			http:       t.newHTTPClient(),
			bucket:     name,
			objectsURL: endpoint.JoinPath("storage/v1/b", name, "o").String(),
			uploadsURL: endpoint.JoinPath("upload/storage/v1/b", name, "o").String(),
		}
		if endpoint.Scheme == "https" { // never send a token without TLS
			g.tokenSource, err = googleLogin(metadataTimeout)
		}
		return g, err
	}, nil
}

// googleLogin returns a source of access tokens. It uses a key file, the login of the gcloud tool, or the
// machine's service account. It returns nil if it finds no credentials.
func googleLogin(metadataTimeout time.Duration) (oauth2.TokenSource, error) {
	found := make(chan oauth2.TokenSource, 1)
	go func() { // search in a goroutine, because probing for the metadata service can't be cancelled
		ctx := context.WithValue(context.Background(), oauth2.HTTPClient, loginClient)
		creds, _ := googleauth.FindDefaultCredentials(ctx, "https://www.googleapis.com/auth/devstorage.read_write") //nolint:errcheck // it may quote a key
		found <- derefOrZero(creds).TokenSource
	}()

	// Wait without a limit for a key file that the user has named, and report it if it is invalid.
	if os.Getenv("GOOGLE_APPLICATION_CREDENTIALS") != "" {
		if tokens := <-found; tokens != nil {
			return tokens, nil
		}
		return nil, &requestFailure{class: classBadCredentials, message: "GOOGLE_APPLICATION_CREDENTIALS names no valid key file"}
	}

	select {
	case tokens := <-found:
		return tokens, nil
	case <-time.After(metadataTimeout):
		return nil, nil
	}
}

func (g gcsClient) hasCredentials() bool { return g.tokenSource != nil }

// objectURL returns the URL of an object.
func (g gcsClient) objectURL(key string) string { return g.objectsURL + "/" + escapeKey(key) }

// escapeKey escapes a key for use as one segment of a URL path. Unlike url.PathEscape, it also escapes a plus
// sign.
func escapeKey(key string) string { return strings.ReplaceAll(url.QueryEscape(key), "+", "%20") }

// sendRequest sends a request. It returns the response if the status is a success or 308. The server uses 308 to ask
// for the next part of an upload. The caller closes the body.
func (g gcsClient) sendRequest(
	ctx context.Context, method, target string, q url.Values, header http.Header, body []byte,
) (*http.Response, error) {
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

	if g.hasCredentials() {
		token, err := g.tokenSource.Token()
		if rejected, ok := errors.AsType[*oauth2.RetrieveError](err); ok {
			return nil, classifyLoginResponse(rejected.Response.StatusCode, rejected.ErrorCode)
		} else if err != nil {
			return nil, &requestFailure{class: classUnreachable, message: err.Error()}
		}
		token.SetAuthHeader(req)
	}

	resp, err := g.http.Do(req)
	if err != nil {
		return nil, err
	}

	wantsMore := method == http.MethodPut && resp.StatusCode == http.StatusPermanentRedirect
	if resp.StatusCode < http.StatusMultipleChoices || wantsMore {
		return resp, nil
	}

	defer resp.Body.Close()
	text, _ := io.ReadAll(io.LimitReader(resp.Body, 4<<10)) //nolint:errcheck // the status is enough
	return nil, classifyResponse(resp.StatusCode, "", parseErrorMessage(text))
}

// parseErrorMessage extracts the message from an error response, which may be JSON or text.
func parseErrorMessage(text []byte) string {
	var response struct {
		Error struct{ Message string }
	}
	if json.Unmarshal(text, &response) == nil && response.Error.Message != "" {
		return response.Error.Message
	}
	return strings.TrimSpace(string(text))
}

// sendAndDiscardBody sends a request and discards the response body.
func (g gcsClient) sendAndDiscardBody(
	ctx context.Context, method, target string, q url.Values, header http.Header, body []byte,
) (*http.Response, error) {
	resp, err := g.sendRequest(ctx, method, target, q, header, body)
	if err != nil {
		return nil, err
	}
	defer resp.Body.Close()
	_, err = io.Copy(io.Discard, resp.Body)
	return resp, err
}

// createIfAbsentQuery returns the parameters of an upload that fails if the object exists.
func createIfAbsentQuery(uploadType, name string) url.Values {
	return url.Values{"uploadType": {uploadType}, "name": {name}, "ifGenerationMatch": {"0"}, "fields": {"name"}}
}

// sendAndDecodeJSON sends a request without a body, and decodes the response.
func (g gcsClient) sendAndDecodeJSON(ctx context.Context, method, target string, q url.Values, into any) error {
	resp, err := g.sendRequest(ctx, method, target, q, nil, nil)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	if err := json.NewDecoder(resp.Body).Decode(into); err != nil {
		return fmt.Errorf("the bucket's response can't be read: %w", err)
	}
	return nil
}

// encodeWriterMetadata returns the JSON metadata of a new object, which holds the ID of the object's writer. That ID
// has no characters that need escaping.
func encodeWriterMetadata(writerID string) []byte {
	return fmt.Appendf(nil, `{"metadata":{%q:%q}}`, writerIDMetadataKey, writerID)
}

// putIfAbsent sends the object's metadata and data in one multipart request.
func (g gcsClient) putIfAbsent(ctx context.Context, u upload, data []byte) error {
	var body bytes.Buffer
	parts := multipart.NewWriter(&body)
	add := func(kind string, data []byte) {
		w, _ := parts.CreatePart(textproto.MIMEHeader{"Content-Type": {kind}}) //nolint:errcheck // writing to a buffer never fails
		w.Write(data)                                                          //nolint:errcheck // as above
	}
	add("application/json", encodeWriterMetadata(u.writerID))
	add("application/octet-stream", data)

	parts.Close()
	header := http.Header{"Content-Type": {"multipart/related; boundary=" + parts.Boundary()}}
	_, err := g.sendAndDiscardBody(ctx, http.MethodPost, g.uploadsURL, createIfAbsentQuery("multipart", u.key), header, body.Bytes())
	return err
}

// beginUpload starts a resumable upload, and returns the upload's URL.
func (g gcsClient) beginUpload(ctx context.Context, u upload) (string, error) {
	query := createIfAbsentQuery("resumable", u.key)
	header := http.Header{"Content-Type": {"application/json"}}
	resp, err := g.sendAndDiscardBody(ctx, http.MethodPost, g.uploadsURL, query, header, encodeWriterMetadata(u.writerID))
	if err != nil {
		return "", err
	}
	return resp.Header.Get("Location"), nil
}

// putPart sends a part at its offset. Repeating the call is safe, because the server ignores bytes that it already
// has. Google's own clients rely on this too. Sending the last part creates the object.
func (g gcsClient) putPart(ctx context.Context, u upload, n int, data []byte, last bool) (string, error) {
	begin := n * uploadPartBytes
	end := begin + len(data)
	total := "*" // the object's size is unknown until the last part
	if last {
		total = strconv.Itoa(end)
	}
	span := fmt.Sprintf("bytes %d-%d/%s", begin, end-1, total)

	resp, err := g.sendAndDiscardBody(ctx, http.MethodPut, u.multipartID, nil, http.Header{"Content-Range": {span}}, data)
	if err != nil || resp.StatusCode != http.StatusPermanentRedirect {
		return "", err
	}

	// The server expects more. That is correct only if this is not the last part, and all of it has arrived.
	if received := resp.Header.Get("Range"); last || !strings.HasSuffix(received, fmt.Sprintf("-%d", end-1)) {
		return "", fmt.Errorf("the bucket received only part of the %d bytes that were sent: %s", end, received)
	}
	return "", nil
}

// completeUpload does nothing, because the last putPart has created the object.
func (g gcsClient) completeUpload(context.Context, upload, []string) error { return nil }

func (g gcsClient) abortUpload(ctx context.Context, u upload) error {
	_, err := g.sendAndDiscardBody(ctx, http.MethodDelete, u.multipartID, nil, nil, nil)
	return err
}

func (g gcsClient) getRange(ctx context.Context, o bucket.Object, offset, length int64) (rangeResponse, error) {
	// Without this header, Google unpacks an object that is marked as gzip, and ignores the range.
	header := http.Header{"Accept-Encoding": {"gzip"}}
	q := url.Values{"alt": {"media"}}
	if span := formatRangeHeader(offset, length); span != "" {
		header.Set("Range", span)
	}
	if o.Version != "" {
		q.Set("generation", o.Version)
	}

	resp, err := g.sendRequest(ctx, http.MethodGet, g.objectURL(o.Key), q, header, nil)
	if err != nil {
		return rangeResponse{}, err
	}
	version := cmp.Or(resp.Header.Get("X-Goog-Generation"), o.Version)
	return rangeResponse{resp.Body, version, resp.Header.Get("Content-Range"), resp.ContentLength}, nil
}

// googleObject is an object's description in JSON.
type googleObject struct {
	Name       string
	Size       int64 `json:",string"`
	Updated    time.Time
	Generation string
	Metadata   map[string]string
}

const googleObjectFields = "name,size,updated,generation"

func (o googleObject) toObject() bucket.Object {
	return bucket.Object{Key: o.Name, Size: o.Size, ModifiedAt: o.Updated, Version: o.Generation}
}

func (g gcsClient) stat(ctx context.Context, key string) (bucket.Object, string, error) {
	var o googleObject
	err := g.sendAndDecodeJSON(ctx, http.MethodGet, g.objectURL(key), url.Values{"fields": {googleObjectFields + ",metadata"}}, &o)
	return o.toObject(), o.Metadata[writerIDMetadataKey], err
}

func (g gcsClient) listPage(ctx context.Context, l listRequest) (page []bucket.Object, next string, err error) {
	q := url.Values{"fields": {"items(" + googleObjectFields + "),prefixes,nextPageToken"}}
	for name, value := range map[string]string{"prefix": l.prefix, "startOffset": l.startAfter, "delimiter": l.delimiter, "pageToken": l.pageToken} {
		if value != "" {
			q.Set(name, value)
		}
	}

	var resp struct {
		Items         []googleObject
		Prefixes      []string
		NextPageToken string
	}
	err = g.sendAndDecodeJSON(ctx, http.MethodGet, g.objectsURL, q, &resp)

	for _, o := range resp.Items {
		page = append(page, o.toObject())
	}
	for _, folder := range resp.Prefixes {
		page = append(page, bucket.Object{Key: folder, IsFolder: true})
	}
	return page, resp.NextPageToken, err
}

// copyObject copies an object with Google's rewrite request. A large object may need several calls.
func (g gcsClient) copyObject(ctx context.Context, from, to, token string) (string, error) {
	q := url.Values{"fields": {"done,rewriteToken"}}
	if token != "" {
		q.Set("rewriteToken", token)
	}
	var resp struct {
		Done         bool
		RewriteToken string
	}

	err := g.sendAndDecodeJSON(ctx, http.MethodPost, g.objectURL(from)+"/rewriteTo/b/"+g.bucket+"/o/"+escapeKey(to), q, &resp)
	switch {
	case err != nil:
		return token, err
	case resp.Done:
		return "", nil
	case resp.RewriteToken == "":
		return "", errIncompleteCopy
	}
	return resp.RewriteToken, nil
}

func (g gcsClient) deleteObjects(ctx context.Context, keys []string) error {
	_, err := g.sendAndDiscardBody(ctx, http.MethodDelete, g.objectURL(keys[0]), nil, nil, nil)
	return err
}
