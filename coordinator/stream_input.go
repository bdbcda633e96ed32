package coordinator

import (
	"bytes"
	"context"
	"crypto/sha256"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/contract/rpc"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file serves both ends of a stream's input queue: producers append to it, and the stream's planner and driver read
// it.

const (
	maxProducerNameBytes = 200
	// noInputReportInterval is how often a reader of the input is told that nothing has arrived.
	noInputReportInterval = 100 * time.Millisecond
	// producerReconnectTime is how long producers may need to find a new leader. A client takes 15 seconds to notice that
	// the old one's host has stopped.
	producerReconnectTime = 30 * time.Second
	// producerRetryTime is how long a producer may need to repeat an append that was refused.
	producerRetryTime = 5 * time.Second
)

// Append adds a producer's records to a stream's input, and replies once they are durable.
func (s *jobService) Append(ctx context.Context, r *pb.AppendRequest) (*pb.AppendResponse, error) {
	if err := checkAppend(r); err != nil {
		return nil, err
	}
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionModify)
	if err != nil {
		return nil, err
	}

	if len(r.GetData()) == 0 && !r.GetLast() {
		return runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (*pb.AppendResponse, error) {
			if !job.Settings.TakesAppends {
				return nil, l.explainAppendResponse(r, &ledger.Response{Code: ledger.ResponseTakesNoAppends, Job: id})
			}
			return &pb.AppendResponse{Position: job.Producer(r.GetProducer()).GetPosition()}, nil
		})
	}

	event := ledger.AppendRequested{
		Job: id, From: r.GetFromPosition(), HasData: len(r.GetData()) > 0, IsLast: r.GetLast(),
		Producer: &facts.Producer{Name: r.GetProducer(), Position: r.GetToPosition(), RequestHash: hashAppend(r)},
	}
	write := queueWrite{
		job: id, queue: state.InputQueue,
		check: func() *ledger.Response { return l.ledger.CheckAppend(event) },
		apply: func(data *workpb.Output) *ledger.Response {
			event.Data = data
			return l.applyEvent(event)
		},
		explain: func(response *ledger.Response) error { return l.explainAppendResponse(r, response) },
	}
	if event.HasData {
		write.content = bytes.NewReader(r.GetData())
		write.infoFrame = encodeAppendInfo(r)
	}

	if err := l.writeToQueue(ctx, write); api.CodeOf(err) == api.Full {
		return nil, l.refuseAppend(ctx, id, api.AsError(err).Message)
	} else if err != nil {
		return nil, err
	}
	return &pb.AppendResponse{Position: r.GetToPosition()}, nil
}

// refuseAppend returns the error for an append that has no room, and remembers that a producer is waiting.
func (l *leader) refuseAppend(ctx context.Context, id model.JobID, reason string) error {
	refusal := note.StreamInputFull.New("reason", reason)
	return l.checkOnEventLoop(ctx, func() error {
		if entry, err := l.lookUpJobEntry(id); err == nil {
			entry.appendRefusal = refusal
			entry.producersWaitUntil = l.now.Add(producerRetryTime)
		}
		return &api.Error{Code: api.Full, Message: refusal.GetText(), Note: refusal, RetryAfter: rpc.RetryDelay}
	})
}

// mayProducersBeWaiting reports whether a stream's producers may have records that they can't append, because they
// were refused or have yet to find this leader. The input then isn't idle, and windows must not close by the wall clock.
// It runs on the event loop.
func (l *leader) mayProducersBeWaiting(id model.JobID) bool {
	isAfterFailover := id <= l.lastInheritedJob && l.now < l.termStartedAt.Add(producerReconnectTime)
	return isAfterFailover || l.now < l.getOrCreateJobEntry(id).producersWaitUntil
}

func checkAppend(r *pb.AppendRequest) error {
	data := r.GetData()
	from, to := r.GetFromPosition(), r.GetToPosition()
	switch {
	case r.GetProducer() == "" || len(r.GetProducer()) > maxProducerNameBytes:
		return rpc.InvalidFieldf("producer", "producer has %d bytes; it must be a name of 1 to %d bytes that stays the same when the producer restarts",
			len(r.GetProducer()), maxProducerNameBytes)
	case len(data) > api.MaxAppendBytes:
		return rpc.InvalidFieldf("data", "data has %d bytes; at most %d are allowed, so divide the records among several calls. "+
			"For a single record that is longer, send its beginning and set truncated", len(data), api.MaxAppendBytes)
	case len(data) > 0 && data[len(data)-1] != '\n':
		return rpc.InvalidFieldf("data", "data must be whole lines, but doesn't end in a newline: keep the incomplete line for the next call")
	case len(data) > 0 && to <= from, r.GetLast() && to < from:
		return rpc.InvalidFieldf("to_position", "to_position is %d, and from_position is %d; the position must increase with each append", to, from)
	}
	return nil
}

// hashAppend returns the hash by which a repeated append is recognized.
func hashAppend(r *pb.AppendRequest) []byte {
	h := sha256.New()
	fmt.Fprintln(h, r.GetFromPosition(), r.GetToPosition(), r.GetLast())
	h.Write(r.GetData())
	if r.GetTruncated() {
		h.Write([]byte{0}) // no data ends like this
	}
	return h.Sum(nil)
}

