package consensus

import (
	"fmt"
	"strconv"
	"strings"
)

// Cursor is a position in the log, together with the term and the checksum at that position.
type Cursor struct {
	LogName          LogName
	Number           EntryNumber // the number of the last entry that was read
	HistoryChecksum  Checksum    // the checksum of all entries up to Number
	Term             Term
	Leader           string        // the coordinator that began the term
	TermStartEntries []EntryNumber // the number of the first entry of each term
}

// Advance moves the cursor to the next entry. It returns an error if the entry is not a valid successor of the last
// entry.
func (c *Cursor) Advance(e *Entry) error {
	beginsTerm := e.Kind == KindTermStart
	switch {
	case e.Number != c.Number+1:
		return fmt.Errorf("it holds entry %d", e.Number)
	case e.LogName != c.LogName:
		return fmt.Errorf("it belongs to the log %v, not to %v", e.LogName, c.LogName)
	case beginsTerm && e.Term <= c.Term:
		return fmt.Errorf("it begins term %d, and term %d had begun", e.Term, c.Term)
	case !beginsTerm && e.Term != c.Term:
		return fmt.Errorf("it belongs to term %d, but term %d had begun", e.Term, c.Term)
	case !beginsTerm && e.HistoryChecksum != c.HistoryChecksum:
		return fmt.Errorf("it does not match the preceding entries")
	}

	if beginsTerm {
		c.LogName = LogName(e.Facts[0])
		c.Term = e.Term
		c.Leader = e.WriterAddress
		c.TermStartEntries = append(c.TermStartEntries, e.Number)
	}
	c.advanceUnchecked(e.Number, e.checksum)
	return nil
}

// advanceUnchecked moves the cursor to the next entry, without checking that entry.
func (c *Cursor) advanceUnchecked(n EntryNumber, entryChecksum Checksum) {
	c.Number = n
	c.HistoryChecksum = c.HistoryChecksum.chain(entryChecksum)
}

const (
	// ObjectPrefix starts the name of every object of the log.
	ObjectPrefix = "log/"
	// SnapshotPrefix starts the name of every snapshot. These names sort after all entries. Snapshots are in the
	// same folder as the entries for the sake of network file systems, which may show a client a stale listing of
	// a folder until that client creates a file there. A leader lists the snapshots just after it has created an
	// entry, so its listing is fresh.
	SnapshotPrefix = ObjectPrefix + "snapshot-"
)

// ObjectName returns the name of an entry's object.
func (n EntryNumber) ObjectName() string { return fmt.Sprintf("%s%016x", ObjectPrefix, uint64(n)) }

// ParseEntryName returns the entry number in an object's name.
func ParseEntryName(object string) (EntryNumber, bool) {
	n, err := strconv.ParseUint(strings.TrimPrefix(object, ObjectPrefix), 16, 64)
	return EntryNumber(n), err == nil && EntryNumber(n).ObjectName() == object
}
