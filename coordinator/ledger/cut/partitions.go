package cut

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Exchange is the input of a partitioned stage. Its records are assumed to be spread evenly.
type Exchange struct {
	Cut   *workpb.Cut
	Width plan.Position
	// Divided is the bytes that are divided among the batches. Shared is the bytes that every batch reads in full.
	Divided, Shared int64
	// Keyed: each batch reads a piece of every output.
	Keyed bool
}

// End returns the end of a batch at the start of the free range [from, end). An exchange with fewer bytes than the
// argument small is a single batch.
func (x Exchange) End(from, end plan.Position, s *Sizes, small int64, a Ask) plan.Position {
	width := int64(x.Width)
	n := min(x.batches(s, small, x.usefulSlots(s, a)), width)
	next := (int64(from+1)*n + width - 1) / width // the first batch that starts after from
	end = min(end, plan.Position(next*width/n))
	if a.Most > 0 && x.Cut.GetRule().IsLate() {
		end = min(end, from+a.Most)
	}
	return end
}

// usefulSlots returns the slots that the stage should use. With more, its pieces would be too small.
func (x Exchange) usefulSlots(s *Sizes, a Ask) int64 {
	slots := int64(max(a.Slots, 1))
	if !x.Keyed || a.Costly {
		return slots
	}
	return min(slots, s.side(float64(x.Divided)))
}

// manyBatches is the number of batches above which a keyed exchange makes its batches larger, up to twice the
// usual size.
const manyBatches = 2048

// batches returns the number of batches. If the number follows from the input's size, it is a multiple of the
// slots, so that no slot is idle in the last round. A very large exchange gets the same number on most fleets,
// which Merges relies on.
func (x Exchange) batches(s *Sizes, small, slots int64) int64 {
	switch {
	case x.Cut.GetRule() == workpb.CutRule_CUT_RULE_BATCHES:
		return x.Cut.GetSize()
	case x.Cut.GetRule() == workpb.CutRule_CUT_RULE_ONE || x.Divided < small:
		return 1
	}
	rounds := (x.Divided-1)/s.Exchange/slots + 1
	if least := max(x.Cut.GetLeastBytes(), x.Shared); least > 0 {
		rounds = min(rounds, max(x.Divided/least/slots, 1))
	}
	n := max(min(rounds*slots, x.Divided/s.Min), 1)
	if x.Keyed {
		n = min(n, max(x.Divided/s.Exchange/2, manyBatches, slots))
	}
	return n
}

// Forwarded returns the position that receives an output, in a stage of the given width. Outputs are spread by
// size: this output has size bytes, the earlier outputs have before bytes, and all outputs have total bytes.
func Forwarded(before, size, total int64, width plan.Position) plan.Position {
	return plan.Position(mulDiv(before+size/2, int64(width), total))
}
