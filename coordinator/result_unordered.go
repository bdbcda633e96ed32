package coordinator

import (
	"context"
	"slices"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// unordered tracks a client's progress in an unordered result, whose parts are sent as soon as they are done. The
// ledger doesn't know in which order the parts were sent, so the client's resume token lists the ranges that the
// client has received.
type unordered struct {
	has   batching.PositionSet
	token *workpb.ResumeToken
}

func newUnordered(token *workpb.ResumeToken) *unordered {
	u := &unordered{token: token}
	for r := range slices.Chunk(token.Ranges, 2) {
		u.has.Add(model.Position(r[0]), model.Position(r[1]))
	}
	return u
}

// hasValidRanges reports whether the ranges in a client's resume token are well formed, as newUnordered requires.
func hasValidRanges(token *workpb.ResumeToken) bool {
	r := token.Ranges
	return token.PartOutputs >= 0 && len(r)%2 == 0 && slices.IsSorted(append([]int64{0}, r...))
}

// gapFrom returns the first position that the client doesn't have yet. The search starts at the given position.
func (u *unordered) gapFrom(at model.Position) model.Position {
	if u.has.Overlaps(at, at+1) {
		return u.has.List[u.has.FirstEndingAfter(at)].To
	}
	return at
}

// next returns finished parts that the reader doesn't have yet. A partly sent part comes first.
func (u *unordered) next(g *state.Stage) (parts []part, _ error) {
	at := u.gapFrom(0)
	most := partsAtOnce
	if begun := model.Position(u.token.PartFrom); u.gapFrom(begun) == begun && g.DoneRanges.Overlaps(begun, begun+1) {
		at = begun
		most = 1
	}
	for i := g.DoneRanges.FirstEndingAfter(at); i < len(g.DoneRanges.List) && len(parts) < most; i = g.DoneRanges.FirstEndingAfter(at) {
		x := g.DoneRanges.List[i]
		at = u.gapFrom(x.To)
		if u.gapFrom(x.From) >= x.To {
			continue
		}
		// The client has only some of this part, so the read can't resume. That happens if outputs were merged
		// after another reader had read past them.
		if x.Value != nil && u.has.Overlaps(x.From, x.To) {
			return nil, rpc.Errorf(api.Conflict, "an unordered result can't be resumed from this place: read it again from its beginning")
		}
		parts = append(parts, part{x.Value, x.From, x.To})
	}
	return parts, nil
}

// add records that the client has received a part.
func (u *unordered) add(p part) {
	u.has.Add(p.from, p.to)
	u.token.Ranges = u.token.Ranges[:0]
	u.token.PartOutputs = 0
	for _, x := range u.has.List {
		u.token.Ranges = append(u.token.Ranges, int64(x.From), int64(x.To))
	}
}

// passUnordered is like passPart, but for an unordered result. The resume token is sent at the end of each output,
// so passUnordered updates the token just before that.
func (r *reading) passUnordered(ctx context.Context, p part) error {
	u := r.unordered
	if u.token.PartOutputs >= p.GetCount() {
		u.add(p)
		return nil
	}
	u.token.PartFrom = int64(p.from)
	r.skip = u.token.PartOutputs
	return r.passPart(ctx, p, func() {
		u.token.PartOutputs++
		if u.token.PartOutputs == p.Count {
			u.add(p)
		}
	})
}
