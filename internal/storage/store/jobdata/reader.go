package jobdata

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
	// readBufferBytes is the size of the buffer for headers and small frames. It is kept small, so that large reads
	// bypass the buffer.
	readBufferBytes = 8 << 10
	// maxPreallocatedBytes limits the memory that a reader allocates based on a header alone.
	maxPreallocatedBytes = 16 << 20
)

// Reader reads concatenated outputs frame by frame. It verifies each chunk of a frame before returning any bytes of
// that chunk. If a checksum is wrong, it reads the chunk once more from the store, and fails with a store.DamageError
// if it is still wrong. After an error, every call returns that error.
//
// As with tar.Reader, the caller alternates between NextFrame, which advances to a frame, and Read, which returns that
// frame's content. NextFrame must read the header of the frame's first chunk to learn the frame's length, so that
// header waits in nextHeader until the chunk's body is needed. See frame.go for the format.
type Reader struct {
	ctx        context.Context
	store      store.Store
	objectName string // empty for an inline output
	source     io.Reader
	closer     io.Closer // nil if the caller must close the underlying reader itself
	offset     int64     // the offset in the object of the next byte in source
	err        error

	isInsideOutput      bool        // the current output has not ended
	remainingFrameBytes int         // bytes of the current frame that aren't loaded yet
	nextHeader          chunkHeader // the header of the next chunk to load; valid if hasNextHeader is true
	hasNextHeader       bool
	unreadBytes         []byte // verified bytes of the current frame; a slice of chunkBuffer
	chunkBuffer         []byte // a chunk that didn't fit into the caller's buffer
	compressedBuffer    []byte // a compressed chunk
	headerBuffer        [ChunkHeaderBytes]byte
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
	r := NewReader(ctx, s, object, bufio.NewReaderSize(content, readBufferBytes), offset)
	r.closer = content
	return r, nil
}

