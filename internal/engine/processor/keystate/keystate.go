// Package keystate holds the states of a function that has one state for each key. A state is opaque bytes, which only
// the function's process decodes. The package reads no clock, and package stream decides when states are saved.
package keystate

import (
	"cmp"
	"container/list"
	"math"
	"time"
)

// MaxTime is a time after all others.
const MaxTime = time.Duration(math.MaxInt64)

// perKeyOverheadBytes is about how many bytes a key takes in memory, apart from its text and its state.
const perKeyOverheadBytes = 160

// Table maps keys to states. It also records when each key had its last record, and which keys have changed since the
// last call of WriteChanges. It is not safe for concurrent use.
//
// A time is a duration on the owner's clock, which starts at 0.
type Table struct {
	// Now is the time that Set records as a key's last activity. The owner advances it.
	Now time.Duration
	// ExpireBefore says which keys have expired: those whose last record came before it.
	ExpireBefore time.Duration
	// MaxExpiredKeys limits the result of ExpiredKeys. Zero means no limit.
	MaxExpiredKeys int
	// FitsInMemory reports whether the table may take the given number of bytes.
	FitsInMemory func(bytes int64) bool

	elementsByKey map[string]*list.Element
	// entriesByRecency has an *entry for each key, in the order of their last records. The changed entries are
	// therefore last.
	entriesByRecency list.List
	// removedSinceWrite has the keys that were removed since the last WriteChanges. It is nil if changes are not
	// tracked.
	removedSinceWrite map[string]bool
	memoryBytes       int64
}

type entry struct {
	key          string
	state        []byte
	lastRecordAt time.Duration
	isDirty      bool // the state has changed since the last WriteChanges
	isPersisted  bool // WriteChanges has written the key, or the key was loaded
}

// New returns an empty table, with fits as its FitsInMemory.
func New(fits func(bytes int64) bool) *Table {
	return &Table{FitsInMemory: fits, elementsByKey: map[string]*list.Element{}}
}

// Len returns the number of keys.
func (t *Table) Len() int { return len(t.elementsByKey) }

// MemoryBytes returns about how much memory the table takes.
func (t *Table) MemoryBytes() int64 { return t.memoryBytes }

// Get returns a key's state, or nil if it has none. The caller must not modify the state.
func (t *Table) Get(key string) []byte {
	if at := t.elementsByKey[key]; at != nil {
		return at.Value.(*entry).state
	}
	return nil
}

// Set replaces a key's state after a record. An empty state removes the key. The table keeps both arguments.
func (t *Table) Set(key string, state []byte) {
	if len(state) > 0 {
		t.put(key, state, t.Now).isDirty = true
		return
	}

	// A removal needs to be written only if the key itself was written.
	if e := t.remove(key); e != nil && e.isPersisted && t.removedSinceWrite != nil {
		t.removedSinceWrite[key] = true
	}
}

// ExpiredKeys returns the keys whose last record came before ExpireBefore, the oldest first.
func (t *Table) ExpiredKeys() (keys []string) {
	maxKeys := cmp.Or(t.MaxExpiredKeys, math.MaxInt)
	for at := t.entriesByRecency.Front(); at != nil && len(keys) < maxKeys; at = at.Next() {
		e := at.Value.(*entry)
		if e.lastRecordAt >= t.ExpireBefore {
			break
		}
		keys = append(keys, e.key)
	}
	return keys
}

// put inserts or updates a key, and makes it the most recent one.
func (t *Table) put(key string, state []byte, lastRecordAt time.Duration) *entry {
	at := t.elementsByKey[key]
	if at == nil {
		at = t.entriesByRecency.PushBack(&entry{key: key})
		t.elementsByKey[key] = at
		t.memoryBytes += perKeyOverheadBytes + int64(len(key))
	}

	t.entriesByRecency.MoveToBack(at)
	e := at.Value.(*entry)
	t.memoryBytes += int64(len(state) - len(e.state))
	e.state = state
	e.lastRecordAt = lastRecordAt
	return e
}

// remove deletes a key, and returns its entry, or nil if it has none.
func (t *Table) remove(key string) *entry {
	at := t.elementsByKey[key]
	if at == nil {
		return nil
	}
	delete(t.elementsByKey, key)
	e := t.entriesByRecency.Remove(at).(*entry)
	t.memoryBytes -= perKeyOverheadBytes + int64(len(key)+len(e.state))
	return e
}
