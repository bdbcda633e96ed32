package open

import (
	"errors"
	"fmt"
	"net/http"
	"net/url"
	"strings"
	"time"
)

// transport is shared by all buckets. It uses HTTP/1.1 with many connections, so that small
// and large requests don't block each other on one HTTP/2 connection.
var transport = func() *http.Transport {
	t := http.DefaultTransport.(*http.Transport).Clone()
	t.Protocols = new(http.Protocols)
	t.Protocols.SetHTTP1(true)
	t.MaxIdleConnsPerHost = 64
	t.ResponseHeaderTimeout = time.Minute
	t.DisableCompression = true
	return t
}()

// parseEndpoint parses the base URL of a provider.
func parseEndpoint(text string) (*url.URL, error) {
	u, err := url.Parse(text)
	if err != nil || u.Scheme != "http" && u.Scheme != "https" || u.Host == "" || u.User != nil {
		return nil, errors.New("an endpoint is a URL like https://storage.example:9000, without credentials")
	}
	u.Path = strings.TrimSuffix(u.Path, "/")
	return u, nil
}

// byteRange returns the Range header for length bytes from an offset. A negative length means
// to the end.
func byteRange(offset, length int64) string {
	if length < 0 {
		return fmt.Sprintf("bytes=%d-", offset)
	}
	return fmt.Sprintf("bytes=%d-%d", offset, offset+length-1)
}

// classifyStatus classifies an error by its HTTP status alone.
func classifyStatus(status int) errorClass {
	switch {
	case status == http.StatusRequestedRangeNotSatisfiable:
		return pastEnd
	case status == http.StatusNotImplemented:
		return permanent
	case status == http.StatusTooManyRequests || status == http.StatusRequestTimeout || status >= 500:
		return transient
	}
	return permanent
}

// httpError is a response with an error status.
type httpError struct {
	status int
	text   string
}

func (r httpError) Error() string { return fmt.Sprintf("%d %s", r.status, r.text) }
