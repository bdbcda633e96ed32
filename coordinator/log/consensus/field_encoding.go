package consensus

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
)

// This file contains the encoding that entries and snapshots share. Both begin with magic bytes and a format version,
// and end with a checksum of everything before it. Integers of fixed size are big-endian.

// idBytes is the size of a LogName, a ProcessNonce and a Checksum. No field of fixed size is larger.
const idBytes = 16

func computeChecksum(parts ...[]byte) Checksum {
	h := sha256.New()
	for _, p := range parts {
		h.Write(p)
	}
	return Checksum(h.Sum(nil)[:idBytes])
}

// chain returns the running checksum s, extended by the checksum of one more entry.
func (s Checksum) chain(entry Checksum) Checksum { return computeChecksum(s[:], entry[:]) }

// appendString appends a string of at most 255 bytes, preceded by its length.
func appendString(b []byte, s string) []byte {
	return append(append(b, byte(len(s))), s...)
}

// fieldDecoder decodes the fields of an object. If the data ends too early, it sets isTruncated and returns zeros, so
// the caller needs to check only once, after the last field.
type fieldDecoder struct {
	remaining   []byte
	isTruncated bool
}

// newFieldDecoder checks an object's magic bytes, version and trailing checksum.
func newFieldDecoder(data []byte, magic string) (*fieldDecoder, error) {
	if !bytes.HasPrefix(data, []byte(magic)) {
		return nil, errWrongMagic
	}
	checksumStart := len(data) - len(Checksum{})
	if checksumStart <= len(magic) || computeChecksum(data[:checksumStart]) != Checksum(data[checksumStart:]) {
		return nil, errChecksumMismatch
	}
	if format := data[len(magic)]; format > formatVersion {
		return nil, FormatError(format)
	}
	return &fieldDecoder{remaining: data[len(magic)+1 : checksumStart]}, nil
}

func (d *fieldDecoder) readBytes(n int) []byte {
	if n < 0 || n > len(d.remaining) {
		d.isTruncated = true
		d.remaining = nil
		return make([]byte, min(max(n, 0), idBytes)) // enough zeros for any fixed-size field
	}
	field := d.remaining[:n:n]
	d.remaining = d.remaining[n:]
	return field
}

func (d *fieldDecoder) readByte() byte { return d.readBytes(1)[0] }

func (d *fieldDecoder) readUint64() uint64 { return binary.BigEndian.Uint64(d.readBytes(8)) }

func (d *fieldDecoder) readString() string { return string(d.readBytes(int(d.readByte()))) }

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
