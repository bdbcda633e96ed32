package consensus

import (
	"bytes"
	"encoding/binary"
	"encoding/hex"
	"fmt"
	"io"
	"strings"
)

// Snapshot is the ledger's state after all entries up to a given place in the log.
type Snapshot struct {
	Cursor
	State []byte
}

// SnapshotRef identifies a snapshot by the number of its last entry, and by the checksum of all entries up to that number.
// Both are part of the snapshot's object name, so a replica can compare its history with a snapshot without
// reading the snapshot.
type SnapshotRef struct {
	Number          EntryNumber
	HistoryChecksum Checksum
}

// SnapshotRef returns the Ref that a snapshot taken at this place would have.
func (c *Cursor) SnapshotRef() SnapshotRef { return SnapshotRef{c.Number, c.HistoryChecksum} }

// BuildSnapshot encodes the snapshot that is to be saved.
func (o SaveSnapshot) BuildSnapshot() *Snapshot { return &Snapshot{o.Cursor, o.EncodeState()} }

// SaveResult returns the answer to a Save.
func (s *Snapshot) SaveResult(err error) SnapshotSaved {
	return SnapshotSaved{s.SnapshotRef(), len(s.State), err}
}

// ObjectName returns the name of a snapshot's object.
func (r SnapshotRef) ObjectName() string {
	return fmt.Sprintf("%s%016x-%x", SnapshotPrefix, uint64(r.Number), r.HistoryChecksum[:])
}

// ParseSnapshotName parses the name of a snapshot's object.
func ParseSnapshotName(object string) (r SnapshotRef, ok bool) {
	number, sum, _ := strings.Cut(strings.TrimPrefix(object, SnapshotPrefix), "-")
	n, _ := ParseEntryName(ObjectPrefix + number)
	b, _ := hex.DecodeString(sum)
	copy(r.HistoryChecksum[:], b)
	r.Number = n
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
	copy(s.LogName[:], d.readBytes(16))
	s.Number = EntryNumber(d.readUint64())
	s.Term = Term(d.readUint64())
	copy(s.HistoryChecksum[:], d.readBytes(16))
	s.Leader = d.readString()
	last := EntryNumber(0)
	for n := d.readUvarint(); n > 0 && !d.isTruncated; n-- {
		last += EntryNumber(d.readUvarint())
		s.TermStartEntries = append(s.TermStartEntries, last)
	}
	if d.isTruncated {
		return nil, errLengthMismatch
	}
	s.State = d.remaining
	return s, nil
}
