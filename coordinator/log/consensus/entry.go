package consensus

import (
	"bytes"
	"crypto/sha256"
	"encoding/binary"
	"errors"
	"fmt"
)

type (
	// Number counts entries; the first is 1.
	Number uint64
	// Term counts leaders. Each new leader has a higher term.
	Term uint64
	// Name is a log's random name. A restored backup has a new one.
	Name [16]byte
	// Nonce is a random ID that identifies one process of a coordinator, from its start to its exit.
	Nonce [16]byte
	// Sum is a checksum. It covers either one object, or all entries up to a given entry.
	Sum [16]byte
)

// String returns the name in hexadecimal.
func (n Name) String() string { return fmt.Sprintf("%x", n[:]) }

const (
	// MaxFact is the size of the longest fact, in bytes.
	MaxFact = 4 << 20
	// MaxWriter is the length of the longest name of a writer, in bytes.
	MaxWriter = 255
	// MaxEntry is an upper bound for the size of an entry, in bytes. Buckets accept an object of this size in a
	// single request. That matters because some buckets honour "create if absent" only for single-request uploads.
	MaxEntry = 5 << 20
)

// Kind is the type of an entry.
type Kind byte

const (
	FactsAdded Kind = iota // the entry holds zero or more facts from the leader
	StateKept              // like FactsAdded, but there may also be a snapshot at this entry
	TermBegan              // the writer is the new leader; the entry's only fact is the log's name
)

// Entry is one object of the log.
type Entry struct {
	Kind   Kind
	Log    Name // the log's name; zero in the first entry
	Number Number
	Term   Term
	Writer string
	Nonce  Nonce
	// Before is the checksum of all earlier entries. It is zero in a TermBegan entry, because a new leader may not
	// know that checksum yet.
	Before Sum
	Facts  [][]byte

	digest Sum
}

// formatVersion is the format in which entries and snapshots are written. Each object names its own format, because
// after an upgrade the new leader appends to the log that the old leader wrote.
const formatVersion = 3

// oldestFormat is the first format that is still read. It stays when formatVersion is raised.
const oldestFormat = 3

const (
	entryMagic  = "mlog"
	fixedHeader = len(entryMagic) + 1 + 1 + 16 + 8 + 8 + 16 + 16 + 1
)

var (
	errTorn  = errors.New("its checksum is wrong: it is torn or damaged")
	errAlien = errors.New("it was not written by Millrace")
	errShort = errors.New("its length does not match its fields")
)

// FormatError is the error for an intact object in a format that this build can't read. Its value is that format.
type FormatError byte

// Error names both formats.
func (e FormatError) Error() string {
	age := "a newer"
	if e < formatVersion {
		age = "an older"
	}
	return fmt.Sprintf("%s version of Millrace has written it, in format %d, and this one reads format %d", age, byte(e), formatVersion)
}

// appendHeader appends the fields before the facts.
func (e *Entry) appendHeader(b []byte) []byte {
	b = append(b, entryMagic...)
	b = append(b, formatVersion, byte(e.Kind))
	b = append(b, e.Log[:]...)
	b = binary.BigEndian.AppendUint64(b, uint64(e.Number))
	b = binary.BigEndian.AppendUint64(b, uint64(e.Term))
	b = append(b, e.Nonce[:]...)
	b = append(b, e.Before[:]...)
	return appendString(b, e.Writer)
}

// DecodeEntry decodes an entry. The entry's facts point into data. Error messages refer to the object as "it", so
// the caller must name the object.
func DecodeEntry(data []byte) (*Entry, error) {
	r, err := open(data, entryMagic)
	if err != nil {
		return nil, err
	}
	e := &Entry{digest: Sum(data[len(data)-len(Sum{}):])}
	e.Kind = Kind(r.take(1)[0])
	copy(e.Log[:], r.take(16))
	e.Number = Number(r.u64())
	e.Term = Term(r.u64())
	copy(e.Nonce[:], r.take(16))
	copy(e.Before[:], r.take(16))
	e.Writer = r.text()
	for len(r.rest) > 0 && !r.short {
		e.Facts = append(e.Facts, r.take(int(r.uvarint())))
	}
	if r.short || e.Kind > TermBegan || e.Kind == TermBegan && !e.named() {
		return nil, errShort
	}
	return e, nil
}

func (e *Entry) named() bool { return len(e.Facts) == 1 && len(e.Facts[0]) == len(Name{}) }

// draft is an entry that has not been written yet, and may still collect facts. The start of its data is reserved
// for the header.
type draft struct {
	number Number
	data   []byte
	digest Sum
	closed bool          // it takes no more facts
	state  func() []byte // if set, encodes the snapshot to save after this entry
}

func newDraft(n Number, writer string) *draft {
	header := fixedHeader + len(writer)
	return &draft{number: n, data: make([]byte, header, header+512)}
}

func (d *draft) add(fact []byte) {
	d.data = binary.AppendUvarint(d.data, uint64(len(fact)))
	d.data = append(d.data, fact...)
}

// room returns the maximum number of bytes that a fact takes in a draft.
func room(fact []byte) int { return len(fact) + binary.MaxVarintLen32 }

func (d *draft) fits(room int) bool { return !d.closed && len(d.data)+room <= maxDraft }

// finish adds the header and the checksum.
func (d *draft) finish(header *Entry) {
	header.appendHeader(d.data[:0])
	d.digest = digest(d.data)
	d.data = append(d.data, d.digest[:]...)
}

func digest(parts ...[]byte) (s Sum) {
	h := sha256.New()
	for _, p := range parts {
		h.Write(p)
	}
	return Sum(h.Sum(nil)[:len(s)])
}

// then returns the running checksum s, extended by the checksum of one more entry.
func (s Sum) then(entry Sum) Sum { return digest(s[:], entry[:]) }

func appendString(b []byte, s string) []byte {
	return append(append(b, byte(len(s))), s...)
}

// reader decodes the fields of an object. If the data ends too early, the reader sets its field short, and returns
// zeros.
type reader struct {
	rest  []byte
	short bool
}

// open checks an object's magic bytes, version and trailing checksum.
func open(data []byte, magic string) (*reader, error) {
	end := len(data) - len(Sum{})
	switch {
	case !bytes.HasPrefix(data, []byte(magic)):
		return nil, errAlien
	case end <= len(magic) || digest(data[:end]) != Sum(data[end:]):
		return nil, errTorn
	case data[len(magic)] < oldestFormat || data[len(magic)] > formatVersion:
		return nil, FormatError(data[len(magic)])
	}
	return &reader{rest: data[len(magic)+1 : end]}, nil
}

func (r *reader) take(n int) []byte {
	if n < 0 || n > len(r.rest) {
		r.short = true
		r.rest = nil
		return make([]byte, min(max(n, 0), 16)) // enough zeros for any fixed-size field
	}
	field := r.rest[:n:n]
	r.rest = r.rest[n:]
	return field
}

func (r *reader) u64() uint64 { return binary.BigEndian.Uint64(r.take(8)) }

func (r *reader) text() string { return string(r.take(int(r.take(1)[0]))) }

func (r *reader) uvarint() uint64 {
	v, n := binary.Uvarint(r.rest)
	if n <= 0 {
		r.short = true
		r.rest = nil
		return 0
	}
	r.rest = r.rest[n:]
	return v
}
