package agent

import (
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// This file makes the coordinator a stream's source, if clients append its input, and its sink, if the job names no
// other. The protocol is explained in coordinator/ledger/stream_queues.go.

// fullQueueRetryDelay is the pause before a call is repeated for which the coordinator had no room.
const fullQueueRetryDelay = 250 * time.Millisecond

// callStreamService makes a call to the leader. It repeats the call after a failover, and until the leader has room.
func (a *Agent) callStreamService(ctx context.Context, call func(workpb.StreamServiceClient) error) error {
	for hasWarned := false; ; hasWarned = true {
		err := a.dataConn.CallWithRetry(ctx, func(conn grpc.ClientConnInterface) error { return call(workpb.NewStreamServiceClient(conn)) })
		switch {
		case err == nil:
			return nil
		case ctx.Err() != nil:
			return context.Cause(ctx)
		case api.CodeOf(err) != api.Full:
			return api.AsError(err)
		case !hasWarned:
			a.logger.Warn("a stream is waiting for the coordinator", "reason", api.AsError(err).Message)
		}
		_ = sleep.For(ctx, fullQueueRetryDelay)
	}
}

// confirmDriverLease fails if the driver whose lease is in the context has been replaced.
func (a *Agent) confirmDriverLease(ctx context.Context) error {
	err := a.callStreamService(ctx, func(service workpb.StreamServiceClient) error {
		_, err := service.GetOffsets(ctx, &workpb.GetOffsetsRequest{Proof: remote.LeaseFromContext(ctx)})
		return err
	})
	if api.CodeOf(err) == api.Conflict { // the lease is valid, and the offsets are in another sink
		return nil
	}
	return err
}

// appendedInput returns the source of the stream to which a lease belongs.
func (a *Agent) appendedInput(lease *workpb.LeaseProof, spec *pb.Source) sources.Source {
	read := func(ctx context.Context, position int64, receive func(sources.InputMessage) error) error {
		request := &workpb.ReadInputRequest{Proof: lease, Position: position, SkipsDamage: spec.GetOnGap() == pb.Gap_GAP_SKIP}
		input := &inputReader{request: request, receive: receive}
		readOnce := func(service workpb.StreamServiceClient) error { return input.readOnce(ctx, service) }
		for input.endErr == nil {
			if err := a.callStreamService(ctx, readOnce); err != nil {
				return err
			}
		}
		if input.endErr == io.EOF {
			return nil
		}
		return input.endErr
	}
	return sources.Appended{Read: read}
}

// inputReader reads a stream's appended input, in as many calls as it takes.
type inputReader struct {
	request *workpb.ReadInputRequest // has the next position
	receive func(sources.InputMessage) error
	endErr  error // io.EOF at the end of the input, or an error that no further call can cure
}

// readOnce makes one call. It returns the call's error only if no data has arrived. A call that breaks later is simply
// made again, so that occasional failures don't add up in a stream that runs for months.
func (r *inputReader) readOnce(ctx context.Context, service workpb.StreamServiceClient) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := service.ReadInput(ctx, r.request)
	if err != nil {
		return err
	}

	for isFirst := true; r.endErr == nil; isFirst = false {
		message, err := stream.Recv()
		switch {
		case err == io.EOF:
			r.endErr = io.EOF
		case err != nil && note.InputDamaged.Is(api.AsError(err).Note):
			r.endErr = processor.FatalWithNote(api.AsError(err).Note)
		case err != nil && isFirst:
			return err
		case err != nil:
			return nil
		default:
			r.request.Position += int64(len(message.GetData())) + message.GetSkippedBytes()
			r.endErr = r.receive(sources.InputMessage{
				Text: message.GetData(), Append: message.GetAppend(), MayProducersBeWaiting: message.GetProducersMayWait(),
				SkippedBytes: message.GetSkippedBytes(), SkippedRecords: message.GetSkippedRecords(),
			})
		}
	}
	return nil
}

// coordinatorSink is the sink that keeps a stream's results for ReadResult. Its methods use the lease in their context.
type coordinatorSink struct {
	agent  *Agent
	format pb.Format

	lastCommitNumber uint64
	lastOffsetsBase  []byte
}

// Check accepts every job.
func (s *coordinatorSink) Check(context.Context) error { return nil }

// Fence returns the last committed offsets. The ledger has fenced the earlier drivers when it granted this lease.
func (s *coordinatorSink) Fence(ctx context.Context) ([]byte, error) { return s.LastOffsets(ctx) }

// LastOffsets returns the last committed offsets. The next commit succeeds only if they are still the last.
func (s *coordinatorSink) LastOffsets(ctx context.Context) ([]byte, error) {
	var last *workpb.GetOffsetsResponse
	err := s.agent.callStreamService(ctx, func(service workpb.StreamServiceClient) (err error) {
		last, err = service.GetOffsets(ctx, &workpb.GetOffsetsRequest{Proof: remote.LeaseFromContext(ctx)})
		return err
	})
	if api.CodeOf(err) == api.Conflict {
		return nil, errUnknownSink()
	}
	if err != nil {
		return nil, err
	}

	s.lastCommitNumber = last.GetCommitNumber()
	s.lastOffsetsBase = last.GetOffsetsBase()
	return sink.JoinOffsets(last.GetOffsetsHead(), last.GetOffsetsBase()), nil
}

// Commit sends the results as one complete file. It waits while too many earlier results are unconfirmed.
func (s *coordinatorSink) Commit(ctx context.Context, results *sink.EpochResults, offsets []byte) error {
	if results.IsEmpty() {
		return nil
	}
	head, base := sink.SplitOffsets(offsets)
	if len(base) > protocol.MaxOffsetsBaseBytes {
		return processor.Fatal("the stream follows too many files for the coordinator to keep its positions: " +
			"give the job a sink, such as sink.files (--output FOLDER)")
	}

	first := &workpb.CommitResultsRequest{Proof: remote.LeaseFromContext(ctx), CommitNumber: s.lastCommitNumber + 1, OffsetsHead: head}
	var data bytes.Buffer
	if !bytes.Equal(base, s.lastOffsetsBase) {
		first.OffsetsBaseBytes = new(int64(len(base)))
		data.Write(base)
	}
	if err := results.EncodeAsFile(ctx, s.format, &data); err != nil {
		return processor.Fatal("write the results: %v", err)
	}

	commit := func(service workpb.StreamServiceClient) error { return sendCommit(ctx, service, first, data.Bytes()) }
	if err := s.agent.callStreamService(ctx, commit); err != nil {
		return err
	}
	s.lastCommitNumber++
	s.lastOffsetsBase = base
	return nil
}

func sendCommit(ctx context.Context, service workpb.StreamServiceClient, first *workpb.CommitResultsRequest, data []byte) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := service.CommitResults(ctx)
	if err != nil {
		return err
	}

	messages := []*workpb.CommitResultsRequest{first}
	for chunk := range slices.Chunk(data, protocol.MaxRequestChunkBytes) {
		messages = append(messages, &workpb.CommitResultsRequest{Data: chunk})
	}
	for _, message := range messages {
		if err := stream.Send(message); errors.Is(err, io.EOF) {
			break // the coordinator has answered already
		} else if err != nil {
			return err
		}
	}
	_, err = stream.CloseAndRecv()
	return err
}

// Close does nothing, because the connection belongs to the worker.
func (s *coordinatorSink) Close() error { return nil }

func errUnknownSink() error {
	return processor.Ineligible("this worker can't write to the job's sink: upgrade it to the coordinator's version")
}
