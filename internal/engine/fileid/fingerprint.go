// Package fileid recognizes an input file from one run to the next, by its path relative to its input and by a
// fingerprint of its content. It decides whether a listed file is new, unchanged, grown, renamed or changed. Its
// callers open the files, and decide what to read.
package fileid

import (
	"io"
	"math/bits"

	"github.com/cespare/xxhash/v2"

	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

const (
	// endBytes is the number of bytes that every fingerprint covers at the start of a file, and again at the end.
	endBytes = 32 << 10
	// chunkBytes is how many bytes are read at once from the middle of a file.
	chunkBytes = 256 << 10
)

// MiddleBytes returns the size of the middle of an n-byte file: the part between its first and its last endBytes.
func MiddleBytes(n int64) int64 { return max(n-2*endBytes, 0) }

// Take returns the fingerprint of the first n bytes. The error is io.EOF if there are fewer.
func Take(file io.ReaderAt, n int64, withMiddle bool) (*bookmarkpb.Fingerprint, error) {
	c, err := readStart(file, n)
	if err != nil {
		return nil, err
	}
	f := &bookmarkpb.Fingerprint{Bytes: n}
	f.Ends, err = c.ends(n)
	if err != nil {
		return nil, err
	}
	f.Start = xxhash.Sum64(c.start[:floorPowerOfTwo(len(c.start))])
	if withMiddle && MiddleBytes(n) > 0 {
		f.Middle, err = c.middle(n)
	}
	return f, err
}

// Begins reports whether a file begins with the bytes from which the fingerprint was taken.
func Begins(file io.ReaderAt, f *bookmarkpb.Fingerprint) (bool, error) {
	now, err := Take(file, f.GetBytes(), f.GetMiddle() != 0)
	if err == io.EOF {
		return false, nil
	}
	return err == nil && now.Ends == f.GetEnds() && now.Middle == f.GetMiddle(), err
}

// floorPowerOfTwo rounds n down to a power of two. This leaves only a few possible lengths for Fingerprint.start,
// so that a lookup can try them all.
func floorPowerOfTwo(n int) int { return 1 << bits.Len(uint(n)) >> 1 }

// content hashes prefixes of a file. Its methods fail with io.EOF if the file is too short.
type content struct {
	file  io.ReaderAt
	start []byte // at most endBytes
}

func readStart(file io.ReaderAt, most int64) (content, error) {
	start := make([]byte, min(most, endBytes))
	n, err := file.ReadAt(start, 0)
	if err == io.EOF {
		err = nil
	}
	return content{file, start[:n]}, err
}

func (c content) ends(n int64) (uint64, error) {
	first := min(n, endBytes)
	if first > int64(len(c.start)) {
		return 0, io.EOF
	}
	return c.hash(c.start[:first], first+MiddleBytes(n), n)
}

func (c content) middle(n int64) (uint64, error) { return c.hash(nil, endBytes, n-endBytes) }

// hash returns the hash of the given prefix followed by the bytes [from, to) of the file. The hash is never 0.
func (c content) hash(prefix []byte, from, to int64) (uint64, error) {
	sum := xxhash.New()
	_, _ = sum.Write(prefix) // a hash never fails
	for chunk := make([]byte, min(to-from, chunkBytes)); from < to; from += chunkBytes {
		chunk = chunk[:min(to-from, chunkBytes)]
		if n, err := c.file.ReadAt(chunk, from); n < len(chunk) {
			return 0, err
		}
		_, _ = sum.Write(chunk)
	}
	return max(sum.Sum64(), 1), nil
}
