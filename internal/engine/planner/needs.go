package planner

import (
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/engine/processor"
)

// admitsNeeds reports whether the user's stage that is being added can join the current stage, given the GPUs and
// labels that it needs.
func (b *builder) admitsNeeds() bool {
	own := needs.OfSpec(b.last.stage)
	// A step with special needs can't join a stage whose leases share slots, because most of them have no slot of
	// their own.
	if own != nil && b.current.GetCalls().GetShared() && !b.isOneBatch() {
		return false
	}
	return needs.Of(b.current).Admits(own)
}

// separateNeeds begins a new stage if the next step's limits, GPUs or labels don't fit the current stage.
func (b *builder) separateNeeds() error {
	b.separateLimits()
	switch {
	case b.admitsNeeds():
	case b.spec.GetFollow() != nil || b.keepsItems():
		return processor.Fatal("stage %s: in a stream, and with --output-name or {out}, all stages run on one worker: "+
			"give them the same labels, and shares of one GPU that add up to at most 1", b.name)
	case b.isOneBatch():
		b.current.Name = b.input.name
		b.end()
	default:
		b.current.Name = b.input.name
		b.begin(b.partitioned(b.forwarded()), b.flow)
	}
	return nil
}
