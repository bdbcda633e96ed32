package output

import (
	"fmt"
	"io"
)

const (
	// FlushBytes is how much a Writer collects before it writes.
	FlushBytes = 256 << 10
	// minCompressBytes is the smallest piece that is worth compressing.
	minCompressBytes = 512
)

// Writer writes frames. If To is nil, it keeps all frames in its buffer.
type Writer struct {
	// To gets the frames, in writes of FlushBytes or a little more.
	To io.Writer
	// Compress stores each piece compressed if that makes it smaller.
	Compress bool
	// PackIntegers makes Compress try bit packing first, which is much faster for columns of integers.
	PackIntegers bool

	buffer  []byte // bytes not yet written to To
	flushed int64
	// open is the size of the unfinished piece at the end of the buffer, including its header. It is 0 if there is
	// no such piece.
	open      int
	scratch   []byte // for compression
	rawPieces int    // how many of the next pieces to store without trying to compress them
	pause     int    // how many pieces to leave uncompressed the next time that compression saves too little
}

// maxPause is the maximum number of pieces that are left uncompressed after compression has saved too little. Too
// little means less than an eighth, as with images and floats. The number of skipped pieces doubles each time that
// this happens in a row.
const maxPause = 31

// Append appends one uncompressed frame with the concatenated parts to b. An empty frame ends the
// output. The frame must have at most MaxFrame bytes.
func Append(b []byte, parts ...[]byte) []byte {
	w := Writer{buffer: b}
	if err := w.Frame(parts...); err != nil {
		panic(err)
	}
	return w.buffer
}

// Single returns an output with one frame. See ReadSingle.
func Single(frame []byte) []byte { return Append(Append(nil, frame)) }

// Frame writes one frame with the concatenated parts. An empty frame ends the output.
func (w *Writer) Frame(parts ...[]byte) error {
	left := 0
	for _, p := range parts {
		left += len(p)
	}
	if left > MaxFrame {
		return fmt.Errorf("a batch of records has %d bytes: at most %d can be passed on", left, MaxFrame)
	}
	if w.open > 0 {
		w.finishPiece(w.open - HeaderBytes) // finish the frame that an earlier Write left open
	}
	for _, p := range parts {
		for len(p) > 0 {
			p = w.fill(p)
			if w.full() && left > pieceBytes {
				w.finishPiece(left)
				left -= pieceBytes
				if err := w.flushIfDue(); err != nil {
					return err
				}
			}
		}
	}
	w.fill(nil) // start a piece if none is open, which is the case for an empty frame
	w.finishPiece(left)
	return w.flushIfDue()
}

// Write writes bytes whose frame boundaries don't matter. It puts each piece into a frame of its own.
func (w *Writer) Write(p []byte) (int, error) {
	for rest := p; len(rest) > 0; {
		rest = w.fill(rest)
		if w.full() {
			w.finishPiece(pieceBytes)
			if err := w.flushIfDue(); err != nil {
				return len(p) - len(rest), err
			}
		}
	}
	return len(p), nil
}

// fill appends as much of p as fits to the unfinished piece, and returns the rest of p. It starts a new piece if
// there is none.
func (w *Writer) fill(p []byte) []byte {
	if w.open == 0 {
		w.buffer = append(w.buffer, make([]byte, HeaderBytes)...)
		w.open = HeaderBytes
	}
	n := min(len(p), HeaderBytes+pieceBytes-w.open)
	w.buffer = append(w.buffer, p[:n]...)
	w.open += n
	return p[n:]
}

func (w *Writer) full() bool { return w.open == HeaderBytes+pieceBytes }

// finishPiece finishes the open piece. The parameter left is the size of the frame from this piece to its end.
func (w *Writer) finishPiece(left int) {
	start := len(w.buffer) - w.open
	h := header{left: left}
	body := w.buffer[start+HeaderBytes:]
	if w.rawPieces > 0 {
		w.rawPieces--
	} else if w.Compress && len(body) >= minCompressBytes {
		used := w.compressPiece(body)
		if len(w.scratch) > len(body)/8*7 {
			w.rawPieces = w.pause
			w.pause = min(2*w.pause+1, maxPause)
		} else {
			w.pause = 0
		}
		if len(w.scratch) < len(body) {
			h.codec = used
			body = body[:copy(body, w.scratch)]
		}
	}
	h.body = len(body)
	h.bodySum = checksum(body)
	h.put(w.buffer[start:])
	w.buffer = w.buffer[:start+HeaderBytes+len(body)]
	w.open = 0
}

// compressPiece compresses a piece's content into w.scratch, and returns the codec that it has used.
func (w *Writer) compressPiece(content []byte) codec {
	if w.PackIntegers && len(content) >= blockBytes {
		var isPacked bool
		w.scratch, isPacked = packBits(w.scratch[:0], content)
		// The bytes after the last block are not packed, and they can make up half of a short piece.
		if isPacked && len(w.scratch) <= len(content)/8*7 {
			return codecPacked
		}
	}
	w.scratch = compress(w.scratch[:0], content)
	return codecZstd
}

func (w *Writer) flushIfDue() error {
	if w.To == nil || len(w.buffer) < FlushBytes {
		return nil
	}
	return w.Flush()
}

// Flush passes all frames to To. Call it after the output's end.
func (w *Writer) Flush() error {
	if len(w.buffer) == 0 {
		return nil
	}
	_, err := w.To.Write(w.buffer)
	w.flushed = w.Size()
	w.buffer = w.buffer[:0]
	return err
}

// Size returns the stored size of everything that was written, in bytes.
func (w *Writer) Size() int64 { return w.flushed + int64(len(w.buffer)) }

// Buffered returns the bytes that have not been written to To yet.
func (w *Writer) Buffered() []byte { return w.buffer }
