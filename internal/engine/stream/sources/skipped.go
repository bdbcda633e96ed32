package sources

import (
	"context"
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
)

// SkippedInput is a piece of standard input that reaches no step, but has another effect. The effect must happen exactly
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

// putSkipped adds a piece of standard input, as soon as there is room for it. It also adds an empty chunk, which moves the
// stream's position past the piece even if no record follows.
func (b *Buffer) putSkipped(ctx context.Context, piece SkippedInput) error {
	for !b.tryPutSkipped(piece) {
		select {
		case <-time.After(BacklogPollInterval / 10):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	return b.Put(ctx, Chunk{Fragment: stdinFragment, DisplayName: stdinFragment, From: piece.To, To: piece.To, ProducedAt: time.Now()})
}

func (b *Buffer) tryPutSkipped(piece SkippedInput) bool {
	b.lock.Lock()
	defer b.lock.Unlock()
	if b.skippedBytes > b.MaxBytes {
		return false
	}
	b.skipped = append(b.skipped, piece)
	b.skippedBytes += piece.memoryBytes()
	return true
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
	n := 0
	for ; n < len(b.skipped) && b.skipped[n].To <= upTo.AppendedPosition(); n++ {
		b.skippedBytes -= b.skipped[n].memoryBytes()
	}
	passed = slices.Clone(b.skipped[:n])
	clear(b.skipped[:n])
	b.skipped = b.skipped[n:]
	return passed
}
