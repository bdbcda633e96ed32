package consensus

import (
	"fmt"
	"strconv"
	"strings"
)

// Place is how far somebody has read the log, and what is known there.
type Place struct {
	Log    Name
	Number Number // of the last entry that was read
	Sum    Sum    // of all entries up to it
	Term   Term
	Leader string   // who began the term
	Terms  []Number // the entries that began terms
}

// Follow moves on by one entry, or says why it doesn't follow.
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
		p.Term, p.Leader = e.Term, e.Writer
		p.Terms = append(p.Terms, e.Number)
	}
	p.pass(e.Number, e.digest)
	return nil
}

// pass moves on by an entry that is known to follow.
func (p *Place) pass(n Number, entry Sum) {
	p.Number, p.Sum = n, p.Sum.then(entry)
}

const (
	// Prefix is what the names of all objects of the log begin with.
	Prefix = "log/"
	// SnapshotPrefix is what the names of all snapshots begin with. They come
	// after all entries. Both lie in one folder, since a network file system may
	// show an old list of a folder until one has made something in it: a leader
	// that looks for snapshots has just made an entry.
	SnapshotPrefix = Prefix + "snapshot-"
)

// Object is the name of the object that holds an entry.
func (n Number) Object() string { return fmt.Sprintf("%s%016x", Prefix, uint64(n)) }

// ParseEntry tells which entry an object holds by its name.
func ParseEntry(object string) (Number, bool) {
	n, err := strconv.ParseUint(strings.TrimPrefix(object, Prefix), 16, 64)
	return Number(n), err == nil && Number(n).Object() == object
}
