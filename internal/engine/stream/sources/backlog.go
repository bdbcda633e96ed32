package sources

import (
	"cmp"
	"slices"
	"time"
)

// Backlog describes the unprocessed input of one fragment.
type Backlog struct {
	Fragment string
	// Size is in bytes or messages.
	Size int64
	// IdleSince is when the fragment ran out of input. It is zero if the fragment has unread input.
	IdleSince time.Time
}

// SetUnread records how much of a fragment the source has yet to read.
func (b *Buffer) SetUnread(fragment string, size int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	if size > 0 {
		b.unreadByFragment[fragment] = size
	} else {
		delete(b.unreadByFragment, fragment)
	}
}

// LargestBacklogs returns the backlogs of up to maxCount fragments, largest first. As an exception, the fragment named
// by the argument first always leads the list.
func (b *Buffer) LargestBacklogs(first string, maxCount int) (list []Backlog) {
	b.lock.Lock()
	defer b.lock.Unlock()

	buffered := map[string]int64{}
	for _, c := range b.chunks {
		buffered[c.Fragment] += c.To - c.From
	}

	order := func(x, y Backlog) int {
		switch first {
		case x.Fragment:
			return -1
		case y.Fragment:
			return 1
		}
		return cmp.Or(cmp.Compare(y.Size, x.Size), cmp.Compare(x.Fragment, y.Fragment))
	}

	// Keep list sorted and at most maxCount long, instead of sorting what may be thousands of fragments.
	for fragment, idleSince := range b.idleSince {
		next := Backlog{Fragment: fragment, Size: buffered[fragment]}
		if idleSince.IsZero() {
			next.Size += b.unreadByFragment[fragment]
		} else if next.Size == 0 {
			next.IdleSince = idleSince
		}
		if at, _ := slices.BinarySearchFunc(list, next, order); at < maxCount {
			list = slices.Insert(list[:min(len(list), maxCount-1)], at, next)
		}
	}
	return list
}
