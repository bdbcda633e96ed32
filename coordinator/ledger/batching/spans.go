// Package batching divides a stage's positions into batches. It keeps sets of positions, knows where a source may be
// cut, and computes how large a batch should be. It doesn't decide which worker gets a batch.
//
// This package is not part of the public API, and makes no compatibility promise.
package batching

import (
	"slices"
	"sort"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Span is a half-open range of positions with a value.
type Span[T any] struct {
	From, To model.Position
	Value    T
}

// Spans is a list of disjoint ranges, sorted by position. A plain slice is fast enough: there is only one span per
// gap or lease, and most changes happen near the start or the end of the list.
type Spans[T any] struct {
	List          []Span[T]
	PositionCount model.Position // the sum of all lengths
}

// FirstEndingAfter returns the index of the first span that ends after a position.
func (s *Spans[T]) FirstEndingAfter(p model.Position) int {
	if n := len(s.List); n > 0 && s.List[n-1].To <= p {
		return n
	}
	return sort.Search(len(s.List), func(i int) bool { return s.List[i].To > p })
}

// Overlaps reports whether any position of [from, to) is in a span.
func (s *Spans[T]) Overlaps(from, to model.Position) bool {
	i := s.FirstEndingAfter(from)
	return i < len(s.List) && s.List[i].From < to
}

// FindExact returns the span that is exactly [from, to), or nil. The pointer is valid until the next
// change.
func (s *Spans[T]) FindExact(from, to model.Position) *Span[T] {
	if i := s.FirstEndingAfter(from); i < len(s.List) && s.List[i].From == from && s.List[i].To == to {
		return &s.List[i]
	}
	return nil
}

// Insert adds a span, and returns its index. The span must not overlap any other span.
func (s *Spans[T]) Insert(from, to model.Position, value T) int {
	i := s.FirstEndingAfter(from)
	s.List = slices.Insert(s.List, i, Span[T]{From: from, To: to, Value: value})
	s.PositionCount += to - from
	return i
}

// RemoveByIndex removes the spans with indexes [i, j).
func (s *Spans[T]) RemoveByIndex(i, j int) {
	for _, span := range s.List[i:j] {
		s.PositionCount -= span.To - span.From
	}

	// Close the gap by moving the shorter side, so that removing the first span takes constant time.
	if i >= len(s.List)/2 {
		s.List = slices.Delete(s.List, i, j)
		return
	}
	copy(s.List[j-i:j], s.List[:i])
	clear(s.List[:j-i])
	s.List = s.List[j-i:]
}

// RemoveOverlapping removes every span that overlaps [from, to).
func (s *Spans[T]) RemoveOverlapping(from, to model.Position) {
	i := s.FirstEndingAfter(from)
	j := i
	for j < len(s.List) && s.List[j].From < to {
		j++
	}
	s.RemoveByIndex(i, j)
}

// PositionSet is a set of positions, stored as ranges. Adjacent ranges are always merged.
type PositionSet struct{ Spans[struct{}] }

// Add puts [from, to) into the set.
func (s *PositionSet) Add(from, to model.Position) {
	if from >= to {
		return
	}

	// Replace the spans [i, j), which overlap or touch the range, with one span that covers them all.
	i := s.FirstEndingAfter(from - 1)
	j := s.FirstEndingAfter(to)
	if j < len(s.List) && s.List[j].From <= to {
		j++
	}
	if i < j {
		from = min(from, s.List[i].From)
		to = max(to, s.List[j-1].To)
	}
	s.RemoveByIndex(i, j)
	s.Insert(from, to, struct{}{})
}

// Subtract removes [from, to) from the set.
func (s *PositionSet) Subtract(from, to model.Position) {
	for i := s.FirstEndingAfter(from); from < to && i < len(s.List) && s.List[i].From < to; {
		span := s.List[i]
		s.RemoveByIndex(i, i+1)

		// Put back the parts of the span that lie outside the range.
		if span.From < from {
			s.Insert(span.From, from, struct{}{})
			i++
		}
		if to < span.To {
			s.Insert(to, span.To, struct{}{})
			return
		}
	}
}
