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

// unorderedProgress tracks a client's progress in an unordered result, whose parts are sent as soon as they are done. The
// ledger doesn't know in which order the parts were sent, so the client's resume token lists the ranges that the
// client has received.
type unorderedProgress struct {
	receivedRanges batching.PositionSet
	resumeToken    *workpb.ResumeToken
}

func newUnorderedProgress(token *workpb.ResumeToken) *unorderedProgress {
	u := &unorderedProgress{resumeToken: token}
	for r := range slices.Chunk(token.ReadBounds, 2) {
		u.receivedRanges.Add(model.Position(r[0]), model.Position(r[1]))
	}
	return u
}

// hasValidRanges reports whether the ranges in a client's resume token are well formed, as newUnorderedProgress requires.
func hasValidRanges(token *workpb.ResumeToken) bool {
	r := token.ReadBounds
	return token.PartialRangeOutputs >= 0 && len(r)%2 == 0 && slices.IsSorted(append([]int64{0}, r...))
}

// firstMissingFrom returns the first position that the client doesn't have yet. The search starts at the given position.
func (u *unorderedProgress) firstMissingFrom(at model.Position) model.Position {
	if u.receivedRanges.Overlaps(at, at+1) {
		return u.receivedRanges.List[u.receivedRanges.FirstEndingAfter(at)].To
	}
	return at
}

// unsentParts returns finished parts that the reader doesn't have yet. A partly sent part comes first.
func (u *unorderedProgress) unsentParts(stage *state.Stage) (parts []resultPart, _ error) {
	at := u.firstMissingFrom(0)
	maxParts := maxPartsPerGroup
	if begun := model.Position(u.resumeToken.PartialRangeFrom); u.firstMissingFrom(begun) == begun && stage.DoneRanges.Overlaps(begun, begun+1) {
		at = begun
		maxParts = 1
	}
	for i := stage.DoneRanges.FirstEndingAfter(at); i < len(stage.DoneRanges.List) && len(parts) < maxParts; i = stage.DoneRanges.FirstEndingAfter(at) {
		span := stage.DoneRanges.List[i]
		at = u.firstMissingFrom(span.To)
		if u.firstMissingFrom(span.From) >= span.To {
			continue
		}
		// The client has only some of this part, so the read can't resume. That happens if outputs were merged
		// after another reader had read past them.
		if span.Value != nil && u.receivedRanges.Overlaps(span.From, span.To) {
			return nil, rpc.Errorf(api.Conflict, "an unordered result can't be resumed from this place: read it again from its beginning")
		}
		parts = append(parts, resultPart{span.Value, span.From, span.To})
	}
	return parts, nil
}

// markReceived records that the client has received a part.
func (u *unorderedProgress) markReceived(p resultPart) {
	u.receivedRanges.Add(p.from, p.to)
	u.resumeToken.ReadBounds = u.resumeToken.ReadBounds[:0]
	u.resumeToken.PartialRangeOutputs = 0
	for _, x := range u.receivedRanges.List {
		u.resumeToken.ReadBounds = append(u.resumeToken.ReadBounds, int64(x.From), int64(x.To))
	}
}

// sendUnorderedPart is like sendPartOutputs, but for an unordered result. The resume token is sent at the end of each output,
// so sendUnorderedPart updates the token just before that.
func (r *resultStream) sendUnorderedPart(ctx context.Context, p resultPart) error {
	u := r.unordered
	if u.resumeToken.PartialRangeOutputs >= p.GetBatchCount() {
		u.markReceived(p)
		return nil
	}
	u.resumeToken.PartialRangeFrom = int64(p.from)
	r.outputsToSkip = u.resumeToken.PartialRangeOutputs
	return r.sendPartOutputs(ctx, p, func() {
		u.resumeToken.PartialRangeOutputs++
		if u.resumeToken.PartialRangeOutputs == p.BatchCount {
			u.markReceived(p)
		}
	})
}
