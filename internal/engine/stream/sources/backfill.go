package sources

import (
	"context"
	"time"
)

// Backfill reads a finite source and then a live source, such as files and then a topic.
type Backfill struct {
	Historical, Live Source
}

// backfillDoneFragment is the name of a pseudo-fragment that has no records. Its position becomes 1 when the Historical
// source has been read to the end. A restarted stream then skips that source, and so ignores files that were added to
// it later.
const backfillDoneFragment = "backfill"

// Sample returns a sample of the finite source.
func (b *Backfill) Sample(ctx context.Context, check SampleCheck) ([]byte, string, error) {
	return b.Historical.Sample(ctx, check)
}

// Since returns the start positions of the live source. The finite source is always read in full.
func (b *Backfill) Since(ctx context.Context, at time.Time) (Positions, error) {
	return b.Live.Since(ctx, at)
}

// Run reads b.Historical and then b.Live. It skips b.Historical if an earlier run has finished it.
func (b *Backfill) Run(ctx context.Context, format TextFormat, from Positions, to *Buffer) error {
	if from[backfillDoneFragment] == 0 {
		if err := b.Historical.Run(ctx, format, from, to); err != nil {
			return err
		}

		doneMarker := Chunk{Fragment: backfillDoneFragment, DisplayName: backfillDoneFragment, To: 1, ProducedAt: time.Now()}
		if err := to.Put(ctx, doneMarker); err != nil {
			return err
		}
		to.MarkIdle(backfillDoneFragment)
		to.clearFragmentsAnnounced() // b.Live has yet to announce its fragments
	}
	return b.Live.Run(ctx, format, from, to)
}
