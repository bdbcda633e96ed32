package sources

import (
	"context"
	"time"
)

// Backfill reads a finite source and then a live source, such as files and then a topic.
type Backfill struct {
	Past, Live Source
}

// filled names a pseudo-fragment without records. Its position becomes 1 when Past has ended, so that a restart
// doesn't read files that came later.
const filled = "backfill"

// Sample returns the start of Past.
func (b *Backfill) Sample(ctx context.Context) ([]byte, string, error) { return b.Past.Sample(ctx) }

// Since applies only to Live.
func (b *Backfill) Since(ctx context.Context, at time.Time) (Positions, error) {
	return b.Live.Since(ctx, at)
}

// Run reads Past, unless that has ended before, and then Live.
func (b *Backfill) Run(ctx context.Context, text Text, from Positions, to *Buffer) error {
	if from[filled] == 0 {
		if err := b.Past.Run(ctx, text, from, to); err != nil {
			return err
		}
		if err := to.Put(ctx, Piece{Fragment: filled, Name: filled, To: 1, Came: time.Now()}); err != nil {
			return err
		}
		to.Rest(filled)
	}
	return b.Live.Run(ctx, text, from, to)
}
