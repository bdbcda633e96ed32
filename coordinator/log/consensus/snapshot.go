package consensus

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"io"
	"strings"
)

// This file defines the names and the stored format of snapshots. The fields appear in this order, with their sizes
// in bytes:
//
//	"msnp" (4) | format (1) | log name (16) | entry number (8) | term (8) | history checksum (16)
//	length of the leader's address (1) | the address
//	number of terms (uvarint) | for each term: the distance of its first entry from the previous term's (uvarint)
//	the ledger's state | checksum of all preceding bytes (16)

// Snapshot is the ledger's state after all entries up to a given position in the log.
type Snapshot struct {
	Cursor
	State []byte
}

// SnapshotRef identifies a snapshot by the number of its last entry, and by the checksum of all entries up to that
// number. Both are part of the snapshot's object name, so a replica can compare its history with a snapshot without
// reading the snapshot.
type SnapshotRef struct {
	Number          EntryNumber
	HistoryChecksum Checksum
}

// SnapshotRef returns the reference to a snapshot taken at the cursor's position.
func (c *Cursor) SnapshotRef() SnapshotRef {
	return SnapshotRef{Number: c.Number, HistoryChecksum: c.HistoryChecksum}
}

// BuildSnapshot encodes the snapshot that is to be saved.
func (o SaveSnapshot) BuildSnapshot() *Snapshot {
	return &Snapshot{Cursor: o.Cursor, State: o.EncodeState()}
}

// SaveResult returns the result of the SaveSnapshot order that built s.
func (s *Snapshot) SaveResult(err error) SnapshotSaved {
	return SnapshotSaved{Snapshot: s.SnapshotRef(), StateBytes: len(s.State), Err: err}
}

// ObjectName returns the name of a snapshot's object.
func (r SnapshotRef) ObjectName() string {
	return fmt.Sprintf("%s%016x-%x", SnapshotPrefix, uint64(r.Number), r.HistoryChecksum[:])
}

// ParseSnapshotName parses the name of a snapshot's object.
func ParseSnapshotName(object string) (r SnapshotRef, ok bool) {
	// Parse errors can be ignored, because only a valid name is reproduced by ObjectName.
	number, checksumHex, _ := strings.Cut(strings.TrimPrefix(object, SnapshotPrefix), "-")
	r.Number, _ = ParseEntryName(ObjectPrefix + number)
	checksum, _ := hex.DecodeString(checksumHex)
	copy(r.HistoryChecksum[:], checksum)
	return r, r.ObjectName() == object
}

const snapshotMagic = "msnp"

// Encode returns the bytes to store. It hashes the whole state.
func (s *Snapshot) Encode() io.Reader {
	header := s.encodeHeader()
	sum := computeChecksum(header, s.State)
	return io.MultiReader(bytes.NewReader(header), bytes.NewReader(s.State), bytes.NewReader(sum[:]))
}

func (s *Snapshot) encodeHeader() []byte {
	b := append([]byte(snapshotMagic), formatVersion)
	b = append(b, s.LogName[:]...)
	b = binary.BigEndian.AppendUint64(b, uint64(s.Number))
	b = binary.BigEndian.AppendUint64(b, uint64(s.Term))
	b = append(b, s.HistoryChecksum[:]...)
	b = appendString(b, s.Leader)

	b = binary.AppendUvarint(b, uint64(len(s.TermStartEntries)))
	last := EntryNumber(0)
	for _, n := range s.TermStartEntries {
		b = binary.AppendUvarint(b, uint64(n-last))
		last = n
	}
	return b
}

// DecodeSnapshot decodes a snapshot. The snapshot's state points into data. Error messages refer to the object as
// "it", so the caller must name the object.
func DecodeSnapshot(data []byte) (*Snapshot, error) {
	d, err := newFieldDecoder(data, snapshotMagic)
	if err != nil {
		return nil, err
	}

	s := &Snapshot{}
	copy(s.LogName[:], d.readBytes(idBytes))
	s.Number = EntryNumber(d.readUint64())
	s.Term = Term(d.readUint64())
	copy(s.HistoryChecksum[:], d.readBytes(idBytes))
	s.Leader = d.readString()

	last := EntryNumber(0)
	for termsLeft := d.readUvarint(); termsLeft > 0 && !d.isTruncated; termsLeft-- {
		last += EntryNumber(d.readUvarint())
		s.TermStartEntries = append(s.TermStartEntries, last)
	}
	if d.isTruncated {
		return nil, errLengthMismatch
	}

	s.State = d.remaining
	return s, nil
}
