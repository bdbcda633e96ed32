package sources

import (
	"context"
	"maps"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
)

// SkippedInput is a piece of input that reaches no step, but has another effect. The effect must happen exactly
// once, so the driver applies it when its position passes the piece, just as it does for a record's results.
type SkippedInput struct {
	// To is the position after the piece.
	To int64
	// DeadLetter and Note are to be reported, unless they are nil.
	DeadLetter *processor.BadRecord
	Note       *pb.Note
	// Producers has the states that the piece changes.
	Producers map[string]ProducerState
}

// putSkipped adds the pieces that end at an empty chunk, as soon as there is room for them. It then adds that chunk, which
// moves the stream's position past the pieces even if no record follows.
func (b *Buffer) putSkipped(ctx context.Context, end Chunk, pieces ...SkippedInput) error {
	for !b.hasRoomForSkipped() {
		select {
		case <-time.After(BacklogPollInterval / 10):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	for _, piece := range pieces {
		b.HoldSkipped(end.Fragment, piece)
	}
	return b.Put(ctx, end)
}

// hasRoomForSkipped reports whether putSkipped may proceed. It must while a replay waits for another fragment.
func (b *Buffer) hasRoomForSkipped() bool {
	b.lock.Lock()
	defer b.lock.Unlock()
	return b.skippedBytes <= b.MaxBytes || b.isReaderStarved
}

// HoldSkipped keeps a piece of a fragment for TakeSkipped. The source must then put a chunk that reaches piece.To.
func (b *Buffer) HoldSkipped(fragment string, piece SkippedInput) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.skipped[fragment] = append(b.skipped[fragment], piece)
	b.skippedBytes += piece.memoryBytes()
}

func (s *SkippedInput) memoryBytes() int64 {
	const overheadBytes = 400
	if s.DeadLetter == nil {
		return overheadBytes
	}
	return overheadBytes + int64(len(s.DeadLetter.Record))
}

// TakeSkipped removes and returns the skipped input that the positions have passed.
func (b *Buffer) TakeSkipped(upTo Positions) (passed []SkippedInput) {
	b.lock.Lock()
	defer b.lock.Unlock()
	for _, fragment := range slices.Sorted(maps.Keys(b.skipped)) {
		pieces := b.skipped[fragment]
		n := 0
		for ; n < len(pieces) && pieces[n].To <= upTo[fragment]; n++ {
			b.skippedBytes -= pieces[n].memoryBytes()
		}
		passed = append(passed, pieces[:n]...)
		clear(pieces[:n])
		b.skipped[fragment] = pieces[n:]
		if n == len(pieces) {
			delete(b.skipped, fragment)
		}
	}
	return passed
}