// NewReader returns a Reader for data that the caller has already opened. The data must begin at the given offset
// of the named object, so that a damaged chunk can be read again from the store.
func NewReader(ctx context.Context, s store.Store, object string, from io.Reader, offset int64) *Reader {
	return &Reader{ctx: ctx, store: s, objectName: object, source: from, offset: offset}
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

// ReportDamage returns the error for a problem with the object's content.
func (r *Reader) ReportDamage(problem string) error {
	r.err = store.ReportDamage(r.ctx, r.objectName, problem)
	return r.err
}

// NextFrame advances to the next frame and returns its length. It verifies and skips the unread part of
// the current frame. It returns 0 at the end of each output, and io.EOF after the last output.
func (r *Reader) NextFrame() (int64, error) {
	for r.remainingFrameBytes > 0 && r.err == nil {
		r.err = r.bufferNextChunk()
	}
	r.unreadBytes = nil

	if r.err == nil {
		r.err = r.readHeader()
	}
	if r.err != nil {
		return 0, r.err
	}

	r.remainingFrameBytes = r.nextHeader.remainingFrameBytes
	r.isInsideOutput = r.nextHeader.remainingFrameBytes > 0
	return int64(r.remainingFrameBytes), nil
}

// Read reads from the current frame, and returns io.EOF at the frame's end.
func (r *Reader) Read(p []byte) (int, error) {
	if len(r.unreadBytes) == 0 && r.remainingFrameBytes > 0 && r.err == nil {
		// Decode the next chunk directly into p if it fits, which saves a copy.
		if n := min(r.remainingFrameBytes, maxChunkBytes); len(p) >= n {
			r.err = r.readChunkInto(p[:n])
			if r.err == nil {
				return n, nil
			}
		} else {
			r.err = r.bufferNextChunk()
		}
	}

	if r.err != nil {
		return 0, r.err
	}
	if len(r.unreadBytes) == 0 {
		return 0, io.EOF
	}
	n := copy(p, r.unreadBytes)
	r.unreadBytes = r.unreadBytes[n:]
	return n, nil
}

// ReadRestOfFrame returns the unread part of the current frame. It uses the given buffer if that is large enough. For a
// large frame, it allocates memory gradually as the bytes arrive. The caller must still check the frame's length,
// because a few compressed bytes can expand to a huge frame.
func (r *Reader) ReadRestOfFrame(buffer []byte) ([]byte, error) {
	frame := buffer[:0]
	size := len(r.unreadBytes) + r.remainingFrameBytes
	for have := 0; have < size; have = len(frame) {
		// Grow eightfold at a time, so that a forged length can't allocate much more than has really arrived.
		next := min(size, max(8*have, maxPreallocatedBytes, cap(frame)))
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

// readHeader reads the next chunk's header. It returns io.EOF after the last output.
func (r *Reader) readHeader() error {
	err := r.readVerified(r.headerBuffer[:], isHeaderIntact)
	if err != nil {
		return err
	}
	r.nextHeader, err = parseChunkHeader(r.headerBuffer[:], r.remainingFrameBytes)
	if err != nil {
		return r.ReportDamage(err.Error())
	}
	r.hasNextHeader = true
	return nil
}

// bufferNextChunk loads the frame's next chunk into unreadBytes.
func (r *Reader) bufferNextChunk() error {
	n := min(r.remainingFrameBytes, maxChunkBytes)
	r.chunkBuffer = slices.Grow(r.chunkBuffer[:0], n)[:n]
	r.unreadBytes = r.chunkBuffer
	return r.readChunkInto(r.chunkBuffer)
}

// readChunkInto reads the content of the frame's next chunk into p, which must have exactly that size.
func (r *Reader) readChunkInto(p []byte) error {
	if !r.hasNextHeader {
		if err := r.readHeader(); err != nil {
			return err
		}
	}
	r.hasNextHeader = false
	r.remainingFrameBytes -= len(p)

	if r.nextHeader.codec == codecRaw {
		return r.readVerified(p, r.nextHeader.isBodyIntact)
	}

	r.compressedBuffer = slices.Grow(r.compressedBuffer[:0], r.nextHeader.bodyBytes)[:r.nextHeader.bodyBytes]
	if err := r.readVerified(r.compressedBuffer, r.nextHeader.isBodyIntact); err != nil {
		return err
	}

	if r.nextHeader.codec == codecBitPacked {
		if !unpackBits(p, r.compressedBuffer) {
			return r.ReportDamage("a frame can't be decompressed")
		}
		return nil
	}

	switch content, err := zstdDecoder.DecodeAll(r.compressedBuffer, p[:0:len(p)]); {
	case err != nil:
		return r.ReportDamage("a frame can't be decompressed")
	case len(content) != len(p):
		return r.ReportDamage("a compressed frame has an invalid length")
	case &content[0] != &p[0]: // the decoder allocated a larger buffer
		copy(p, content)
	}
	return nil
}

// readVerified reads a header or a body into p. If the bytes fail the given checksum test, it reads them once more from
// the store.
func (r *Reader) readVerified(p []byte, isIntact func([]byte) bool) error {
	at := r.offset
	n, err := protocol.ReadChunk(r.source, p)
	r.offset += int64(n)
	switch {
	case err != nil && err != io.EOF:
		return fmt.Errorf("read %s: %w", r.objectName, err)
	case err == io.EOF && n == 0 && !r.isInsideOutput:
		return io.EOF
	case n < len(p):
		return r.ReportDamage(problemTruncated)
	case isIntact(p):
		return nil
	case r.objectName == "":
		return r.ReportDamage(store.ProblemChecksumMismatch)
	}

	// The bytes may have been corrupted in transit rather than in the store.
	again, err := store.ReadAll(r.ctx, r.store, r.objectName, at, int64(len(p)))
	if err == nil && (copy(p, again) < len(p) || !isIntact(p)) {
		return r.ReportDamage(store.ProblemChecksumMismatch)
	}
	return err
}

// ContentReader returns a reader of the concatenated content of all frames. Use it only if r reads exactly one output.
// Closing the returned reader closes r.
func (r *Reader) ContentReader() io.ReadCloser { return contentReader{r} }

type contentReader struct{ *Reader }

// Read reads across frames.
func (c contentReader) Read(p []byte) (int, error) {
	for {
		if n, err := c.Reader.Read(p); err != io.EOF {
			return n, err
		}
		if _, err := c.NextFrameOfSingleOutput(); err != nil {
			return 0, err
		}
	}
}

// NextFrameOfSingleOutput is like NextFrame, for a Reader of exactly one output. At the output's end, it checks that
// nothing follows and returns io.EOF.
func (r *Reader) NextFrameOfSingleOutput() (int64, error) {
	if r.err != nil {
		return 0, r.err
	}

	n, err := r.NextFrame()
	switch {
	case err == io.EOF:
		return 0, r.ReportDamage("it is empty")
	case err != nil || n > 0:
		return n, err
	}

	// This was the empty frame that ends the output.
	if _, err = r.NextFrame(); err == nil {
		return 0, r.ReportDamage("it has extra data after its end")
	}
	return 0, err
}

// ReadSingleFrame returns the content of an object that was encoded with EncodeSingleFrame. It fails if the content
// exceeds limit bytes.
func ReadSingleFrame(ctx context.Context, s store.Store, object string, limit int64) ([]byte, error) {
	r, err := OpenRange(ctx, s, object, 0, -1)
	if err != nil {
		return nil, err
	}
	defer r.Close()

	content, err := io.ReadAll(io.LimitReader(r.ContentReader(), limit+1))
	if int64(len(content)) > limit {
		return nil, r.ReportDamage(fmt.Sprintf("it has over %d bytes", limit))
	}
	return content, err
}

// Verify reads all frames of an object, and returns a store.DamageError if one is damaged.
func Verify(ctx context.Context, s store.Store, object string) error {
	r, err := OpenRange(ctx, s, object, 0, -1)
	if err != nil {
		return err
	}
	defer r.Close()

	for err == nil {
		_, err = r.NextFrame()
	}
	switch {
	case err != io.EOF:
		return err
	case r.offset == 0:
		return r.ReportDamage("it is empty")
	}
	return nil
}
