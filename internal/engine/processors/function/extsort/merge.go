package extsort

import (
	"context"
	"fmt"
	"runtime/debug"
	"slices"

	"github.com/apache/arrow-go/v18/arrow"
	"golang.org/x/sync/errgroup"

	"github.com/millrace/millrace/internal/engine/processor"
)

// This file merges sorted streams. A merge is a pipeline of three kinds of goroutine:
//
//  1. One for each input decodes that input's next batch (decodeAhead).
//  2. One merges the decoded rows in rounds, using several threads within a round (mergeAllRounds).
//  3. One encodes and writes the merged rows (writeMergedRounds).

// minRowsPerMergeThread is the minimum number of rows that a merge gives to each thread.
const minRowsPerMergeThread = 4 << 10

// PanicError is a panic in a goroutine of a merge, most likely in the caller's Combine or Codec.
type PanicError struct {
	// Value is the argument of panic.
	Value any
	Stack []byte
}

// Error returns the panic's value as text.
func (p *PanicError) Error() string { return fmt.Sprintf("panic: %v", p.Value) }

// withPanicRecovery returns a function that calls f, and turns a panic or runtime.Goexit into an error. It gives f a
// goroutine of its own, because a goroutine that exits returns nothing.
func withPanicRecovery(f func() error) func() error {
	return func() error {
		done := make(chan error, 1)
		go func() {
			defer close(done)
			defer func() {
				if v := recover(); v != nil {
					done <- &PanicError{Value: v, Stack: debug.Stack()}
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
	if len(inputs) > maxMergeFanIn {
		return mergeInMultiplePasses(ctx, inputs, o, out)
	}

	group, ctx := errgroup.WithContext(ctx)
	m := &merger[V]{options: o, mergedRounds: make(chan []*batchBuilder[V], 1)}
	for _, input := range inputs {
		in := &mergeInput[V]{decodedBatches: make(chan *decodedBatch[V])}
		m.inputs = append(m.inputs, in)
		group.Go(withPanicRecovery(func() error { return in.decodeAhead(ctx, input, o.Codec) }))
	}
	group.Go(withPanicRecovery(func() error { return m.mergeAllRounds(ctx) }))
	group.Go(withPanicRecovery(func() error { return m.writeMergedRounds(o.newBatchWriter(out)) }))
	return group.Wait()
}

// mergeInMultiplePasses handles a merge that has too many inputs for one pass. It first merges groups of adjacent
// inputs into files on disk.
func mergeInMultiplePasses[V any](ctx context.Context, inputs []processor.Records, o Options[V], out func(arrow.RecordBatch) error) error {
	var merged []processor.Records
	for group := range slices.Chunk(inputs, maxMergeFanIn) {
		r, err := writeSpillRun(o.TempDir, func(out func(arrow.RecordBatch) error) error {
			return Merge(ctx, group, o.withoutResultLayout(), out)
		})
		if err != nil {
			return err
		}
		defer r.remove()
		merged = append(merged, r.records())
	}
	return Merge(ctx, merged, o, out)
}

// merger merges sorted streams in rounds. Each round looks at the last key of every stream's current batch, picks
// the smallest of these keys, and merges all rows up to it. This is safe because later batches have only greater
// keys. Within a round, each thread merges one key range.
//
// For example, if the current batches are [a c f] and [b d], the round merges a, b, c and d. The key f must wait,
// because the second stream's next batch may contain e or f.
type merger[V any] struct {
	options      Options[V]
	inputs       []*mergeInput[V]
	mergedRounds chan []*batchBuilder[V] // each round's rows, in order
}

func (m *merger[V]) mergeAllRounds(ctx context.Context) error {
	defer close(m.mergedRounds)
	for {
		if err := m.refillInputs(ctx); err != nil || len(m.inputs) == 0 {
			return err
		}
		parts, err := m.mergeRound()
		if err != nil {
			return err
		}
		select {
		case m.mergedRounds <- parts:
		case <-ctx.Done():
			return ctx.Err()
		}
	}
}

// refillInputs loads a batch for every stream that needs one, and drops the streams that have ended.
func (m *merger[V]) refillInputs(ctx context.Context) error {
	left := m.inputs[:0]
	for _, in := range m.inputs {
		more, err := in.loadNextIfExhausted(ctx)
		if err != nil {
			return err
		}
		if more {
			left = append(left, in)
		}
	}
	clear(m.inputs[len(left):])
	m.inputs = left
	return nil
}

// mergeRound merges the rows of one round, and returns them in order.
func (m *merger[V]) mergeRound() ([]*batchBuilder[V], error) {
	rangesByThread := m.splitByKeyRange(m.takeRoundRows())
	results := make([][]*batchBuilder[V], len(rangesByThread))
	var threads errgroup.Group
	for i, threadRanges := range rangesByThread {
		threads.Go(withPanicRecovery(func() error {
			results[i] = newLoserTree(threadRanges).merge(m.options)
			return nil
		}))
	}
	err := threads.Wait()
	return slices.Concat(results...), err
}

// takeRoundRows removes the rows for the next round from the streams, and returns them.
func (m *merger[V]) takeRoundRows() []rowRange[V] {
	var bound rowRef[V]
	for _, in := range m.inputs {
		if last := (rowRef[V]{in.unmergedRows.decoded, in.unmergedRows.to - 1}); bound.decoded == nil || last.less(bound) {
			bound = last
		}
	}

	ranges := make([]rowRange[V], len(m.inputs))
	for i, in := range m.inputs {
		to := in.unmergedRows.upperBound(bound)
		ranges[i] = rowRange[V]{in.unmergedRows.decoded, in.unmergedRows.from, to}
		in.unmergedRows.from = to
	}
	return ranges
}

// splitByKeyRange splits a round's rows into key ranges, so that threads can merge them in parallel. The boundary keys
// are taken from the longest input range. The result has, for each thread, one range per input.
func (m *merger[V]) splitByKeyRange(ranges []rowRange[V]) [][]rowRange[V] {
	total := 0
	longest := ranges[0]
	for _, s := range ranges {
		total += s.to - s.from
		if s.to-s.from > longest.to-longest.from {
			longest = s
		}
	}

	n := max(1, min(m.options.Threads, total/minRowsPerMergeThread))
	rangesByThread := make([][]rowRange[V], n)
	for i := range n - 1 {
		at := rowRef[V]{longest.decoded, longest.from + (longest.to-longest.from)*(i+1)/n}
		rangesByThread[i] = make([]rowRange[V], len(ranges))
		for j, s := range ranges {
			cut := s.lowerBound(at)
			rangesByThread[i][j] = rowRange[V]{s.decoded, s.from, cut}
			ranges[j].from = cut
		}
	}
	rangesByThread[n-1] = ranges
	return rangesByThread
}

// writeMergedRounds writes the rows of each round.
func (m *merger[V]) writeMergedRounds(write func(*batchBuilder[V]) error) error {
	for round := range m.mergedRounds {
		for _, r := range round {
			if err := write(r); err != nil {
				return err
			}
		}
	}
	return nil
}
