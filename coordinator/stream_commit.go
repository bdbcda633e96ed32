package coordinator

import (
	"bufio"
	"context"
	"io"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file makes the coordinator the sink of a stream that names no other. The driver's lease serves as its fencing
// token, so a new driver only has to read the last offsets.

// GetOffsets returns the offsets of a stream's last commit, once that is durable. It first checks that the caller is
// still the stream's driver, and a driver with another sink calls it for that check alone.
func (s *streamService) GetOffsets(ctx context.Context, r *workpb.GetOffsetsRequest) (*workpb.GetOffsetsResponse, error) {
	l, id, err := s.authorizeLease(ctx, r.GetProof())
	if err != nil {
		return nil, err
	}
	return runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (*workpb.GetOffsetsResponse, error) {
		if !l.ledger.IsCurrentDriver(model.FenceFromProto(r.GetProof().GetFence()), model.RangeFromProto(r.GetProof().GetRange())) {
			return nil, l.explainCommitResponse(&ledger.Response{Job: id, Code: ledger.ResponseDriverReplaced})
		}
		if err := l.checkResultReadable(job); err != nil {
			return nil, err
		}
		last := l.ledger.State().LastCommit(job)
		return &workpb.GetOffsetsResponse{
			CommitNumber: last.GetCommitNumber(), OffsetsHead: last.GetHead(), OffsetsBase: last.GetBase(),
		}, nil
	})
}

// CommitResults adds a driver's results to its stream's queue, and replies once they are durable.
func (s *streamService) CommitResults(stream workpb.StreamService_CommitResultsServer) error {
	ctx := stream.Context()
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	l, id, err := s.authorizeLease(ctx, first.GetProof())
	if err != nil {
		return err
	}
	baseBytes := first.GetOffsetsBaseBytes()
	if baseBytes < 0 || baseBytes > protocol.MaxOffsetsBaseBytes || first.GetProof().GetKind() != model.KindProcess {
		return rpc.Errorf(api.Invalid, "a commit needs a driver's lease, and offsets of at most %d bytes", protocol.MaxOffsetsBaseBytes)
	}

	caller, memoryBytes := admission.CallerName(ctx), baseBytes+2*maxChunkBytes
	if err := s.c.dataTransferMemory.AcquireUnlessStalled(ctx, caller, memoryBytes); err != nil {
		return toClientError(err)
	}
	defer s.c.dataTransferMemory.Release(caller, memoryBytes)

	event := ledger.CommitRequested{
		Fence: model.FenceFromProto(first.GetProof().GetFence()), Range: model.RangeFromProto(first.GetProof().GetRange()),
		Number: first.GetCommitNumber(), OffsetsHead: first.GetOffsetsHead(),
	}
	content := bufio.NewReader(&commitReader{stream: stream, unread: first.GetData()})
	if first.OffsetsBaseBytes != nil {
		event.OffsetsBase = make([]byte, baseBytes)
		if _, err := io.ReadFull(content, event.OffsetsBase); err != nil {
			return toClientError(err)
		}
	}
	if _, err := content.Peek(1); err == io.EOF {
		return rpc.Errorf(api.Invalid, "a commit needs results")
	} else if err != nil {
		return err
	}

	err = l.writeToQueue(ctx, queueWrite{
		job: id, queue: state.ResultsQueue, content: content,
		check: func() *ledger.Response { return l.ledger.CheckCommit(event) },
		apply: func(data *workpb.Output) *ledger.Response {
			event.Data = data
			return l.applyEvent(event)
		},
		explain: l.explainCommitResponse,
	})
	if err != nil {
		return err
	}
	return stream.SendAndClose(&workpb.CommitResultsResponse{})
}

// explainCommitResponse returns the error for a commit that the ledger refuses, or nil. It runs on the event loop.
func (l *leader) explainCommitResponse(response *ledger.Response) error {
	switch response.Code {
	case ledger.ResponseDriverReplaced:
		return rpc.Errorf(api.Stale, "job %s has ended, or has another driver", l.idCodec.format(response.Job))
	case ledger.ResponseQueueFull:
		unconfirmed := l.ledger.State().Job(response.Job).StreamResults.Len()
		return rpc.Errorf(api.Full, "%s of the stream's results are unconfirmed", resources.FormatMemory(unconfirmed))
	}
	return l.refusalToError(response)
}

// commitReader reads the data of a commit's messages. It returns io.EOF only if the worker has sent all of them.
type commitReader struct {
	stream workpb.StreamService_CommitResultsServer
	unread []byte
}

func (r *commitReader) Read(p []byte) (int, error) {
	for len(r.unread) == 0 {
		message, err := r.stream.Recv()
		if err != nil {
			return 0, err
		}
		r.unread = message.GetData()
	}
	n := copy(p, r.unread)
	r.unread = r.unread[n:]
	return n, nil
}
