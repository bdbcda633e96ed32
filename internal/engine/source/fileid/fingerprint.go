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

// A fingerprint identifies the first n bytes of a file, so that it still matches after the file has grown. It consists
// of n and three hashes:
//
//   - Start covers the head, shortened to a power of two. It is the key by which renamed files are looked up.
//   - Ends covers the head and the tail, and therefore all of a file of up to 2*headTailBytes.
//   - Middle covers the bytes between them. It is optional, because it requires reading everything, and 0 if absent.

const (
	// headTailBytes is the number of bytes that every fingerprint covers at the start of a file, and again at the end.
	headTailBytes = 32 << 10
	// hashChunkBytes is how many bytes are read at once from the middle of a file.
	hashChunkBytes = 256 << 10
)

// MiddleRegionBytes returns the size of the middle of an n-byte file: the part between its first and its last
// headTailBytes.
func MiddleRegionBytes(n int64) int64 { return max(n-2*headTailBytes, 0) }

// ComputeFingerprint returns the fingerprint of the first n bytes. The error is io.EOF if there are fewer.
func ComputeFingerprint(file io.ReaderAt, n int64, withMiddle bool) (*bookmarkpb.Fingerprint, error) {
	hasher, err := newPrefixHasher(file, n)
	if err != nil {
		return nil, err
	}

	f := &bookmarkpb.Fingerprint{Bytes: n}
	f.Ends, err = hasher.hashHeadAndTail(n)
	if err != nil {
		return nil, err
	}
	f.Start = xxhash.Sum64(hasher.head[:floorPowerOfTwo(len(hasher.head))])
	if withMiddle && MiddleRegionBytes(n) > 0 {
		f.Middle, err = hasher.hashMiddle(n)
	}
	return f, err
}

// MatchesFingerprint reports whether a file begins with the bytes from which the fingerprint was taken.
func MatchesFingerprint(file io.ReaderAt, f *bookmarkpb.Fingerprint) (bool, error) {
	now, err := ComputeFingerprint(file, f.GetBytes(), f.GetMiddle() != 0)
	if err == io.EOF {
		return false, nil
	}
	return err == nil && now.Ends == f.GetEnds() && now.Middle == f.GetMiddle(), err
}

// HeadBytes is how much of a file's start StartHashes needs.
const HeadBytes = headTailBytes

// StartHashes returns the values that Fingerprint.Start can have for the prefixes of a file with the given start.
func StartHashes(head []byte) (hashes []uint64) {
	for size := 1; size <= min(len(head), HeadBytes); size *= 2 {
		hashes = append(hashes, xxhash.Sum64(head[:size]))
	}
	return hashes
}

// floorPowerOfTwo rounds n down to a power of two. This leaves only a few possible lengths for Fingerprint.start,
// so that a lookup can try them all.
func floorPowerOfTwo(n int) int { return 1 << bits.Len(uint(n)) >> 1 }

// prefixHasher hashes prefixes of a file. Its methods fail with io.EOF if the file is too short.
type prefixHasher struct {
	file io.ReaderAt
	head []byte // at most headTailBytes
}

func newPrefixHasher(file io.ReaderAt, maxBytes int64) (prefixHasher, error) {
	start := make([]byte, min(maxBytes, headTailBytes))
	n, err := file.ReadAt(start, 0)
	if err == io.EOF {
		err = nil
	}
	return prefixHasher{file, start[:n]}, err
}

// hashHeadAndTail returns Fingerprint.Ends for the first n bytes. If the head and the tail overlap, each byte is hashed
// only once.
func (h prefixHasher) hashHeadAndTail(n int64) (uint64, error) {
	first := min(n, headTailBytes)
	if first > int64(len(h.head)) {
		return 0, io.EOF
	}
	return h.hashRange(h.head[:first], first+MiddleRegionBytes(n), n)
}

func (h prefixHasher) hashMiddle(n int64) (uint64, error) {
	return h.hashRange(nil, headTailBytes, n-headTailBytes)
}

// hashRange returns the hash of the given prefix followed by the bytes [from, to) of the file. The hash is never 0,
// which stands for an absent hash.
func (h prefixHasher) hashRange(prefix []byte, from, to int64) (uint64, error) {
	sum := xxhash.New()
	_, _ = sum.Write(prefix) // a hash never fails
	for chunk := make([]byte, min(to-from, hashChunkBytes)); from < to; from += hashChunkBytes {
		chunk = chunk[:min(to-from, hashChunkBytes)]
		if n, err := h.file.ReadAt(chunk, from); n < len(chunk) {
			return 0, err
		}
		_, _ = sum.Write(chunk)
	}
	return max(sum.Sum64(), 1), nil
}
