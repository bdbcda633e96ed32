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

// unorderedReadProgress tracks a client's progress in an unordered result, whose parts are sent as soon as they are
// done. The ledger doesn't know in which order the parts were sent, so the client's resume token lists the ranges that
// the client has received.
//
// In the token, ReadBounds contains the start and the end of each received range, in ascending order. At most one more
// part has been sent partly: it starts at PartialRangeFrom, and the client has PartialRangeOutputs of its outputs.
type unorderedReadProgress struct {
	receivedRanges batching.PositionSet
	resumeToken    *workpb.ResumeToken
}

func newUnorderedReadProgress(token *workpb.ResumeToken) *unorderedReadProgress {
	u := &unorderedReadProgress{resumeToken: token}
	for bounds := range slices.Chunk(token.ReadBounds, 2) {
		u.receivedRanges.Add(model.Position(bounds[0]), model.Position(bounds[1]))
	}
	return u
}

// hasValidRanges reports whether the ranges in a client's resume token are well formed, as newUnorderedReadProgress
// requires.
func hasValidRanges(token *workpb.ResumeToken) bool {
	bounds := token.ReadBounds
	ascendFromZero := slices.IsSorted(append([]int64{0}, bounds...))
	return token.PartialRangeOutputs >= 0 && len(bounds)%2 == 0 && ascendFromZero
}

// firstUnreceivedPosition returns the first position that the client doesn't have yet. The search starts at the given
// position.
func (u *unorderedReadProgress) firstUnreceivedPosition(at model.Position) model.Position {
	if u.receivedRanges.Overlaps(at, at+1) {
		return u.receivedRanges.List[u.receivedRanges.FirstEndingAfter(at)].To
	}
	return at
}

// unsentParts returns finished parts that the reader doesn't have yet. A partly sent part comes first.
func (u *unorderedReadProgress) unsentParts(stage *state.Stage) (parts []state.ResultPart, _ error) {
	done := &stage.DoneRanges
	at := u.firstUnreceivedPosition(0)
	maxParts := maxPartsPerGroup
	partial := model.Position(u.resumeToken.PartialRangeFrom)
	if isMissing := u.firstUnreceivedPosition(partial) == partial; isMissing && done.Overlaps(partial, partial+1) {
		at = partial
		maxParts = 1
	}

	for len(parts) < maxParts {
		i := done.FirstEndingAfter(at)
		if i == len(done.List) {
			break
		}
		span := done.List[i]
		at = u.firstUnreceivedPosition(span.To)
		if u.firstUnreceivedPosition(span.From) >= span.To {
			continue // the client has all of this part
		}
		// The client has only some of this part, so the read can't resume. That happens if outputs were merged
		// after another reader had read past them.
		if span.Value != nil && u.receivedRanges.Overlaps(span.From, span.To) {
			return nil, rpc.Errorf(api.Conflict, "an unordered result can't be resumed from this place: read it again from its beginning")
		}
		parts = append(parts, state.ResultPart{Output: span.Value, From: span.From, To: span.To})
	}
	return parts, nil
}

// markReceived records that the client has received a part, and updates the resume token.
func (u *unorderedReadProgress) markReceived(p state.ResultPart) {
	u.receivedRanges.Add(p.From, p.To)
	u.resumeToken.ReadBounds = u.resumeToken.ReadBounds[:0]
	u.resumeToken.PartialRangeOutputs = 0
	for _, received := range u.receivedRanges.List {
		u.resumeToken.ReadBounds = append(u.resumeToken.ReadBounds, int64(received.From), int64(received.To))
	}
}

// sendUnorderedPart is like sendPartOutputs, but for an unordered result. The resume token is sent at the end of each
// output, so sendUnorderedPart updates the token just before that.
func (r *resultStream) sendUnorderedPart(ctx context.Context, p state.ResultPart) error {
	progress := r.unorderedProgress
	if progress.resumeToken.PartialRangeOutputs >= p.GetBatchCount() {
		progress.markReceived(p)
		return nil
	}

	progress.resumeToken.PartialRangeFrom = int64(p.From)
	p.OutputsToSkip = progress.resumeToken.PartialRangeOutputs
	return r.sendPartOutputs(ctx, p, func() {
		progress.resumeToken.PartialRangeOutputs++
		if progress.resumeToken.PartialRangeOutputs == p.BatchCount {
			progress.markReceived(p)
		}
	})
}
