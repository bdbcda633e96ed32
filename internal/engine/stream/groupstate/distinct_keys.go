package groupstate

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

// keyDigestBytes is how many bytes of a key's SHA-256 are stored in place of the key.
const keyDigestBytes = 16

// DistinctKeys is the set of keys that a stream has seen in each window, for dropping duplicates. It stores a digest in
// place of each key, so its size doesn't depend on the keys' length.
type DistinctKeys struct{ windows windowsByStart }

// NewDistinctKeys returns an empty set.
func NewDistinctKeys() *DistinctKeys { return &DistinctKeys{windowsByStart{}} }

// Add adds a key to the window that begins at start. It returns true if the key was not yet in that window, and is
// in neither of the neighbouring windows at start-distance and start+distance.
func (k *DistinctKeys) Add(start, distance int64, key []byte) bool {
	sum := sha256.Sum256(key)
	digest := sum[:keyDigestBytes]
	if !k.addDigest(start, digest) {
		return false
	}

	hasNeighbours := distance != 0 && start != NoWindow
	return !hasNeighbours || !k.hasDigest(start-distance, digest) && !k.hasDigest(start+distance, digest)
}

func (k *DistinctKeys) hasDigest(start int64, digest []byte) bool {
	w := k.windows[start]
	return w != nil && bytes.Contains(w.buckets[bucketIndex(maphash.Bytes(hashSeed, digest))], digest)
}

// addDigest adds a digest to the window that begins at start, and reports whether it is new there.
func (k *DistinctKeys) addDigest(start int64, digest []byte) bool {
	w := k.windows.getOrCreate(start)
	index := bucketIndex(maphash.Bytes(hashSeed, digest))
	// The search may also match bytes that span two stored digests, but that is as unlikely as a hash collision.
	if bytes.Contains(w.buckets[index], digest) {
		return false
	}
	w.buckets[index] = append(w.buckets[index], digest...)
	w.size.add(1, keyDigestBytes)
	return true
}

// DropWindowsBefore removes the windows that start before a time.
func (k *DistinctKeys) DropWindowsBefore(before int64) { k.windows.dropBefore(before) }

// Size returns the size of the set.
func (k *DistinctKeys) Size() Size { return k.windows.totalSize() }

// Snapshot returns a function that writes the current keys. Another goroutine may call the function while the set
// changes. For each window, it writes the start time, the number of keys, and the keys' digests. A window with
// zero keys marks the end.
func (k *DistinctKeys) Snapshot() func(io.Writer) error {
	encodeHeader := func(start, keys int64) []byte {
		return binary.LittleEndian.AppendUint64(binary.LittleEndian.AppendUint64(nil, uint64(start)), uint64(keys))
	}
	var segments [][]byte
	for start, w := range k.windows {
		segments = slices.AppendSeq(append(segments, encodeHeader(start, w.size.Rows)), maps.Values(w.buckets))
	}

	return func(to io.Writer) error {
		buffered := bufio.NewWriterSize(to, snapshotBatchBytes)
		for _, segment := range append(segments, encodeHeader(0, 0)) {
			if _, err := buffered.Write(segment); err != nil {
				return err
			}
		}
		return buffered.Flush()
	}
}

// Load reads a snapshot and adds its keys to the set. It doesn't read past the end of the snapshot.
func (k *DistinctKeys) Load(from io.Reader) error {
	digest := make([]byte, keyDigestBytes)
	for {
		var header struct{ Start, Keys int64 }
		if err := binary.Read(from, binary.LittleEndian, &header); err != nil || header.Keys == 0 {
			return err
		}
		for range header.Keys {
			if _, err := io.ReadFull(from, digest); err != nil {
				return err
			}
			k.addDigest(header.Start, digest)
		}
	}
}
