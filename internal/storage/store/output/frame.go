package output

import (
	"encoding/binary"
	"errors"
	"hash/crc32"

	"github.com/millrace/millrace/internal/storage/store"
)

// A frame is stored as one or more pieces. Each piece except the last holds pieceBytes bytes of the
// frame's content. A piece is a header followed by a body. The header's numbers are big-endian:
//
//	4 bytes  the size of the frame's content, from this piece to the frame's end
//	1 byte   the codec of the body
//	3 bytes  the size of the body
//	4 bytes  the CRC-32C of the body
//	4 bytes  the CRC-32C of the 12 bytes above
//
// The header has its own checksum, so that a reader never acts on a damaged size.
const (
	// HeaderBytes is the size of a piece's header. It is also the size of the empty frame that ends an output.
	HeaderBytes = 16
	// MaxFrame is the maximum length of a frame, in bytes.
	MaxFrame = 1<<31 - 1
	// pieceBytes is the maximum content of one piece of a frame. It bounds the memory that a reader needs to
	// verify and decompress a frame.
	pieceBytes = 64 << 10
)

// codec says how the body of a frame's piece is compressed.
type codec byte

const (
	codecRaw    codec = iota
	codecZstd         // one Zstandard frame; used only if it is smaller than the content
	codecPacked       // bit packing (see packBits); likewise
)

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

func checksum(b []byte) uint32 { return crc32.Checksum(b, castagnoli) }

// header describes a piece.
type header struct {
	left    int // bytes of the frame's content in this and later pieces
	codec   codec
	body    int // the stored size of the body, in bytes
	bodySum uint32
}

// content returns the size of the piece's content.
func (h header) content() int { return min(h.left, pieceBytes) }

// fits reports whether the body's size is consistent with the content's size: equal if uncompressed, and smaller
// if compressed.
func (h header) fits() bool {
	if h.codec == codecRaw {
		return h.body == h.content()
	}
	return h.body < h.content()
}

func (h header) put(b []byte) {
	binary.BigEndian.PutUint32(b, uint32(h.left))
	binary.BigEndian.PutUint32(b[4:], uint32(h.codec)<<24|uint32(h.body))
	binary.BigEndian.PutUint32(b[8:], h.bodySum)
	binary.BigEndian.PutUint32(b[12:], checksum(b[:12]))
}

func headerIntact(b []byte) bool { return checksum(b[:12]) == binary.BigEndian.Uint32(b[12:]) }

func (h header) bodyIntact(b []byte) bool { return checksum(b) == h.bodySum }

// parseHeader decodes a header whose checksum is valid. The parameter owed is the number of bytes that are still
// missing from the current frame.
func parseHeader(b []byte, owed int) (header, error) {
	left := binary.BigEndian.Uint32(b)
	h := header{int(left), codec(b[4]), int(binary.BigEndian.Uint32(b[4:]) & (1<<24 - 1)), binary.BigEndian.Uint32(b[8:])}
	switch {
	case left > MaxFrame, owed > 0 && h.left != owed:
		return h, errors.New("a frame has an invalid length")
	case h.codec > codecPacked:
		return h, errors.New("a frame has an unknown codec")
	case !h.fits():
		return h, errors.New("a piece of a frame has an invalid length")
	}
	return h, nil
}

const truncated = "it is truncated"

// Count verifies the checksums of concatenated outputs, and returns the number of outputs.
func Count(data []byte) (n int64, _ error) {
	for inside, owed := false, 0; len(data) > 0 || inside; {
		if len(data) < HeaderBytes {
			return 0, &store.Damage{Problem: truncated}
		}
		h, err := parseHeader(data, owed)
		switch body := data[HeaderBytes:]; {
		case !headerIntact(data):
			return 0, &store.Damage{Problem: store.WrongChecksum}
		case err != nil:
			return 0, &store.Damage{Problem: err.Error()}
		case h.body > len(body):
			return 0, &store.Damage{Problem: truncated}
		case h.left > 0 && !h.bodyIntact(body[:h.body]):
			return 0, &store.Damage{Problem: store.WrongChecksum}
		}
		data = data[HeaderBytes+h.body:]
		owed = h.left - h.content()
		inside = h.left > 0
		if !inside {
			n++
		}
	}
	return n, nil
}
