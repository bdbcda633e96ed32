package clients

import (
	"context"
	"fmt"
	"io"
	"io/fs"
	"math"
	"strings"
	"sync"

	"github.com/millrace/millrace/internal/storage/bucket"
)

// A read can last longer than a connection does. resumingReader therefore tracks its offset, and after a failure it
// requests the remaining bytes with a new GET. Every GET must return the version that the first one did, so the caller
// never receives a mixture of two versions.

// rangeResponse is a successful response to a GET.
type rangeResponse struct {
	body          io.ReadCloser
	version       string
	contentRange  string // the Content-Range header; empty if the body is the whole object
	contentLength int64  // the body's size; negative if unknown
}

// rangeGetter is a function that sends one GET request. It works like providerClient.getRange.
type rangeGetter func(ctx context.Context, o bucket.Object, offset, length int64) (rangeResponse, error)

// unknownEndOffset is the end offset of a range that extends to the end of an object whose size is unknown.
const unknownEndOffset = math.MaxInt64

// startAndObjectSize returns the offset in the object at which the body starts, and the size of the whole object. If
// the size is unknown, it is returned as unknownEndOffset.
func (r rangeResponse) startAndObjectSize() (start, size int64, err error) {
	switch {
	case r.contentRange != "":
		var last int64
		_, err = fmt.Sscanf(r.contentRange, "bytes %d-%d/%d", &start, &last, &size)
		return start, size, err
	case r.contentLength < 0:
		return 0, unknownEndOffset, nil
	}
	return 0, r.contentLength, nil
}

// formatRangeHeader returns the Range header for length bytes from an offset, or "" for a whole object.
func formatRangeHeader(offset, length int64) string {
	switch {
	case length >= 0:
		return fmt.Sprintf("bytes=%d-%d", offset, offset+length-1)
	case offset > 0:
		return fmt.Sprintf("bytes=%d-", offset)
	}
	return ""
}

// unquoteETag turns an ETag into a version. Some listings omit the quotes that headers have.
func unquoteETag(etag string) string { return strings.Trim(etag, `"`) }

// resumingReader reads a range of one version of an object. If the connection breaks, the reader requests the remaining
// bytes again.
type resumingReader struct {
	ctx      context.Context
	server   *serverState
	getRange rangeGetter
	cancel   context.CancelFunc

	mu                sync.Mutex // needed because Close may be called during a Read
	object            bucket.Object
	offset, endOffset int64         // the bytes still to read
	body              io.ReadCloser // nil after the connection broke
	err               error         // once set, no more bytes can be read
}

// openRangeReader implements bucket.Bucket.Read. It sends the first request at once, so that a missing object is reported
// here.
func (s *serverState) openRangeReader(ctx context.Context, get rangeGetter, o bucket.Object, offset, length int64) (io.ReadCloser, error) {
	if o.Version == "" {
		o.Size = 0 // forget the size, which may be that of an older version
	}

	ctx, cancel := context.WithCancel(ctx)
	r := &resumingReader{ctx: ctx, cancel: cancel, server: s, getRange: get, object: o, offset: offset, endOffset: unknownEndOffset}
	if length >= 0 && length < unknownEndOffset-offset { // the second test prevents an overflow
		r.endOffset = offset + length
	}

	if err := s.retry(ctx, o.Key, r.requestRemainingBytes); err != nil {
		cancel()
		return nil, err
	}
	return r, nil
}

// requestRemainingBytes requests the bytes that remain to be read. It checks the version and the range of the response,
// because a server may ignore both.
func (r *resumingReader) requestRemainingBytes() error {
	length := max(r.endOffset-r.offset, 1) // request at least one byte, because an HTTP range can't be empty
	if r.endOffset == unknownEndOffset {
		length = -1
	}

	resp, err := r.getRange(r.ctx, r.object, r.offset, length)
	// A range after the object's end is simply empty, unless the object is known to be longer.
	if hasClass(err, classRangePastEnd) && r.offset >= r.object.Size {
		r.endOffset = r.offset
		return nil
	} else if err != nil {
		return err
	}

	start, size, err := resp.startAndObjectSize()
	switch {
	case r.object.Version != "" && resp.version != r.object.Version:
		err = &requestFailure{class: classObjectChanged}
	case err != nil || start != r.offset:
		err = &requestFailure{class: classRefused, message: "the server ignores the range of bytes that was requested: check the endpoint, and any proxy in between"}
	default:
		r.body = resp.body
		r.object.Version = resp.version
		r.endOffset = min(r.endOffset, size)
		return nil
	}
	resp.body.Close()
	return err
}

// Read implements io.Reader. Each call has its own retries, so a long read survives any number of broken
// connections.
func (r *resumingReader) Read(p []byte) (n int, err error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.err == nil && r.offset < r.endOffset {
		r.err = r.server.retry(r.ctx, r.object.Key, func() (err error) {
			n, err = r.readOnce(p)
			return err
		})
	}
	if n == 0 && r.err == nil && r.offset >= r.endOffset {
		return 0, io.EOF
	}
	return n, r.err
}

// readOnce reads from the current response, and sends a new request if there is none. It returns bytes or an error, and
// never both. An io.EOF before endOffset means that the connection broke, and is retried like any other failure.
func (r *resumingReader) readOnce(p []byte) (int, error) {
	if r.body == nil {
		if err := r.requestRemainingBytes(); err != nil || r.offset >= r.endOffset {
			return 0, err
		}
	}

	n, err := r.body.Read(p[:min(int64(len(p)), r.endOffset-r.offset)])
	r.offset += int64(n)
	if err != nil {
		r.closeBody()
	}

	// If the server has not stated the size, only the end of the body reveals where the object ends.
	if err == io.EOF && r.endOffset == unknownEndOffset && r.offset >= r.object.Size {
		r.endOffset = r.offset
	}
	if n > 0 || r.offset == r.endOffset {
		return n, nil
	}
	return 0, err
}

func (r *resumingReader) closeBody() {
	if r.body != nil {
		r.body.Close()
		r.body = nil
	}
}

// Close ends the request.
func (r *resumingReader) Close() error {
	r.cancel()
	r.mu.Lock()
	defer r.mu.Unlock()
	r.closeBody()
	r.err = fs.ErrClosed
	return nil
}
