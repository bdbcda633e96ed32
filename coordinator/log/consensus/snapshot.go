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
	Place
	State []byte
}

// Ref identifies a snapshot by the number of its last entry, and by the checksum of all entries up to that number.
// Both are part of the snapshot's object name, so a replica can compare its history with a snapshot without
// reading the snapshot.
type Ref struct {
	Number Number
	Sum    Sum
}

// Ref returns the Ref that a snapshot taken at this place would have.
func (p *Place) Ref() Ref { return Ref{p.Number, p.Sum} }

// Snapshot encodes the snapshot that is to be saved.
func (o Save) Snapshot() *Snapshot { return &Snapshot{o.Place, o.Encode()} }

// Saved returns the answer to a Save.
func (s *Snapshot) Saved(err error) Saved { return Saved{s.Ref(), len(s.State), err} }

// Object returns the name of a snapshot's object.
func (r Ref) Object() string {
	return fmt.Sprintf("%s%016x-%x", SnapshotPrefix, uint64(r.Number), r.Sum[:])
}

// ParseRef parses the name of a snapshot's object.
func ParseRef(object string) (r Ref, ok bool) {
	number, sum, _ := strings.Cut(strings.TrimPrefix(object, SnapshotPrefix), "-")
	n, _ := ParseEntry(Prefix + number)
	b, _ := hex.DecodeString(sum)
	copy(r.Sum[:], b)
	r.Number = n
	return r, r.Object() == object
}

const snapshotMagic = "msnp"

// Content returns the bytes to store. It hashes the whole state.
func (s *Snapshot) Content() io.Reader {
	head := s.head()
	sum := digest(head, s.State)
	return io.MultiReader(bytes.NewReader(head), bytes.NewReader(s.State), bytes.NewReader(sum[:]))
}

func (s *Snapshot) head() []byte {
	b := append([]byte(snapshotMagic), formatVersion)
	b = append(b, s.Log[:]...)
	b = binary.BigEndian.AppendUint64(b, uint64(s.Number))
	b = binary.BigEndian.AppendUint64(b, uint64(s.Term))
	b = append(b, s.Sum[:]...)
	b = appendString(b, s.Leader)
	b = binary.AppendUvarint(b, uint64(len(s.Terms)))
	last := Number(0)
	for _, n := range s.Terms {
		b = binary.AppendUvarint(b, uint64(n-last))
		last = n
	}
	return b
}

// DecodeSnapshot decodes a snapshot. The snapshot's state points into data. Error messages refer to the object as
// "it", so the caller must name the object.
func DecodeSnapshot(data []byte) (*Snapshot, error) {
	r, err := open(data, snapshotMagic)
	if err != nil {
		return nil, err
	}
	s := &Snapshot{}
	copy(s.Log[:], r.take(16))
	s.Number = Number(r.u64())
	s.Term = Term(r.u64())
	copy(s.Sum[:], r.take(16))
	s.Leader = r.text()
	last := Number(0)
	for n := r.uvarint(); n > 0 && !r.short; n-- {
		last += Number(r.uvarint())
		s.Terms = append(s.Terms, last)
	}
	if r.short {
		return nil, errShort
	}
	s.State = r.rest
	return s, nil
}
