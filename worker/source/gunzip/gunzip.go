// Package gunzip decompresses gzip (RFC 1952 and 1951). It is more than twice as fast as other
// Go readers, because it takes eight bytes of input at a time, finds two literals with one
// look-up, and copies matches in words.
package gunzip

import (
	"encoding/binary"
	"errors"
	"hash/crc32"
	"io"

	"github.com/klauspost/compress/gzip"
)

const (
	inputBytes  = 64 << 10
	windowBytes = 32 << 10  // how far back a match may begin
	outputBytes = 160 << 10 // with the window
	// headerBytes is more than the longest header of a block.
	headerBytes = 1 << 10
	// slackBytes follow both buffers, so that the decoder may finish a header or a match there.
	slackBytes = headerBytes
)

var errCorrupt = errors.New("invalid deflate data")

// Reader decompresses all members of a gzip file. Call Reset first.
type Reader struct {
	input
	header gzip.Reader  // only parses the headers of members
	step   func() error // decodes the next part of the file
	err    error        // follows the output

	last    bool // the block is its member's last
	stored  int  // bytes that remain of a stored block
	crc     uint32
	size    uint32 // of the member's content so far, in bytes
	read    int    // out[read:written] is not yet returned
	written int
	out     [outputBytes + slackBytes]byte

	symbols, distances table // of the block
}

// Reset starts a file, and reads its first header. It returns io.EOF for an empty file.
func (z *Reader) Reset(from io.Reader) error {
	z.from, z.ended, z.bit, z.end = from, nil, 0, 0
	z.err = z.beginMember()
	return z.err
}

// Read returns the next bytes of content. It checks each member's checksum at the member's end.
func (z *Reader) Read(p []byte) (int, error) {
	for z.read == z.written {
		if z.err != nil {
			return 0, z.err
		}
		if z.written >= outputBytes {
			z.written = copy(z.out[:], z.out[z.written-windowBytes:z.written])
			z.read = z.written
		}
		z.fill()
		if z.err = z.step(); z.overrun() { // the step has decoded bytes that are not the file's
			z.written, z.err = z.read, z.tooShort()
		}
		z.crc, z.size = crc32.Update(z.crc, crc32.IEEETable, z.out[z.read:z.written]), z.size+uint32(z.written-z.read)
	}
	n := copy(p, z.out[z.read:z.written])
	z.read += n
	return n, nil
}

func (z *Reader) beginMember() error {
	z.step, z.last, z.crc, z.size, z.read, z.written = z.beginBlock, false, 0, 0, 0, 0
	return z.header.Reset(&z.input)
}

func (z *Reader) endMember() error {
	z.align()
	if crc, size := z.take(32), z.take(32); uint32(crc) != z.crc || uint32(size) != z.size {
		return gzip.ErrChecksum
	}
	z.step = z.beginMember
	return nil
}

func (z *Reader) beginBlock() error {
	if z.last {
		return z.endMember()
	}
	z.last, z.step = z.take(1) == 1, z.decodeBlock
	switch z.take(2) {
	case 0:
		z.align()
		if z.stored, z.step = int(z.take(16)), z.copyBlock; z.stored == int(z.take(16)^0xffff) {
			return nil
		}
	case 1:
		return z.setCodes(fixedLengths, len(symbolEntries))
	case 2:
		return z.readCodes()
	}
	return errCorrupt
}

// copyBlock copies a part of a stored block.
func (z *Reader) copyBlock() error {
	if z.stored == 0 {
		return z.beginBlock()
	}
	n, err := z.input.Read(z.out[z.written:min(z.written+z.stored, outputBytes)])
	if z.written, z.stored = z.written+n, z.stored-n; err != nil {
		return z.tooShort()
	}
	return nil
}

// input is the compressed data, as bits or as bytes.
type input struct {
	from  io.Reader
	ended error // of from
	bit   int   // the place of the next bit in in
	end   int   // of the data in in, in bytes
	in    [inputBytes + slackBytes]byte
}

// fill reads until headerBytes are there, or the file has ended.
func (i *input) fill() {
	for i.ended == nil && i.end-i.bit/8 < headerBytes {
		kept, n := copy(i.in[:], i.in[i.bit/8:i.end]), 0
		n, i.ended = i.from.Read(i.in[kept:inputBytes])
		i.bit, i.end = i.bit%8, kept+n
	}
}

// peek returns the next bits; at least 57. The caller checks overrun after it has used them.
func (i *input) peek() uint64 { return binary.LittleEndian.Uint64(i.in[i.bit/8:]) >> (i.bit % 8) }

// take returns the next n bits as a number.
func (i *input) take(n int) uint64 {
	bits := i.peek() & (1<<n - 1)
	i.bit += n
	return bits
}

func (i *input) align() { i.bit = (i.bit + 7) &^ 7 }

// overrun reports whether more bits were taken than the file has.
func (i *input) overrun() bool { return i.bit > 8*i.end }

// tooShort returns the error for a file that has ended within a member.
func (i *input) tooShort() error {
	if i.ended == io.EOF {
		return io.ErrUnexpectedEOF
	}
	return i.ended
}

// Read returns the next bytes. The input must be aligned.
func (i *input) Read(p []byte) (int, error) {
	if i.fill(); i.bit == 8*i.end {
		return 0, i.ended
	}
	n := copy(p, i.in[i.bit/8:i.end])
	i.bit += 8 * n
	return n, nil
}

// ReadByte keeps the parser of headers from reading ahead.
func (i *input) ReadByte() (byte, error) {
	var b [1]byte
	_, err := i.Read(b[:])
	return b[0], err
}
