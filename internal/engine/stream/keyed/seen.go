package keyed

import (
	"bufio"
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"hash/maphash"
	"io"
	"maps"
	"slices"
)

// digestBytes is how many bytes of a key's SHA-256 are stored in place of the key.
const digestBytes = 16

// Seen is a set of keys, each in a window.
type Seen struct{ windows windows }

// NewSeen returns an empty set.
func NewSeen() *Seen { return &Seen{windows{}} }

// Add adds a key to the window that begins at start. It returns true if the key was not yet in that window, and is
// in neither of the neighbouring windows at start-distance and start+distance.
func (s *Seen) Add(start, distance int64, key []byte) bool {
	sum := sha256.Sum256(key)
	digest := sum[:digestBytes]
	if !s.add(start, digest) {
		return false
	}
	hasNeighbours := distance != 0 && start != Forever
	return !hasNeighbours || !s.has(start-distance, digest) && !s.has(start+distance, digest)
}

func (s *Seen) has(start int64, digest []byte) bool {
	w := s.windows[start]
	return w != nil && bytes.Contains(w.buckets[bucketOf(maphash.Bytes(seed, digest))], digest)
}

func (s *Seen) add(start int64, digest []byte) bool {
	w := s.windows.open(start)
	at := bucketOf(maphash.Bytes(seed, digest))
	// The search may also match bytes that span two stored digests, but that is as unlikely as a hash collision.
	if bytes.Contains(w.buckets[at], digest) {
		return false
	}
	w.buckets[at] = append(w.buckets[at], digest...)
	w.size.add(1, digestBytes)
	return true
}

// Drop removes the windows that start before a time.
func (s *Seen) Drop(before int64) { s.windows.drop(before) }

// Size returns the size of the set.
func (s *Seen) Size() Size { return s.windows.size() }

// Snapshot returns a function that writes the current keys. Another goroutine may call the function while the set
// changes. For each window, it writes the start time, the number of keys, and the keys' digests. A window with
// zero keys marks the end.
func (s *Seen) Snapshot() func(io.Writer) error {
	head := func(start, keys int64) []byte {
		return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(nil, uint64(start)), uint64(keys))
	}
	var parts [][]byte
	for start, w := range s.windows {
		parts = slices.AppendSeq(append(parts, head(start, w.size.Rows)), maps.Values(w.buckets))
	}
	return func(to io.Writer) error {
		buffered := bufio.NewWriterSize(to, batchBytes)
		for _, part := range append(parts, head(0, 0)) {
			if _, err := buffered.Write(part); err != nil {
				return err
			}
		}
		return buffered.Flush()
	}
}

// Load reads a snapshot and adds its keys to the set. It doesn't read past the end of the snapshot.
func (s *Seen) Load(from io.Reader) error {
	digest := make([]byte, digestBytes)
	for {
		var head struct{ Start, Keys int64 }
		if err := binary.Read(from, binary.LittleEndian, &head); err != nil || head.Keys == 0 {
			return err
		}
		for range head.Keys {
			if _, err := io.ReadFull(from, digest); err != nil {
				return err
			}
			s.add(head.Start, digest)
		}
	}
}
