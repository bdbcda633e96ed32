package coordinator

import (
	"context"
	"errors"
	"io"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/admission"
	"github.com/millrace/millrace/coordinator/internal/calls"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file has the two ends of a call to a deployed function: Call for clients, and Serve for workers. Package calls
// explains what happens between them. Neither waits for the event loop or the log, so calls continue while the store
// fails. A deposed leader may answer a call, because calls change no state.

// Limits for a call and for a worker's offer.
const (
	maxFunctionNameBytes = 255
	maxOnlyForUsers      = 10_000
)

// Call passes items to a function, and waits for their outcomes.
func (s *jobService) Call(ctx context.Context, r *pb.CallRequest) (*pb.CallResponse, error) {
	if err := checkCallRequest(r); err != nil {
		return nil, err
	}
	caller, err := identifySubmitter(ctx, r.GetUser())
	if err != nil {
		return nil, err
	}
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return nil, err
	}

	ended := make(chan struct{})
	call := &calls.Call{Request: r, User: caller.user, OnEnd: func() { close(ended) }}
	l.callRouter.step(func(router *calls.Router, now model.Time) { router.Submit(now, call) })
	defer l.callRouter.step(func(router *calls.Router, now model.Time) { router.Release(now, call) })

	select {
	case <-ended:
	case <-l.leaderTermCtx.Done():
		return nil, toClientError(context.Cause(l.leaderTermCtx))
	case <-ctx.Done():
		return nil, toClientError(context.Cause(ctx))
	}
	if call.Refusal != nil {
		return nil, l.callRefusalToError(call.Refusal)
	}

	// The router accounts for the outcomes until the call is released, and so also while they wait for this reservation.
	response := &pb.CallResponse{Outcomes: call.Outcomes}
	if err := admission.ReserveMemoryIfResponseIsLarge(ctx, proto.Size(response)); err != nil {
		return nil, err
	}
	return response, nil
}

func checkCallRequest(r *pb.CallRequest) error {
	size := 0
	for _, item := range r.GetItems() {
		size += len(item)
	}

	switch {
	case r.GetFunction() == "" || len(r.GetFunction()) > maxFunctionNameBytes:
		return rpc.InvalidFieldf("function", "the function's name has %d bytes; it must have 1 to %d", len(r.GetFunction()), maxFunctionNameBytes)
	case len(r.GetItems()) > callspec.MaxItems:
		return rpc.InvalidFieldf("items", "the call has %d items, and at most %d are allowed: divide them among several calls", len(r.GetItems()), callspec.MaxItems)
	case size > callspec.MaxBytes:
		return rpc.InvalidFieldf("items", "the call's items have %d bytes, and at most %d are allowed: %s", size, callspec.MaxBytes, admission.OversizedCallAdvice)
	case pb.ValueEncoding_name[int32(r.GetEncoding())] == "":
		return rpc.InvalidFieldf("encoding", "the encoding %d is unknown to this coordinator: use bytes, text or JSON", r.GetEncoding())
	}
	if len(r.GetWorkerLabels()) > 0 {
		if err := checkLabels(&workpb.Attach{Labels: r.GetWorkerLabels()}); err != nil {
			return rpc.InvalidFieldf("worker_labels", "the call's worker labels: %v", err)
		}
	}
	return checkKeyAndUser("", r.GetUser())
}

func (l *leader) callRefusalToError(refusal *calls.Refusal) error {
	code := api.Unavailable
	switch refusal.Kind {
	case calls.NotOffered:
		code = api.NotFound
	case calls.Invalid:
		code = api.Invalid
	case calls.Forbidden:
		code = api.Forbidden
	case calls.Overloaded:
		return rpc.TryAgainErrorf("%s", refusal.Message)
	case calls.Impaired:
		// Prefer the error that other requests get, because it may name the new leader.
		if cause := context.Cause(l.healthyPeriod.Load().ctx); cause != nil {
			return toClientError(cause)
		}
	}
	return rpc.Errorf(code, "%s", refusal.Message)
}

// functionService passes calls to workers.
type functionService struct {
	workpb.UnimplementedFunctionServiceServer
	c *Coordinator
}

// Serve serves one function of one worker, until the stream, the worker's session or the leader's term ends.
func (s *functionService) Serve(stream workpb.FunctionService_ServeServer) error {
	l, err := s.c.requireLeader(stream.Context())
	if err != nil {
		return err
	}
	serve := func(ctx context.Context) error { return l.serveFunction(ctx, stream) }
	return l.runHandlersUntilOneReturns(stream.Context(), l.leaderTermCtx, serve)
}

func (l *leader) serveFunction(ctx context.Context, stream workpb.FunctionService_ServeServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	if err := checkFunctionOffer(first.GetOffer()); err != nil {
		return err
	}

	peer, _ := identity.PeerFromContext(ctx)
	changed := make(chan struct{}, 1)
	var routed *calls.Stream
	var refusal *calls.Refusal
	l.callRouter.step(func(router *calls.Router, now model.Time) {
		routed, refusal = router.OpenStream(now, first.GetOffer(), peer.Name, func() { trySignal(changed) })
	})
	if refusal != nil {
		return l.callRefusalToError(refusal)
	}
	defer l.callRouter.step(func(router *calls.Router, now model.Time) { router.CloseStream(now, routed) })

	return l.runHandlersUntilOneReturns(ctx, l.leaderTermCtx,
		func(context.Context) error { return l.receiveOutcomes(stream, routed, first) },
		func(ctx context.Context) error { return l.sendBundles(ctx, stream, routed, changed) })
}

func checkFunctionOffer(offer *workpb.FunctionOffer) error {
	switch {
	case offer == nil:
		return rpc.Errorf(api.Invalid, "the first message of Serve must have an offer")
	case len(offer.GetWorker()) > maxNameBytes || len(offer.GetFunction()) > maxFunctionNameBytes:
		return rpc.Errorf(api.Invalid, "a worker's name has at most %d bytes, and a function's name at most %d", maxNameBytes, maxFunctionNameBytes)
	}
	if err := checkListLimits("users in --only-for", offer.GetOnlyFor(), maxOnlyForUsers, maxNameBytes); err != nil {
		return rpc.Errorf(api.Invalid, "worker %s: %v", offer.GetWorker(), err)
	}
	return nil
}

// receiveOutcomes passes a worker's messages to the router, beginning with one that has already been received.
func (l *leader) receiveOutcomes(stream workpb.FunctionService_ServeServer, routed *calls.Stream, request *workpb.ServeRequest) error {
	for {
		l.callRouter.step(func(router *calls.Router, now model.Time) { router.Receive(now, routed, request) })

		var err error
		request, err = stream.Recv()
		if errors.Is(err, io.EOF) {
			return nil
		}
		if err != nil {
			return err
		}
	}
}

// sendBundles sends the router's messages to a worker. It doesn't hold the lock while it sends, so a slow worker delays
// no other.
func (l *leader) sendBundles(
	ctx context.Context, stream workpb.FunctionService_ServeServer, routed *calls.Stream, changed <-chan struct{},
) error {
	for {
		select {
		case <-changed:
		case <-ctx.Done():
			return context.Cause(ctx)
		}

		var message *workpb.ServeResponse
		var isOpen bool
		l.callRouter.step(func(router *calls.Router, now model.Time) { message, isOpen = router.TakeMessage(now, routed) })
		if !isOpen {
			return rpc.Errorf(api.Unavailable, "the leader has lost touch with the worker, and has sent its items elsewhere: open a new stream")
		}
		if message == nil {
			continue
		}
		if err := stream.Send(message); err != nil {
			return err
		}
	}
}
