package output

import (
	"bufio"
	"bytes"
	"context"
	"fmt"
	"io"
	"slices"

	"github.com/millrace/millrace/internal/contract/protocol"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
)

const (
	// readBuffer is the size of the buffer for headers and small frames. It is kept small, so that large reads
	// bypass the buffer.
	readBuffer = 8 << 10
	// trustedBytes limits the memory that a reader allocates based on a header alone.
	trustedBytes = 16 << 20
)

// Reader reads concatenated outputs frame by frame. It verifies each piece of a frame before returning any bytes
// of that piece. If a checksum is wrong, it reads the piece once more from the store, and fails with a
// store.Damage if it is still wrong. After an error, every call returns that error.
type Reader struct {
	ctx    context.Context
	store  store.Store
	object string // empty for an inline output
	from   io.Reader
	closer io.Closer // nil if the caller must close the underlying reader itself
	offset int64     // the offset in the object of the next byte in r.from
	err    error

	inside  bool   // the current output has not ended
	left    int    // bytes of the current frame that aren't loaded yet
	next    header // the header of the next piece to load; valid if headed is true
	headed  bool
	unread  []byte // verified bytes of the current frame; a slice of content
	content []byte // a piece that didn't fit into the caller's buffer
	body    []byte // a compressed piece
	head    [HeaderBytes]byte
}

// Open returns a Reader of an output, inline or in the store. The caller closes it.
func Open(ctx context.Context, s store.Store, o *workpb.Output) (*Reader, error) {
	if o.GetObject() == "" {
		return NewReader(ctx, s, "", bytes.NewReader(o.GetInlineData()), 0), nil
	}
	return OpenRange(ctx, s, o.GetObject(), 0, -1)
}

// OpenRange returns a Reader of a range of an object, which begins with a frame. A negative length
// reads to the object's end. The caller closes the Reader.
func OpenRange(ctx context.Context, s store.Store, object string, offset, length int64) (*Reader, error) {
	content, err := s.Read(ctx, object, offset, length)
	if err != nil {
		return nil, err
	}
	r := NewReader(ctx, s, object, bufio.NewReaderSize(content, readBuffer), offset)
	r.closer = content
	return r, nil
}

// NewReader returns a Reader for data that the caller has already opened. The data must begin at the given offset
// of the named object, so that a damaged piece can be read again from the store.
func NewReader(ctx context.Context, s store.Store, object string, from io.Reader, offset int64) *Reader {
	return &Reader{ctx: ctx, store: s, object: object, from: from, offset: offset}
}

// Close releases the store's reader.
func (r *Reader) Close() error {
	if r.closer == nil {
		return nil
	}
	return r.closer.Close()
}

// Offset returns how far the object was read.
func (r *Reader) Offset() int64 { return r.offset }

// Damaged returns the error for a problem with the object's content.
func (r *Reader) Damaged(problem string) error {
	r.err = store.Damaged(r.ctx, r.object, problem)
	return r.err
}

// Frame advances to the next frame and returns its length. It verifies and skips the unread part of
// the current frame. It returns 0 at the end of each output, and io.EOF after the last output.
func (r *Reader) Frame() (int64, error) {
	for r.left > 0 && r.err == nil {
		r.err = r.loadUnread()
	}
	r.unread = nil
	if r.err == nil {
		r.err = r.readHeader()
	}
	if r.err != nil {
		return 0, r.err
	}
	r.left = r.next.left
	r.inside = r.next.left > 0
	return int64(r.left), nil
}

