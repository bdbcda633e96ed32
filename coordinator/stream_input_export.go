package coordinator

import (
	"bytes"
	"context"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// A stream that ends before it has a plan has acknowledged input that no step has seen. A retry can't always help, because
// the query itself may be wrong. So that such input can be exported, each of its lines is read as a dead letter.

const reasonNeverPlanned = "the stream ended before it could process any record"

// unplannedInput returns the input of a stream that has ended without a plan, and nil for any other job.
func unplannedInput(job *state.Job) []state.OutputSpan {
	if !job.Phase.HasEnded() || job.Plan != nil {
		return nil
	}
	return job.StreamInput.EntriesFrom(0, len(job.StreamInput.Entries.List))
}

// sendInput sends the lines of a stream's input as dead letters.
func (r *deadLetterStream) sendInput(ctx context.Context, entries []state.OutputSpan) error {
	var next model.Position
	sendLines := func(a storedAppend) error {
		offset := int64(a.from)
		for line := range bytes.Lines(a.data) {
			next++
			if next > r.startPosition {
				if err := r.bufferDeadLetter(newInputDeadLetter(line, offset), len(line)+2*len(reasonNeverPlanned)); err != nil {
					return err
				}
				r.pendingResponse.Next = int64(next)
			}
			offset += int64(len(line))
		}
		return nil
	}

	for _, entry := range entries {
		if err := r.l.c.forEachAppend(ctx, entry, r.buffer, sendLines); err != nil {
			return r.l.explainReadError(ctx, err, r.checkListUnchanged)
		}
	}
	return r.flush()
}

func newInputDeadLetter(line []byte, offset int64) *pb.DeadLetter {
	record := bytes.TrimSuffix(line, []byte("\n"))
	letter := &pb.DeadLetter{Offset: offset, RecordSizeBytes: int64(len(record)), Failure: &pb.Failure{Message: reasonNeverPlanned}}
	protocol.SetDeadLetterRecord(letter, record)
	return letter
}
