package sources

import (
	"fmt"
	"strings"
)

// noteTruncated tells the user once that a file was truncated or overwritten. Nothing shows how much was written
// between the last look at the file and its truncation.
func (t *tail) noteTruncated() {
	if t.truncated {
		return
	}
	t.truncated = true
	loss := "bytes written just before that may be lost"
	if t.largest > t.at {
		loss = fmt.Sprintf("at least %d unread bytes are lost", t.largest-t.at)
	}
	t.to.note(fmt.Sprintf("%s was truncated or overwritten, and is read from its start: %s (rotate logs by renaming them)", t.name, loss))
}

// noteTruncatedBefore finds the files that were truncated while the stream didn't run: they have no position, but
// another fragment at their place has one.
func (r *tailer) noteTruncatedBefore() {
	read := map[string]bool{}
	for id := range r.from {
		read[placeOf(id)] = true
	}
	for _, t := range r.order {
		if _, known := r.from[t.id]; !known && read[placeOf(t.id)] {
			earlier := tail{cutter: cutter{name: t.name, to: r.to}}
			earlier.noteTruncated()
		}
	}
}

// placeOf returns the part of a file's key or fragment that doesn't depend on its content.
func placeOf(id string) string { return id[:max(strings.LastIndexByte(id, '-'), 0)] }
