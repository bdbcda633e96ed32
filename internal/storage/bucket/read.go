package bucket

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"math"
	"strings"
	"sync"
)

// response is a successful answer to a GET.
type response struct {
	body         io.ReadCloser
	version      string
	contentRange string // the Content-Range header; empty if the body is the whole object
	length       int64  // the body's size; negative if unknown
}

// getter is a function that sends one GET request. It works like client.get.
type getter func(ctx context.Context, o Object, offset, length int64) (response, error)

// unknownEnd is the end offset of a range that extends to the end of an object whose size is unknown.
const unknownEnd = math.MaxInt64

// span returns the offset in the object at which the body starts, and the size of the whole object. If the size is
// unknown, it is returned as unknownEnd.
func (r response) span() (start, size int64, err error) {
	switch {
	case r.contentRange != "":
		var last int64
		_, err = fmt.Sscanf(r.contentRange, "bytes %d-%d/%d", &start, &last, &size)
		return start, size, err
	case r.length < 0:
		return 0, unknownEnd, nil
	}
	return 0, r.length, nil
}

// byteRange returns the Range header for length bytes from an offset, or "" for a whole object.
func byteRange(offset, length int64) string {
	switch {
	case length >= 0:
		return fmt.Sprintf("bytes=%d-%d", offset, offset+length-1)
	case offset > 0:
		return fmt.Sprintf("bytes=%d-", offset)
	}
	return ""
}

// unquote turns an ETag into a version. Some listings omit the quotes that headers have.
func unquote(etag string) string { return strings.Trim(etag, `"`) }

// reader reads a range of one version of an object. If the connection breaks, the reader requests the remaining
// bytes again.
type reader struct {
	ctx    context.Context
	server *server
	get    getter
	cancel context.CancelFunc

	mu          sync.Mutex // needed because Close may be called during a Read
	object      Object
	offset, end int64         // the bytes still to read
	body        io.ReadCloser // nil after the connection broke
	err         error         // once set, no more bytes can be read
}

func (s *server) read(ctx context.Context, get getter, o Object, offset, length int64) (io.ReadCloser, error) {
	if o.Version == "" {
		o.Size = 0 // forget the size, which may be that of an older version
	}
	ctx, cancel := context.WithCancel(ctx)
	r := &reader{ctx: ctx, cancel: cancel, server: s, get: get, object: o, offset: offset, end: unknownEnd}
	if length >= 0 && length < unknownEnd-offset {
		r.end = offset + length
	}
	if err := s.retry(ctx, o.Key, r.open); err != nil {
		cancel()
		return nil, err
	}
	return r, nil
}

// open requests the bytes that remain to be read. It checks the version and the range of the response, because a
// server may ignore both.
func (r *reader) open() error {
	length := max(r.end-r.offset, 1) // request at least one byte, because an HTTP range can't be empty
	if r.end == unknownEnd {
		length = -1
	}
	resp, err := r.get(r.ctx, r.object, r.offset, length)
	if is(err, pastEnd) && r.offset >= r.object.Size {
		r.end = r.offset
		return nil
	} else if err != nil {
		return err
	}
	start, size, err := resp.span()
	switch {
	case r.object.Version != "" && resp.version != r.object.Version:
		err = &failure{class: changed}
	case err != nil || start != r.offset:
		err = &failure{class: refused, text: "the server ignores the range of bytes that was requested: check the endpoint, and any proxy in between"}
	default:
		r.body = resp.body
		r.object.Version = resp.version
		r.end = min(r.end, size)
		return nil
	}
	resp.body.Close()
	return err
}

// Read implements io.Reader. Each call has its own retries, so a long read survives any number of broken
// connections.
func (r *reader) Read(p []byte) (n int, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.err == nil && r.offset < r.end {
		r.err = r.server.retry(r.ctx, r.object.Key, func() (err error) {
			n, err = r.readOnce(p)
			return err
		})
	}
	if n == 0 && r.err == nil && r.offset >= r.end {
		return 0, io.EOF
	}
	return n, r.err
}

// readOnce returns bytes or an error, and never both.
func (r *reader) readOnce(p []byte) (int, error) {
	if r.body == nil {
		if err := r.open(); err != nil || r.offset >= r.end {
			return 0, err
		}
	}
	n, err := r.body.Read(p[:min(int64(len(p)), r.end-r.offset)])
	r.offset += int64(n)
	if err != nil {
		r.closeBody()
	}
	if err == io.EOF && r.end == unknownEnd && r.offset >= r.object.Size {
		r.end = r.offset
	}
	if n > 0 || r.offset == r.end {
		return n, nil
	}
	return 0, err
}

func (r *reader) closeBody() {
	if r.body != nil {
		r.body.Close()
		r.body = nil
	}
}

// Close ends the request.
func (r *reader) Close() error {
	r.cancel()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closeBody()
	r.err = fs.ErrClosed
	return nil
}
