package consensus

import (
	"fmt"
	"strconv"
	"strings"
)

// Place is a position in the log, together with the term and the checksum at that position.
type Place struct {
	Log    Name
	Number Number // the number of the last entry that was read
	Sum    Sum    // the checksum of all entries up to Number
	Term   Term
	Leader string   // the coordinator that began the term
	Terms  []Number // the number of the first entry of each term
}

// Follow advances the place by one entry. It returns an error if the entry is not a valid successor of the last
// entry.
func (p *Place) Follow(e *Entry) error {
	begins := e.Kind == TermBegan
	switch {
	case e.Number != p.Number+1:
		return fmt.Errorf("it holds entry %d", e.Number)
	case e.Log != p.Log:
		return fmt.Errorf("it belongs to the log %v, not to %v", e.Log, p.Log)
	case begins && e.Term <= p.Term:
		return fmt.Errorf("it begins term %d, and term %d had begun", e.Term, p.Term)
	case !begins && e.Term != p.Term:
		return fmt.Errorf("it belongs to term %d, but term %d had begun", e.Term, p.Term)
	case !begins && e.Before != p.Sum:
		return fmt.Errorf("it does not match the preceding entries")
	}
	if begins {
		p.Log = Name(e.Facts[0])
		p.Term = e.Term
		p.Leader = e.Writer
		p.Terms = append(p.Terms, e.Number)
	}
	p.pass(e.Number, e.digest)
	return nil
}

// pass advances the place by one entry, without checking that entry.
func (p *Place) pass(n Number, entry Sum) {
	p.Number, p.Sum = n, p.Sum.then(entry)
}

const (
	// Prefix starts the name of every object of the log.
	Prefix = "log/"
	// SnapshotPrefix starts the name of every snapshot. These names sort after all entries. Snapshots are in the
	// same folder as the entries for the sake of network file systems, which may show a client a stale listing of
	// a folder until that client creates a file there. A leader lists the snapshots just after it has created an
	// entry, so its listing is fresh.
	SnapshotPrefix = Prefix + "snapshot-"
)

// Object returns the name of an entry's object.
func (n Number) Object() string { return fmt.Sprintf("%s%016x", Prefix, uint64(n)) }

// ParseEntry returns the entry number in an object's name.
func ParseEntry(object string) (Number, bool) {
	n, err := strconv.ParseUint(strings.TrimPrefix(object, Prefix), 16, 64)
	return Number(n), err == nil && Number(n).Object() == object
}