// explainAppendResponse returns the error for an append that the ledger refuses, or nil. It runs on the event loop.
func (l *leader) explainAppendResponse(r *pb.AppendRequest, response *ledger.Response) error {
	job := l.ledger.State().Job(response.Job)
	switch response.Code {
	case ledger.ResponseTakesNoAppends:
		return rpc.InvalidFieldf("id", "job %s takes no appends: submit a job with source.stdin and follow for that", r.GetId())
	case ledger.ResponseJobEnded:
		if view, err := l.buildJobView(job.ID); err == nil && view.GetState() == pb.JobState_JOB_STATE_FAILED {
			return rpc.Errorf(api.Conflict, "job %s has failed, so nothing was appended: retry it, or submit a new one. Its error: %s",
				r.GetId(), view.GetFailure().GetMessage())
		}
		return rpc.Errorf(api.Conflict, "job %s has ended (%s), so nothing was appended: retry the job if it was cancelled, or submit a new one",
			r.GetId(), formatEnum(job.ClientVisibleState()))
	case ledger.ResponseInputEnded:
		return rpc.Errorf(api.Conflict, "a producer has ended the input of job %s, so nothing was appended: submit a new job", r.GetId())
	case ledger.ResponseWrongPosition:
		return rpc.Errorf(api.Stale, "producer %q is at position %d, not %d, so nothing was appended: continue from there, "+
			"and check that no other process uses this name", r.GetProducer(), job.Producer(r.GetProducer()).GetPosition(), r.GetFromPosition())
	case ledger.ResponseTooManyProducers:
		return rpc.InvalidFieldf("producer", "job %s has %d producers already: let a restarted producer keep its name", r.GetId(), ledger.MaxProducers)
	case ledger.ResponseQueueFull:
		return rpc.Errorf(api.Full, "%s of input is not yet covered by a checkpoint", resources.FormatMemory(job.StreamInput.Len()))
	}
	return l.refusalToError(response)
}

// streamService serves the workers' side of a stream's queues.
type streamService struct {
	workpb.UnimplementedStreamServiceServer
	c *Coordinator
}

// authorizeLease checks that this cluster has granted a lease to the caller, and returns the leader and the lease's job.
func (s *streamService) authorizeLease(ctx context.Context, lease *workpb.LeaseProof) (*leader, model.JobID, error) {
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return nil, 0, err
	}
	isSigned := s.c.signerForCaller(ctx, lease.GetWorker()).hasValidSignature(lease)
	if !isSigned || model.FenceFromProto(lease.GetFence()).LogID != l.leaderTermFence.LogID {
		return nil, 0, rpc.Errorf(api.Forbidden, "a stream's data needs a lease of this cluster with a valid signature; all coordinators must have the same --lease-key-file")
	}
	return l, model.JobID(lease.GetRange().GetJob()), nil
}

// ReadInput sends a stream's input as it becomes durable.
func (s *streamService) ReadInput(r *workpb.ReadInputRequest, stream grpc.ServerStreamingServer[workpb.ReadInputResponse]) error {
	l, id, err := s.authorizeLease(stream.Context(), r.GetProof())
	if err != nil {
		return err
	}

	subscriber := newJobSubscriber(false)
	return l.serveJobStream(stream.Context(), id, l.watcherBudget, subscriber, func(ctx context.Context) error {
		// A driver stops reading while it waits for a commit. So the memory that this call holds meanwhile must not come
		// from the worker's share, which the commit needs.
		stored, _ := l.jobOwners.Load(id)
		owner, _ := stored.(ownership)
		buffer := frameBuffer{budget: l.c.dataTransferMemory, caller: "the streams of " + owner.user}
		defer buffer.release()
		sender := &inputSender{
			l: l, job: id, lease: model.FenceFromProto(r.GetProof().GetFence()), skipsDamage: r.GetSkipsDamage(),
			buffer: &buffer, send: stream.Send, position: model.Position(r.GetPosition()),
		}

		for {
			buffer.release() // other streams may be waiting for the memory
			var hasEnded, mayProducersBeWaiting bool
			entries, err := runOnEventLoopUnthrottled(ctx, l, func() (entries []state.OutputSpan, err error) {
				entries, hasEnded, err = l.inputAt(id, sender.lease, sender.position)
				mayProducersBeWaiting = err == nil && l.mayProducersBeWaiting(id)
				return entries, err
			})
			switch {
			case err != nil:
				return err
			case len(entries) > 0:
				for _, entry := range entries {
					if err := sender.sendEntry(ctx, entry); err != nil {
						return err
					}
				}
				continue
			case hasEnded:
				return nil
			}

			if err := stream.Send(&workpb.ReadInputResponse{ProducersMayWait: mayProducersBeWaiting}); err != nil {
				return err
			}
			select {
			case <-subscriber.jobChanged:
			case <-time.After(noInputReportInterval):
			case <-ctx.Done():
				return context.Cause(ctx)
			}
		}
	})
}

// inputAt returns the next entries of a running stream's input, and whether a producer has ended that input. It runs on
// the event loop.
func (l *leader) inputAt(id model.JobID, lease model.Fence, at model.Position) (_ []state.OutputSpan, hasEnded bool, _ error) {
	job := l.ledger.State().Job(id)
	if job == nil || job.Phase.HasEnded() || !l.ledger.State().HasFactsRequiredByLease(lease) {
		return nil, false, rpc.Errorf(api.Stale, "job %s has ended", l.idCodec.format(id))
	}
	input := &job.StreamInput
	if at < input.Start || at > input.End {
		return nil, false, rpc.Errorf(api.Stale, "the input of job %s is kept from position %d to %d, so it can't be read from %d",
			l.idCodec.format(id), input.Start, input.End, at)
	}
	return input.EntriesFrom(at, maxPartsPerGroup), job.HasInputEnded, nil
}
