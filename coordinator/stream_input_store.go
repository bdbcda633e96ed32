package coordinator

import (
	"context"
	"errors"
	"fmt"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// This file reads appended input from the store, and decides what happens if it is damaged.
//
// Each append is one output, whose first frame is its AppendInfo and a NUL byte. That frame doesn't count toward the
// queue's positions. Release 0.1.0 wrote no such frame, and its first frame is either full or ends in a newline.

// encodeAppendInfo returns the frame that is stored before an append's data.
func encodeAppendInfo(r *pb.AppendRequest) []byte {
	return jobdata.AppendFrame(nil, model.MustMarshal(&workpb.AppendInfo{
		Producer: r.GetProducer(), FromPosition: r.GetFromPosition(), ToPosition: r.GetToPosition(),
		Truncated: r.GetTruncated(), Bytes: int64(len(r.GetData())),
	}), []byte{0})
}

// storedAppend is an append that was read from the store.
type storedAppend struct {
	info *workpb.AppendInfo // nil if release 0.1.0 has stored it
	from model.Position
	data []byte
}

// inputDamageError means that an entry of a stream's input is damaged after its first intact appends.
type inputDamageError struct {
	error
	intactUpTo      model.Position
	intactPositions map[string]int64 // the position that each producer has reached with these appends
}

// forEachAppend passes the appends in an entry of a stream's input to visit. It returns an *inputDamageError at the first
// append that is not intact.
func (c *Coordinator) forEachAppend(
	ctx context.Context, entry state.OutputSpan, buffer *frameBuffer, visit func(storedAppend) error,
) error {
	positions := map[string]int64{}
	next := storedAppend{from: entry.From}
	var visitErr error
	err := c.forEachFrame(ctx, entry.Value, buffer, func(frame []byte) error {
		isFirst := next.info == nil && next.data == nil
		switch {
		case frame == nil:
			positions[next.info.GetProducer()] = next.info.GetToPosition()
			visitErr = visit(next)
			next = storedAppend{from: next.from + model.Position(len(next.data))}
			return visitErr
		case isFirst && len(frame) < jobdata.UploadFrameBytes && frame[len(frame)-1] == 0:
			next.info = &workpb.AppendInfo{}
			if err := proto.Unmarshal(frame[:len(frame)-1], next.info); err != nil {
				return damagedOutputError(entry.Value, err)
			}
			next.data = make([]byte, 0, min(max(next.info.GetBytes(), 0), api.MaxAppendBytes))
		default:
			next.data = append(next.data, frame...)
		}
		return nil
	})

	if err == nil && next.from != entry.To {
		err = damagedOutputError(entry.Value, fmt.Errorf("it ends at position %d instead of %d", next.from, entry.To))
	}
	if visitErr == nil && api.CodeOf(err) == api.Internal {
		return &inputDamageError{err, next.from, positions}
	}
	return err
}

// inputSender is one worker's read of a stream's input.
type inputSender struct {
	l           *leader
	job         model.JobID
	lease       model.Fence
	skipsDamage bool
	buffer      *frameBuffer
	send        func(*workpb.ReadInputResponse) error

	position model.Position
}

// sendEntry sends an entry from the sender's position on, with one message for each append.
func (s *inputSender) sendEntry(ctx context.Context, entry state.OutputSpan) error {
	sendAppend := func(a storedAppend) error {
		end := a.from + model.Position(len(a.data))
		if end <= s.position {
			return nil
		}
		message := &workpb.ReadInputResponse{Data: a.data[s.position-a.from:], Append: a.info}
		s.position = end
		return s.send(message)
	}
	err := s.l.c.forEachAppend(ctx, entry, s.buffer, sendAppend)
	if _, isDamaged := errors.AsType[*inputDamageError](err); !isDamaged {
		return err
	}

	// An object also seems to be missing if a checkpoint has just deleted it, or if the whole store is away. So wait until
	// a write to the log has succeeded, and then read the entry again.
	ranges, err := runOnEventLoopWithJob(ctx, s.l, s.job, func(job *state.Job) (state.ProducerRanges, error) {
		_, _, err := s.l.inputAt(s.job, s.lease, s.position)
		return job.StreamInput.ProducersOfEntry(entry), err
	})
	if err != nil {
		return err
	}
	err = s.l.c.forEachAppend(ctx, entry, s.buffer, sendAppend)
	damage, isDamaged := errors.AsType[*inputDamageError](err)
	if !isDamaged {
		return err
	}
	if s.position >= entry.To { // all of its records have been read
		return nil
	}

	records := s.describeLostRecords(entry, ranges, damage)
	if !s.skipsDamage {
		return rpc.ErrorFromNote(api.Internal, note.InputDamaged.New("object", entry.Value.GetObject(), "records", records))
	}
	message := &workpb.ReadInputResponse{SkippedBytes: int64(entry.To - s.position), SkippedRecords: records}
	s.position = entry.To
	return s.send(message)
}

// describeLostRecords names the records of an entry from its damage on.
func (s *inputSender) describeLostRecords(entry state.OutputSpan, ranges state.ProducerRanges, damage *inputDamageError) string {
	var lost []string
	for _, r := range ranges {
		switch from := max(r.GetFrom(), damage.intactPositions[r.GetProducer()]); {
		case from >= r.GetTo(): // all of them are intact
		case r.GetProducer() == protocol.StdinProducer:
			lost = append(lost, fmt.Sprintf("of producer %q", r.GetProducer()))
		default:
			lost = append(lost, fmt.Sprintf("of producer %q from position %d to %d", r.GetProducer(), from, r.GetTo()))
		}
	}

	text := fmt.Sprintf("the records in bytes %d to %d of the input", s.position, entry.To)
	if len(lost) > 0 {
		text += " (those " + strings.Join(lost, ", and ")
		if s.position > damage.intactUpTo {
			text += ", of which the first may have been processed already"
		}
		text += ")"
	}
	return text
}
