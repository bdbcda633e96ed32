package keystate

import (
	"bufio"
	"bytes"
	"container/list"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"time"
)

// This file saves and loads a Table. WriteAll writes a snapshot, and WriteChanges writes an increment. Loading a
// snapshot and then its increments, in order, restores the table. Both are a series of entries:
//
//	uvarint(len(key)) uvarint(len(state)) uvarint(lastRecordAt) key state
//
// An entry with an empty state removes its key, and an entry with an empty key ends the series.

// maxDecodedVarint bounds the numbers of a damaged entry, so that their sum can't overflow.
const maxDecodedVarint = 1 << 61

// TrackChanges makes the table remember removed keys, which WriteChanges needs.
func (t *Table) TrackChanges() { t.removedSinceWrite = map[string]bool{} }

// HasUnwrittenChanges reports whether WriteChanges has anything to write.
func (t *Table) HasUnwrittenChanges() bool {
	return len(t.removedSinceWrite) > 0 || t.firstDirtyEntry() != nil
}

// WriteChanges writes the keys that have changed since its last call, or since the table was loaded.
func (t *Table) WriteChanges(to io.Writer) error {
	buffered := bufio.NewWriter(to)
	for key := range t.removedSinceWrite {
		writeEntry(buffered, &entry{key: key})
	}
	clear(t.removedSinceWrite)

	first := t.firstDirtyEntry()
	for at := first; at != nil; at = at.Next() {
		e := at.Value.(*entry)
		e.isDirty = false
		e.isPersisted = true
	}
	return writeEntriesFrom(buffered, first)
}

// WriteAll writes all keys.
func (t *Table) WriteAll(to io.Writer) error {
	return writeEntriesFrom(bufio.NewWriterSize(to, 64<<10), t.entriesByRecency.Front())
}

// firstDirtyEntry returns the oldest entry that has changed since the last WriteChanges, or nil. Because Set moves an
// entry to the back of the list, the changed entries are exactly this one and all that follow it.
func (t *Table) firstDirtyEntry() (first *list.Element) {
	for at := t.entriesByRecency.Back(); at != nil && at.Value.(*entry).isDirty; at = at.Prev() {
		first = at
	}
	return first
}

// writeEntriesFrom writes an entry and all later ones, and ends the series.
func writeEntriesFrom(to *bufio.Writer, first *list.Element) error {
	for at := first; at != nil; at = at.Next() {
		writeEntry(to, at.Value.(*entry))
	}
	writeEntry(to, &entry{})
	return to.Flush()
}

// writeEntry ignores errors, because Flush returns the first.
func writeEntry(to *bufio.Writer, e *entry) {
	head := binary.AppendUvarint(to.AvailableBuffer(), uint64(len(e.key)))
	head = binary.AppendUvarint(head, uint64(len(e.state)))
	head = binary.AppendUvarint(head, uint64(e.lastRecordAt))
	_, _ = to.Write(head)
	_, _ = to.WriteString(e.key)
	_, _ = to.Write(e.state)
}

// Load applies what WriteAll or WriteChanges has written. It must come before the first call of Set.
func (t *Table) Load(from *bufio.Reader) error {
	var text bytes.Buffer
	for {
		var head [3]int64 // the key's length, the state's length, and lastRecordAt
		for i := range head {
			n, err := binary.ReadUvarint(from)
			if err != nil {
				return fmt.Errorf("the saved states are damaged: %w", err)
			}
			head[i] = int64(min(n, maxDecodedVarint))
		}
		keyBytes := head[0]
		stateBytes := head[1]
		if keyBytes == 0 {
			return nil
		}

		if !t.FitsInMemory(t.memoryBytes + keyBytes + stateBytes) {
			return t.NewTooLargeError()
		}
		text.Reset()
		if _, err := io.CopyN(&text, from, keyBytes+stateBytes); err != nil {
			return fmt.Errorf("the saved states are damaged: %w", err)
		}

		key := string(text.Next(int(keyBytes)))
		if stateBytes == 0 {
			t.remove(key)
		} else {
			t.put(key, bytes.Clone(text.Bytes()), time.Duration(head[2])).isPersisted = true
		}
	}
}

// ErrTooLarge means that a table has outgrown its limit.
var ErrTooLarge = errors.New("the function's states don't fit into memory")

// NewTooLargeError returns ErrTooLarge with the table's size, and with advice.
func (t *Table) NewTooLargeError() error {
	return fmt.Errorf("%w, with %d keys and %d MiB so far: store less per key, empty a state when its key is done, "+
		"expire inactive keys with --state-ttl, or raise --max-memory", ErrTooLarge, t.Len(), t.memoryBytes>>20)
}
