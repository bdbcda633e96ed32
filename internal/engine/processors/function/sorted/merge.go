package sorted

import (
	"context"
	"fmt"
	"runtime/debug"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/engine/processor"
)

// minShare is the minimum number of rows that a merge gives to each thread.
const minShare = 4 << 10

// Panic is a panic in a goroutine of a merge, most likely in the caller's Combine or Codec.
type Panic struct {
	// Value is the argument of panic.
	Value any
	Stack []byte
}

// Error returns the panic's value as text.
func (p *Panic) Error() string { return fmt.Sprintf("panic: %v", p.Value) }

// protect returns a function that calls f, and turns a panic or runtime.Goexit into an error. It gives f a
// goroutine of its own, because a goroutine that exits returns nothing.
func protect(f func() error) func() error {
	return func() error {
		done := make(chan error, 1)
		go func() {
			defer close(done)
			defer func() {
				if v := recover(); v != nil {
					done <- &Panic{Value: v, Stack: debug.Stack()}
				}
			}()
			done <- f()
		}()
		err, hasResult := <-done
		if !hasResult {
			return processor.Fatal("a function called runtime.Goexit during a merge, as t.Fatal does: panic instead")
		}
		return err
	}
}

// Merge merges sorted streams, given in source order, into one stream in which each key occurs once. A row stays
// in memory only until every input has passed its key.
func Merge[V any](ctx context.Context, inputs []processor.Records, o Options[V], out func(arrow.RecordBatch) error) error {
	if len(inputs) > maxFanIn {
		return cascade(ctx, inputs, o, out)
	}
	group, ctx := errgroup.WithContext(ctx)
	m := &merger[V]{options: o, done: make(chan []*rows[V], 1)}
	for _, input := range inputs {
		s := &stream[V]{blocks: make(chan *block[V])}
		m.streams = append(m.streams, s)
		group.Go(protect(func() error { return s.read(ctx, input, o.Codec) }))
	}
	group.Go(protect(func() error { return m.merge(ctx) }))
	group.Go(protect(func() error { return m.write(o.writer(out)) }))
	return group.Wait()
}

// cascade handles a merge that has too many inputs for one pass. It first merges groups of adjacent inputs into
// files on disk.
func cascade[V any](ctx context.Context, inputs []processor.Records, o Options[V], out func(arrow.RecordBatch) error) error {
	var merged []processor.Records
	for group := range slices.Chunk(inputs, maxFanIn) {
		r, err := writeRun(o.TempDir, func(out func(arrow.RecordBatch) error) error {
			return Merge(ctx, group, o.sortedForm(), out)
		})
		if err != nil {
			return err
		}
		defer r.remove()
		merged = append(merged, r.records())
	}
	return Merge(ctx, merged, o, out)
}

// merger merges sorted streams in rounds. Each round looks at the last key of every stream's current block, picks
// the smallest of these keys, and merges all rows up to it. This is safe because later blocks have only greater
// keys. Within a round, each thread merges one key range.
type merger[V any] struct {
	options Options[V]
	streams []*stream[V]
	done    chan []*rows[V] // each round's rows, in order
}

func (m *merger[V]) merge(ctx context.Context) error {
	defer close(m.done)
	for {
		if err := m.fill(ctx); err != nil || len(m.streams) == 0 {
			return err
		}
		parts, err := m.round()
		if err != nil {
			return err
		}
		select {
		case m.done <- parts:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// fill loads a block for every stream that needs one, and drops the streams that have ended.
func (m *merger[V]) fill(ctx context.Context) error {
	left := m.streams[:0]
	for _, s := range m.streams {
		more, err := s.fill(ctx)
		if err != nil {
			return err
		}
		if more {
			left = append(left, s)
		}
	}
	clear(m.streams[len(left):])
	m.streams = left
	return nil
}

// round merges the rows of one round, and returns them in order.
func (m *merger[V]) round() ([]*rows[V], error) {
	shares := m.share(m.take())
	results := make([][]*rows[V], len(shares))
	var threads errgroup.Group
	for i, share := range shares {
		threads.Go(protect(func() error {
			results[i] = newTree(share).merge(m.options)
			return nil
		}))
	}
	err := threads.Wait()
	return slices.Concat(results...), err
}

// take removes the rows for the next round from the streams, and returns them.
func (m *merger[V]) take() []segment[V] {
	var bound place[V]
	for _, s := range m.streams {
		if last := (place[V]{s.current.block, s.current.to - 1}); bound.block == nil || last.less(bound) {
			bound = last
		}
	}
	segments := make([]segment[V], len(m.streams))
	for i, s := range m.streams {
		to := s.current.upTo(bound)
		segments[i] = segment[V]{s.current.block, s.current.from, to}
		s.current.from = to
	}
	return segments
}

// share splits segments into key ranges, so that threads can merge them in parallel. The boundary keys are taken
// from the longest segment.
func (m *merger[V]) share(segments []segment[V]) [][]segment[V] {
	total := 0
	longest := segments[0]
	for _, s := range segments {
		total += s.to - s.from
		if s.to-s.from > longest.to-longest.from {
			longest = s
		}
	}
	n := max(1, min(m.options.Threads, total/minShare))
	shares := make([][]segment[V], n)
	for i := range n - 1 {
		at := place[V]{longest.block, longest.from + (longest.to-longest.from)*(i+1)/n}
		shares[i] = make([]segment[V], len(segments))
		for j, s := range segments {
			cut := s.before(at)
			shares[i][j] = segment[V]{s.block, s.from, cut}
			segments[j].from = cut
		}
	}
	shares[n-1] = segments
	return shares
}

// write writes the rows of each round.
func (m *merger[V]) write(write func(*rows[V]) error) error {
	for round := range m.done {
		for _, r := range round {
			if err := write(r); err != nil {
				return err
			}
		}
	}
	return nil
}
