package coordinator

import (
	"context"
	"fmt"
	"hash/fnv"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A dead letter is a record that a job could not process. A job's dead letters form a list in which each has a
// position, and they are stored in outputs with one frame for each. The stream alternates between takeNextOutputs,
// which finds these outputs on the event loop, and sendOutput, which reads them and packs the dead letters into
// messages.
//
// Every message carries the next position and the list's version, so that a client can resume an interrupted read. If
// the version has changed by then, because dead letters were retried or dropped, the read fails.

// deadLetterStream is one client's read of a job's dead letters. It covers the letters that existed when the read
// began.
type deadLetterStream struct {
	l     *leader
	jobID model.JobID
	// deadLetterListVersion is the version of the list that the letters sent so far came from. It is nil until the
	// first letter is sent.
	deadLetterListVersion *uint64
	startPosition         model.Position       // the start of the read
	nextPosition          model.Position       // the end of the outputs found so far
	endPosition           model.Position       // the end of the read
	retriedPositions      batching.PositionSet // letters that were retried
	send                  func(proto.Message) error

	pendingResponse *pb.ReadDeadLettersResponse
	pendingBytes    int // the size of the dead letters in pendingResponse
	buffer          *frameBuffer
}

// deadLetterOutput is an output that contains dead letters.
type deadLetterOutput struct {
	*workpb.Output
	firstPosition model.Position // the position of its first dead letter
}

func (l *leader) streamDeadLetters(ctx context.Context, id model.JobID, request *pb.ReadDeadLettersRequest, reader *jobReader) error {
	from := model.Position(max(request.GetFrom(), 0))
	r := &deadLetterStream{
		l:                     l,
		jobID:                 id,
		deadLetterListVersion: request.Version,
		startPosition:         from,
		nextPosition:          from,
		send:                  l.maskSecretsForWebReads(ctx, id, reader.send),
		pendingResponse:       &pb.ReadDeadLettersResponse{},
		buffer:                &reader.buffer,
	}

	var input []state.OutputSpan
	parts, err := runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) ([]deadLetterOutput, error) {
		input = unplannedInput(job)
		r.endPosition = job.DeadLetters.PositionCount
		r.retriedPositions.List = slices.Clone(job.RetriedDeadLetters.List)
		if r.deadLetterListVersion == nil {
			r.deadLetterListVersion = proto.Uint64(deadLetterListVersion(job))
		}
		return r.takeNextOutputs()
	})
	if err != nil {
		return err
	}
	if len(input) > 0 {
		return r.sendInput(ctx, input)
	}

	for len(parts) > 0 {
		for _, part := range parts {
			if err := r.sendOutput(ctx, part); err != nil {
				return l.explainReadError(ctx, err, r.checkListUnchanged)
			}
		}
		parts, err = runOnEventLoopUnthrottled(ctx, l, r.takeNextOutputs)
		if err != nil {
			return err
		}
	}
	return r.flush()
}

// deadLetterListVersion returns a version number for a job's list of dead letters. The version changes when letters
// leave the list or return to it, but not when new letters are appended.
func deadLetterListVersion(job *state.Job) uint64 {
	h := fnv.New64a()
	dropped := job.DeadLetters.PositionCount - job.DeadLetters.DoneRanges.PositionCount
	hasWiderTypes := job.FailureRequiringWiderTypes != nil
	fmt.Fprintln(h, job.LastRetriedAt, job.DeadLetterRetryCount, hasWiderTypes, dropped, job.RetriedDeadLetters.List)
	return h.Sum64()
}

// checkListUnchanged returns an error if the dead letters have been deleted or changed since the client began to read
// them. It runs on the event loop.
func (r *deadLetterStream) checkListUnchanged() error {
	switch job := r.l.ledger.State().Job(r.jobID); {
	case job == nil:
		return r.l.jobNotFoundError(r.jobID)
	case deadLetterListVersion(job) != *r.deadLetterListVersion:
		return rpc.Errorf(api.Conflict, "the dead letters of job %s were retried or dropped while you were reading them; read them again", r.l.idCodec.format(r.jobID))
	}
	return nil
}

// takeNextOutputs returns the next outputs that contain dead letters, or an empty list at the end of the read. It runs
// on the event loop. It never returns an output twice, because only the job's last such output can still grow.
func (r *deadLetterStream) takeNextOutputs() (parts []deadLetterOutput, err error) {
	if err := r.checkListUnchanged(); err != nil {
		return nil, err
	}

	done := &r.l.ledger.State().Job(r.jobID).DeadLetters.DoneRanges
	for _, span := range done.List[done.FirstEndingAfter(r.nextPosition):] {
		isPastEnd := r.nextPosition >= r.endPosition || span.From >= r.endPosition
		if isPastEnd || len(parts) == maxPartsPerGroup {
			break
		}
		parts = append(parts, deadLetterOutput{Output: span.Value, firstPosition: span.From})
		r.nextPosition = span.To
	}
	return parts, nil
}

// sendOutput sends the dead letters of an output. It skips letters that were retried, and letters that the client
// already has.
func (r *deadLetterStream) sendOutput(ctx context.Context, p deadLetterOutput) error {
	next := p.firstPosition
	return r.l.c.forEachFrame(ctx, p.Output, r.buffer, func(frame []byte) error {
		if frame == nil {
			return nil
		}
		position := next
		next++
		if position < r.startPosition || r.retriedPositions.Overlaps(position, next) {
			return nil
		}

		letter := &pb.DeadLetter{}
		if err := proto.Unmarshal(frame, letter); err != nil {
			return damagedOutputError(p.Output, err)
		}
		err := r.bufferDeadLetter(letter, len(frame))
		r.pendingResponse.Next = int64(next)
		return err
	})
}

// bufferDeadLetter adds a dead letter to the pending message. If that message is full, it is sent first.
func (r *deadLetterStream) bufferDeadLetter(letter *pb.DeadLetter, size int) error {
	if r.pendingBytes > 0 && r.pendingBytes+size > maxChunkBytes {
		if err := r.flush(); err != nil {
			return err
		}
	}
	r.pendingResponse.Letters = append(r.pendingResponse.Letters, letter)
	r.pendingBytes += size
	return nil
}

// flush sends the pending message, unless it is empty.
func (r *deadLetterStream) flush() error {
	if len(r.pendingResponse.GetLetters()) == 0 {
		return nil
	}
	r.pendingResponse.Version = *r.deadLetterListVersion
	err := r.send(r.pendingResponse)
	r.pendingResponse = &pb.ReadDeadLettersResponse{}
	r.pendingBytes = 0
	return err
}