// Read reads from the current frame, and returns io.EOF at the frame's end.
func (r *Reader) Read(p []byte) (int, error) {
	if len(r.unread) == 0 && r.left > 0 && r.err == nil {
		if n := min(r.left, pieceBytes); len(p) >= n {
			r.err = r.load(p[:n])
			if r.err == nil {
				return n, nil
			}
		} else {
			r.err = r.loadUnread()
		}
	}
	if r.err != nil {
		return 0, r.err
	}
	if len(r.unread) == 0 {
		return 0, io.EOF
	}
	n := copy(p, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}

// Rest returns the unread part of the current frame. It uses the given buffer if that is large enough. For a large
// frame, it allocates memory gradually as the bytes arrive. The caller must still check the frame's length,
// because a few compressed bytes can expand to a huge frame.
func (r *Reader) Rest(buffer []byte) ([]byte, error) {
	frame := buffer[:0]
	size := len(r.unread) + r.left
	for have := 0; have < size; have = len(frame) {
		next := min(size, max(8*have, trustedBytes, cap(frame)))
		if next > cap(frame) {
			frame = append(make([]byte, 0, next), frame...)
		}
		frame = frame[:next]
		if _, err := io.ReadFull(r, frame[have:]); err != nil {
			return nil, err
		}
	}
	return frame, nil
}

// readHeader reads the next piece's header. It returns io.EOF after the last output.
func (r *Reader) readHeader() error {
	err := r.fill(r.head[:], headerIntact)
	if err != nil {
		return err
	}
	r.next, err = parseHeader(r.head[:], r.left)
	if err != nil {
		return r.Damaged(err.Error())
	}
	r.headed = true
	return nil
}

func (r *Reader) loadUnread() error {
	n := min(r.left, pieceBytes)
	r.content = slices.Grow(r.content[:0], n)[:n]
	r.unread = r.content
	return r.load(r.content)
}

// load reads the content of the frame's next piece into p, which must have exactly that size.
func (r *Reader) load(p []byte) error {
	if !r.headed {
		if err := r.readHeader(); err != nil {
			return err
		}
	}
	r.headed = false
	r.left -= len(p)
	if r.next.codec == codecRaw {
		return r.fill(p, r.next.bodyIntact)
	}
	r.body = slices.Grow(r.body[:0], r.next.body)[:r.next.body]
	if err := r.fill(r.body, r.next.bodyIntact); err != nil {
		return err
	}
	if r.next.codec == codecPacked {
		if !unpackBits(p, r.body) {
			return r.Damaged("a frame can't be decompressed")
		}
		return nil
	}
	switch content, err := decoder.DecodeAll(r.body, p[:0:len(p)]); {
	case err != nil:
		return r.Damaged("a frame can't be decompressed")
	case len(content) != len(p):
		return r.Damaged("a compressed frame has an invalid length")
	case &content[0] != &p[0]: // the decoder allocated a larger buffer
		copy(p, content)
	}
	return nil
}

// fill reads a header or a body into p. If the bytes fail the given checksum test, fill reads them once more from
// the store.
func (r *Reader) fill(p []byte, intact func([]byte) bool) error {
	at := r.offset
	n, err := protocol.ReadChunk(r.from, p)
	r.offset += int64(n)
	switch {
	case err != nil && err != io.EOF:
		return fmt.Errorf("read %s: %w", r.object, err)
	case err == io.EOF && n == 0 && !r.inside:
		return io.EOF
	case n < len(p):
		return r.Damaged(truncated)
	case intact(p):
		return nil
	case r.object == "":
		return r.Damaged(store.WrongChecksum)
	}
	again, err := store.ReadAll(r.ctx, r.store, r.object, at, int64(len(p)))
	if err == nil && (copy(p, again) < len(p) || !intact(p)) {
		return r.Damaged(store.WrongChecksum)
	}
	return err
}

// Bytes returns a reader of the concatenated content of all frames. Use it only if r reads exactly one output.
// Closing the returned reader closes r.
func (r *Reader) Bytes() io.ReadCloser { return joined{r} }

type joined struct{ *Reader }

// Read reads across frames.
func (j joined) Read(p []byte) (int, error) {
	for {
		if n, err := j.Reader.Read(p); err != io.EOF {
			return n, err
		}
		if _, err := j.OwnFrame(); err != nil {
			return 0, err
		}
	}
}

// OwnFrame is like Frame, for a Reader of exactly one output. At the output's end, it checks that nothing follows
// and returns io.EOF.
func (r *Reader) OwnFrame() (int64, error) {
	if r.err != nil {
		return 0, r.err
	}
	n, err := r.Frame()
	switch {
	case err == io.EOF:
		return 0, r.Damaged("it is empty")
	case err != nil || n > 0:
		return n, err
	}
	if _, err = r.Frame(); err == nil {
		return 0, r.Damaged("more follows its end")
	}
	return 0, err
}

// ReadSingle returns the content of an object that was encoded with Single. It fails if the content exceeds limit
// bytes.
func ReadSingle(ctx context.Context, s store.Store, object string, limit int64) ([]byte, error) {
	r, err := OpenRange(ctx, s, object, 0, -1)
	if err != nil {
		return nil, err
	}
	defer r.Close()
	content, err := io.ReadAll(io.LimitReader(r.Bytes(), limit+1))
	if int64(len(content)) > limit {
		return nil, r.Damaged(fmt.Sprintf("it has over %d bytes", limit))
	}
	return content, err
}

// Verify reads all frames of an object, and returns a store.Damage if one is damaged.
func Verify(ctx context.Context, s store.Store, object string) error {
	r, err := OpenRange(ctx, s, object, 0, -1)
	if err != nil {
		return err
	}
	defer r.Close()
	for err == nil {
		_, err = r.Frame()
	}
	switch {
	case err != io.EOF:
		return err
	case r.offset == 0:
		return r.Damaged("it is empty")
	}
	return nil
}
