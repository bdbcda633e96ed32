package sources

import "maps"

// This file passes a stream's progress back to its source. A Kafka source registers its partitions with TrackProcessed,
// the driver reports its progress with SetProcessed, and the source commits ProcessedPositions as its consumer group's
// offsets.

// SetProcessed records that all records before the given positions have been processed. It ignores the fragments that
// were not passed to TrackProcessed.
func (b *Buffer) SetProcessed(positions Positions) {
	b.lock.Lock()
	defer b.lock.Unlock()
	for fragment := range b.processedPositions {
		b.processedPositions[fragment] = max(b.processedPositions[fragment], positions[fragment])
	}
	b.hasProcessedPositions = true
}

// TrackProcessed starts to track how far a fragment has been processed, with the given initial position.
func (b *Buffer) TrackProcessed(fragment string, from int64) {
	b.lock.Lock()
	defer b.lock.Unlock()
	b.processedPositions[fragment] = from
}

// ProcessedPositions returns how far each fragment has been processed. It returns nil until SetProcessed is first
// called. Before then, this job may only be preparing to replace another job, and must not commit offsets.
func (b *Buffer) ProcessedPositions() Positions {
	b.lock.Lock()
	defer b.lock.Unlock()
	if !b.hasProcessedPositions {
		return nil
	}
	return maps.Clone(b.processedPositions)
}
