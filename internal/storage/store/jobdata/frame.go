package jobdata

import (
	"encoding/binary"
	"errors"
	"hash/crc32"

	"github.com/millrace/millrace/internal/storage/store"
)

// An output is a sequence of frames, and ends with an empty frame. A frame is stored as one or more chunks, each of
// which is compressed and verified on its own. Every chunk except the frame's last holds maxChunkBytes bytes of
// content. A chunk is a header followed by a body. The header's numbers are big-endian:
//
//	4 bytes  the size of the frame's content, from this chunk to the frame's end
//	1 byte   the codec of the body
//	3 bytes  the size of the body
//	4 bytes  the CRC-32C of the body
//	4 bytes  the CRC-32C of the 12 bytes above
//
// The header has its own checksum, so that a reader never acts on a damaged size.
const (
	// ChunkHeaderBytes is the size of a chunk's header. It is also the size of the empty frame that ends an output.
	ChunkHeaderBytes = 16
	// MaxFrameBytes is the maximum length of a frame, in bytes.
	MaxFrameBytes = 1<<31 - 1
	// maxChunkBytes is the maximum content of one chunk of a frame. It bounds the memory that a reader needs to
	// verify and decompress a frame.
	maxChunkBytes = 64 << 10
)

// codec says how the body of a frame's chunk is compressed.
type codec byte

const (
	codecRaw       codec = iota
	codecZstd            // one Zstandard frame; used only if it is smaller than the content
	codecBitPacked       // bit packing (see packBits); used only if it is smaller than the content
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func checksum(b []byte) uint32 { return crc32.Checksum(b, castagnoli) }

// chunkHeader describes a chunk.
type chunkHeader struct {
	remainingFrameBytes int // bytes of the frame's content in this and later chunks
	codec               codec
	bodyBytes           int // the stored size of the body, in bytes
	bodyChecksum        uint32
}

// contentBytes returns the size of the chunk's content.
func (h chunkHeader) contentBytes() int { return min(h.remainingFrameBytes, maxChunkBytes) }

// hasValidBodySize reports whether the body's size is consistent with the content's size: equal if uncompressed, and
// smaller if compressed.
func (h chunkHeader) hasValidBodySize() bool {
	if h.codec == codecRaw {
		return h.bodyBytes == h.contentBytes()
	}
	return h.bodyBytes < h.contentBytes()
}

func (h chunkHeader) encodeInto(b []byte) {
	binary.BigEndian.PutUint32(b, uint32(h.remainingFrameBytes))
	binary.BigEndian.PutUint32(b[4:], uint32(h.codec)<<24|uint32(h.bodyBytes))
	binary.BigEndian.PutUint32(b[8:], h.bodyChecksum)
	binary.BigEndian.PutUint32(b[12:], checksum(b[:12]))
}

func isHeaderIntact(b []byte) bool { return checksum(b[:12]) == binary.BigEndian.Uint32(b[12:]) }

func (h chunkHeader) isBodyIntact(b []byte) bool { return checksum(b) == h.bodyChecksum }

// parseChunkHeader decodes a header whose checksum is valid. The parameter remainingBytes is the number of bytes that
// are still missing from the current frame, or 0 if the header begins a new frame.
func parseChunkHeader(b []byte, remainingBytes int) (chunkHeader, error) {
	left := binary.BigEndian.Uint32(b)
	h := chunkHeader{
		remainingFrameBytes: int(left),
		codec:               codec(b[4]),
		bodyBytes:           int(binary.BigEndian.Uint32(b[4:]) & (1<<24 - 1)),
		bodyChecksum:        binary.BigEndian.Uint32(b[8:]),
	}
	switch {
	case left > MaxFrameBytes, remainingBytes > 0 && h.remainingFrameBytes != remainingBytes:
		return h, errors.New("a frame has an invalid length")
	case h.codec > codecBitPacked:
		return h, errors.New("a frame has an unknown codec")
	case !h.hasValidBodySize():
		return h, errors.New("a chunk of a frame has an invalid length")
	}
	return h, nil
}

const problemTruncated = "it is truncated"

// VerifyAndCountOutputs verifies the checksums of concatenated outputs, and returns the number of outputs.
func VerifyAndCountOutputs(data []byte) (n int64, _ error) {
	isInsideOutput := false
	remainingBytes := 0 // of the current frame
	for len(data) > 0 || isInsideOutput {
		if len(data) < ChunkHeaderBytes {
			return 0, &store.DamageError{Problem: problemTruncated}
		}
		h, err := parseChunkHeader(data, remainingBytes)
		switch body := data[ChunkHeaderBytes:]; {
		case !isHeaderIntact(data):
			return 0, &store.DamageError{Problem: store.ProblemChecksumMismatch}
		case err != nil:
			return 0, &store.DamageError{Problem: err.Error()}
		case h.bodyBytes > len(body):
			return 0, &store.DamageError{Problem: problemTruncated}
		case h.remainingFrameBytes > 0 && !h.isBodyIntact(body[:h.bodyBytes]):
			return 0, &store.DamageError{Problem: store.ProblemChecksumMismatch}
		}

		data = data[ChunkHeaderBytes+h.bodyBytes:]
		remainingBytes = h.remainingFrameBytes - h.contentBytes()
		isInsideOutput = h.remainingFrameBytes > 0
		if !isInsideOutput {
			n++
		}
	}
	return n, nil
}
