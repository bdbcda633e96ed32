package batching

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Exchange describes the input of a partitioned stage. The records are assumed to be spread evenly over the
// partitions.
type Exchange struct {
	Cut   *workpb.Cut
	Width model.Position
	// Divided is the number of input bytes that are divided among the batches. Shared is the number of input bytes
	// that every batch reads in full.
	Divided, Shared int64
	// Keyed means that the input is sorted by key, so each batch reads a piece of every output of the earlier
	// stage.
	Keyed bool
}

// End returns where the next batch ends. The batch starts at the beginning of the free range [from, end). If the
// exchange has fewer bytes than the argument small, all of it is a single batch.
func (x Exchange) End(from, end model.Position, s *Sizes, small int64, a Ask) model.Position {
	width := int64(x.Width)
	n := min(x.batches(s, small, x.usefulSlots(s, a)), width)
	next := (int64(from+1)*n + width - 1) / width // the index of the next batch boundary
	end = min(end, model.Position(next*width/n))
	if a.Most > 0 && x.Cut.GetRule().IsLate() {
		end = min(end, from+a.Most)
	}
	return end
}

// usefulSlots returns how many slots the stage should use. With more slots, each batch would read too small a
// piece of each output.
func (x Exchange) usefulSlots(s *Sizes, a Ask) int64 {
	slots := int64(max(a.Slots, 1))
	if !x.Keyed || a.Costly {
		return slots
	}
	return min(slots, s.side(float64(x.Divided)))
}

// manyBatches is a soft limit on the number of batches in a keyed exchange. To stay within it, batches grow to up
// to twice the usual size.
const manyBatches = 2048

// batches returns the number of batches in the stage. If that number is derived from the input's size, it is a
// multiple of the number of slots, so that no slot is idle in the last round. For a very large exchange, the
// result hardly depends on the number of slots. Merges relies on that.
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

// Forwarded returns the position in a stage that receives a forwarded output. It spreads the outputs over the
// stage's width in proportion to their bytes. The argument size is this output's size, before is the total size of
// the earlier outputs, and total is the size of all outputs.
func Forwarded(before, size, total int64, width model.Position) model.Position {
	return model.Position(mulDiv(before+size/2, int64(width), total))
}
