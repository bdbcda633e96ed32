package consensus

import (
	"encoding/binary"
	"errors"
	"fmt"
)

// This file defines the stored format of an entry. Its fields appear in this order, with their sizes in bytes:
//
//	"mlog" (4) | format (1) | kind (1) | log name (16) | number (8) | term (8) | writer's nonce (16)
//	history checksum (16) | length of the writer's address (1) | the address
//	for each fact: its length (uvarint) | the fact
//	checksum of all preceding bytes (16)
//
// The leader builds an entry as a draftEntry, and readers decode it into an Entry.

type (
	// EntryNumber counts entries; the first is 1.
	EntryNumber uint64
	// Term counts leaders. Each new leader has a higher term.
	Term uint64
	// LogName is a log's random name. A restored backup has a new one.
	LogName [16]byte
	// ProcessNonce is a random ID that identifies one process of a coordinator, from its start to its exit.
	ProcessNonce [16]byte
	// Checksum is a truncated SHA-256 hash. It covers either one object, or all entries up to a given entry.
	Checksum [16]byte
)

// String returns the name in hexadecimal.
func (n LogName) String() string { return fmt.Sprintf("%x", n[:]) }

const (
	// MaxFactBytes is the size of the longest fact, in bytes.
	MaxFactBytes = 4 << 20
	// MaxWriterAddressBytes is the length of the longest address of a writer, in bytes.
	MaxWriterAddressBytes = 255
	// MaxEntryBytes is an upper bound for the size of an entry, in bytes. Buckets accept an object of this size in a
	// single request. That matters because some buckets honour "create if absent" only for single-request uploads.
	MaxEntryBytes = 5 << 20
)

// EntryKind is the type of an entry.
type EntryKind byte

const (
	KindFacts         EntryKind = iota // the entry holds zero or more facts from the leader
	KindSnapshotPoint                  // like KindFacts, but there may also be a snapshot at this entry
	KindTermStart                      // the writer is the new leader; the entry's only fact is the log's name
)

// Entry is one object of the log.
type Entry struct {
	Kind          EntryKind
	LogName       LogName // the log's name; zero in the first entry
	Number        EntryNumber
	Term          Term
	WriterAddress string
	WriterNonce   ProcessNonce
	// HistoryChecksum is the checksum of all earlier entries. It is zero in a KindTermStart entry, because a new leader
	// may not know that checksum yet.
	HistoryChecksum Checksum
	Facts           [][]byte

	checksum Checksum
}

// formatVersion is the format in which entries and snapshots are written. Each object names its own format, because
// after an upgrade the new leader appends to the log that the old leader wrote.
const formatVersion = 3

const (
	entryMagic       = "mlog"
	fixedHeaderBytes = len(entryMagic) + 1 + 1 + 16 + 8 + 8 + 16 + 16 + 1 // the fields before the writer's address
)

var (
	errChecksumMismatch = errors.New("its checksum is wrong: it is torn or damaged")
	errWrongMagic       = errors.New("it was not written by Millrace")
	errLengthMismatch   = errors.New("its length does not match its fields")
)

// FormatError is the error for an intact object in a newer format than this build reads. Its value is that format.
type FormatError byte

// Error names both formats.
func (e FormatError) Error() string {
	return fmt.Sprintf("a newer version of Millrace has written it, in format %d, and this one reads format %d", byte(e), formatVersion)
}

// appendHeader appends the fields before the facts.
func (e *Entry) appendHeader(b []byte) []byte {
	b = append(b, entryMagic...)
	b = append(b, formatVersion, byte(e.Kind))
	b = append(b, e.LogName[:]...)
	b = binary.BigEndian.AppendUint64(b, uint64(e.Number))
	b = binary.BigEndian.AppendUint64(b, uint64(e.Term))
	b = append(b, e.WriterNonce[:]...)
	b = append(b, e.HistoryChecksum[:]...)
	return appendString(b, e.WriterAddress)
}

// DecodeEntry decodes an entry. The entry's facts point into data. Error messages refer to the object as "it", so
// the caller must name the object.
func DecodeEntry(data []byte) (*Entry, error) {
	d, err := newFieldDecoder(data, entryMagic)
	if err != nil {
		return nil, err
	}

	e := &Entry{checksum: Checksum(data[len(data)-len(Checksum{}):])}
	e.Kind = EntryKind(d.readByte())
	copy(e.LogName[:], d.readBytes(idBytes))
	e.Number = EntryNumber(d.readUint64())
	e.Term = Term(d.readUint64())
	copy(e.WriterNonce[:], d.readBytes(idBytes))
	copy(e.HistoryChecksum[:], d.readBytes(idBytes))
	e.WriterAddress = d.readString()
	for len(d.remaining) > 0 && !d.isTruncated {
		e.Facts = append(e.Facts, d.readBytes(int(d.readUvarint())))
	}

	hasValidKind := e.Kind < KindTermStart || e.Kind == KindTermStart && e.containsOnlyLogName()
	if d.isTruncated || !hasValidKind {
		return nil, errLengthMismatch
	}
	return e, nil
}

func (e *Entry) containsOnlyLogName() bool {
	return len(e.Facts) == 1 && len(e.Facts[0]) == len(LogName{})
}

// draftEntry is an entry that has not been written yet, and may still collect facts. The start of its data is reserved
// for the header.
type draftEntry struct {
	number          EntryNumber
	data            []byte
	checksum        Checksum
	factCount       int
	isSnapshotPoint bool          // a snapshot follows this entry, so it accepts no more facts
	encodeState     func() []byte // if set, encodes the snapshot to save after this entry
}

// initialDraftCapacity is how many bytes of facts a new draft can hold before it must grow.
const initialDraftCapacity = 512

func newDraftEntry(n EntryNumber, writer string) *draftEntry {
	headerBytes := fixedHeaderBytes + len(writer)
	return &draftEntry{number: n, data: make([]byte, headerBytes, headerBytes+initialDraftCapacity)}
}

func (d *draftEntry) appendFact(fact []byte) {
	d.data = binary.AppendUvarint(d.data, uint64(len(fact)))
	d.data = append(d.data, fact...)
	d.factCount++
}

// maxEncodedBytes returns the maximum number of bytes that a fact takes in a draft.
func maxEncodedBytes(fact []byte) int { return len(fact) + binary.MaxVarintLen32 }

func (d *draftEntry) hasCapacityFor(size int) bool {
	return !d.isSnapshotPoint && len(d.data)+size <= maxDraftBytes
}

func (d *draftEntry) writeHeaderAndChecksum(header *Entry) {
	header.appendHeader(d.data[:0]) // overwrites the reserved bytes in place
	d.checksum = computeChecksum(d.data)
	d.data = append(d.data, d.checksum[:]...)
}
