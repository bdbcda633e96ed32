package consensus

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
)

func computeChecksum(parts ...[]byte) (s Checksum) {
	h := sha256.New()
	for _, p := range parts {
		h.Write(p)
	}
	return Checksum(h.Sum(nil)[:len(s)])
}

// chain returns the running checksum s, extended by the checksum of one more entry.
func (s Checksum) chain(entry Checksum) Checksum { return computeChecksum(s[:], entry[:]) }

func appendString(b []byte, s string) []byte {
	return append(append(b, byte(len(s))), s...)
}

// fieldDecoder decodes the fields of an object. If the data ends too early, the reader sets its field short, and returns
// zeros.
type fieldDecoder struct {
	remaining   []byte
	isTruncated bool
}

// newFieldDecoder checks an object's magic bytes, version and trailing checksum.
func newFieldDecoder(data []byte, magic string) (*fieldDecoder, error) {
	end := len(data) - len(Checksum{})
	switch {
	case !bytes.HasPrefix(data, []byte(magic)):
		return nil, errWrongMagic
	case end <= len(magic) || computeChecksum(data[:end]) != Checksum(data[end:]):
		return nil, errChecksumMismatch
	case data[len(magic)] < oldestReadableFormat || data[len(magic)] > formatVersion:
		return nil, FormatError(data[len(magic)])
	}
	return &fieldDecoder{remaining: data[len(magic)+1 : end]}, nil
}

func (d *fieldDecoder) readBytes(n int) []byte {
	if n < 0 || n > len(d.remaining) {
		d.isTruncated = true
		d.remaining = nil
		return make([]byte, min(max(n, 0), 16)) // enough zeros for any fixed-size field
	}
	field := d.remaining[:n:n]
	d.remaining = d.remaining[n:]
	return field
}

func (d *fieldDecoder) readUint64() uint64 { return binary.BigEndian.Uint64(d.readBytes(8)) }

func (d *fieldDecoder) readString() string { return string(d.readBytes(int(d.readBytes(1)[0]))) }

func (d *fieldDecoder) readUvarint() uint64 {
	v, n := binary.Uvarint(d.remaining)
	if n <= 0 {
		d.isTruncated = true
		d.remaining = nil
		return 0
	}
	d.remaining = d.remaining[n:]
	return v
}
