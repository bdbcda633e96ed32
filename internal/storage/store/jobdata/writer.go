package jobdata

import (
	"fmt"
	"io"
)

const (
	// FlushThresholdBytes is how much a Writer collects before it writes.
	FlushThresholdBytes = 256 << 10
	// minCompressBytes is the smallest chunk that is worth compressing.
	minCompressBytes = 512
)

// Writer encodes frames (see frame.go) and writes them to Destination. If Destination is nil, it keeps all frames in
// its buffer.
//
// It builds each chunk in place at the end of the buffer: appendToChunk reserves space for the header and appends the
// content, and finishChunk compresses the content and fills in the header. At most one chunk is open at a time.
type Writer struct {
	// Destination receives the frames, in writes of FlushThresholdBytes or a little more.
	Destination io.Writer
	// Compress stores each chunk compressed if that makes it smaller.
	Compress bool
	// UseBitPacking makes Compress try bit packing first, which is much faster for columns of integers.
	UseBitPacking bool

	buffer       []byte // bytes not yet written to Destination
	flushedBytes int64
	// openChunkBytes is the size of the unfinished chunk at the end of the buffer, including its header. It is 0 if
	// there is no such chunk.
	openChunkBytes            int
	compressBuffer            []byte // the result of compressChunk
	chunksToLeaveUncompressed int    // how many of the next chunks to store without trying to compress them
	compressionBackoffChunks  int    // how many chunks to leave uncompressed the next time that compression saves too little
}

// maxCompressionBackoffChunks is the maximum number of chunks that are left uncompressed after compression has saved
// too little. Too little means less than an eighth, as with images and floats. The number of skipped chunks roughly
// doubles each time that this happens in a row.
const maxCompressionBackoffChunks = 31

// AppendFrame appends one uncompressed frame with the concatenated parts to b. An empty frame ends the
// output. The frame must have at most MaxFrameBytes bytes.
func AppendFrame(b []byte, parts ...[]byte) []byte {
	w := Writer{buffer: b}
	if err := w.WriteFrame(parts...); err != nil {
		panic(err)
	}
	return w.buffer
}

// EncodeSingleFrame returns an output with one frame. See ReadSingleFrame.
func EncodeSingleFrame(frame []byte) []byte { return AppendFrame(AppendFrame(nil, frame)) }

// WriteFrame writes one frame with the concatenated parts. An empty frame ends the output.
func (w *Writer) WriteFrame(parts ...[]byte) error {
	left := 0
	for _, p := range parts {
		left += len(p)
	}
	if left > MaxFrameBytes {
		return fmt.Errorf("a batch of records has %d bytes, which exceeds the limit of %d bytes", left, MaxFrameBytes)
	}

	if w.openChunkBytes > 0 {
		w.finishChunk(w.openChunkBytes - ChunkHeaderBytes) // finish the frame that an earlier Write left open
	}

	for _, p := range parts {
		for len(p) > 0 {
			p = w.appendToChunk(p)
			// Leave the frame's last chunk open even if it is full, because it is finished after the loop.
			if w.isChunkFull() && left > maxChunkBytes {
				w.finishChunk(left)
				left -= maxChunkBytes
				if err := w.flushIfBufferFull(); err != nil {
					return err
				}
			}
		}
	}

	w.appendToChunk(nil) // start a chunk if none is open, which is the case for an empty frame
	w.finishChunk(left)
	return w.flushIfBufferFull()
}

// Write writes bytes whose frame boundaries don't matter. It puts each chunk into a frame of its own.
func (w *Writer) Write(p []byte) (int, error) {
	for rest := p; len(rest) > 0; {
		rest = w.appendToChunk(rest)
		if w.isChunkFull() {
			w.finishChunk(maxChunkBytes)
			if err := w.flushIfBufferFull(); err != nil {
				return len(p) - len(rest), err
			}
		}
	}
	return len(p), nil
}

// appendToChunk appends as much of p as fits to the unfinished chunk, and returns the rest of p. It starts a new chunk
// if there is none.
func (w *Writer) appendToChunk(p []byte) []byte {
	if w.openChunkBytes == 0 {
		w.buffer = append(w.buffer, make([]byte, ChunkHeaderBytes)...)
		w.openChunkBytes = ChunkHeaderBytes
	}
	n := min(len(p), ChunkHeaderBytes+maxChunkBytes-w.openChunkBytes)
	w.buffer = append(w.buffer, p[:n]...)
	w.openChunkBytes += n
	return p[n:]
}

func (w *Writer) isChunkFull() bool { return w.openChunkBytes == ChunkHeaderBytes+maxChunkBytes }

// finishChunk finishes the open chunk. The parameter left is the size of the frame from this chunk to its end.
func (w *Writer) finishChunk(left int) {
	start := len(w.buffer) - w.openChunkBytes
	h := chunkHeader{remainingFrameBytes: left}
	body := w.buffer[start+ChunkHeaderBytes:]

	if w.chunksToLeaveUncompressed > 0 {
		w.chunksToLeaveUncompressed--
	} else if w.Compress && len(body) >= minCompressBytes {
		usedCodec := w.compressChunk(body)
		savedTooLittle := len(w.compressBuffer) > len(body)/8*7
		if savedTooLittle {
			w.chunksToLeaveUncompressed = w.compressionBackoffChunks
			w.compressionBackoffChunks = min(2*w.compressionBackoffChunks+1, maxCompressionBackoffChunks)
		} else {
			w.compressionBackoffChunks = 0
		}
		if len(w.compressBuffer) < len(body) {
			h.codec = usedCodec
			body = body[:copy(body, w.compressBuffer)]
		}
	}

	h.bodyBytes = len(body)
	h.bodyChecksum = checksum(body)
	h.encodeInto(w.buffer[start:])
	w.buffer = w.buffer[:start+ChunkHeaderBytes+len(body)]
	w.openChunkBytes = 0
}

// compressChunk compresses a chunk's content into w.compressBuffer, and returns the codec that it has used.
func (w *Writer) compressChunk(content []byte) codec {
	if w.UseBitPacking && len(content) >= blockBytes {
		var isPacked bool
		w.compressBuffer, isPacked = packBits(w.compressBuffer[:0], content)
		// The bytes after the last block are not packed, and they can make up half of a short chunk.
		if isPacked && len(w.compressBuffer) <= len(content)/8*7 {
			return codecBitPacked
		}
	}
	w.compressBuffer = compressZstd(w.compressBuffer[:0], content)
	return codecZstd
}

func (w *Writer) flushIfBufferFull() error {
	if w.Destination == nil || len(w.buffer) < FlushThresholdBytes {
		return nil
	}
	return w.Flush()
}

// Flush passes all frames to Destination. Call it after the output's end.
func (w *Writer) Flush() error {
	if len(w.buffer) == 0 {
		return nil
	}
	_, err := w.Destination.Write(w.buffer)
	w.flushedBytes = w.Size()
	w.buffer = w.buffer[:0]
	return err
}

// Size returns the stored size of everything that was written, in bytes.
func (w *Writer) Size() int64 { return w.flushedBytes + int64(len(w.buffer)) }

// Buffered returns the bytes that have not been written to Destination yet.
func (w *Writer) Buffered() []byte { return w.buffer }
