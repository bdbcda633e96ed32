package agent

import (
	"context"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/internal/contract/callspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// streamState is the state of one Serve stream. The mutex of its functionServer guards it.
type streamState struct {
	// isCancelledByID has an entry for each item without an outcome.
	isCancelledByID map[uint64]bool
	unsentOutcomes  []sizedOutcome
	unsentCredit    int
	runningCount    int // the running bundles of this stream
	writerWakeups   chan struct{}
}

// sizedOutcome is an outcome with the number of bytes that it adds to a message.
type sizedOutcome struct {
	*workpb.ItemOutcome
	bytes int
}

func (s *streamState) wakeWriter() {
	select {
	case s.writerWakeups <- struct{}{}:
	default:
	}
}

// serveStream opens a stream, and runs the bundles that arrive on it. It returns the error that has ended the stream.
func (s *functionServer) serveStream(ctx context.Context, conn grpc.ClientConnInterface) error {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := workpb.NewFunctionServiceClient(conn).Serve(ctx)
	if err != nil {
		return err
	}

	state := &streamState{isCancelledByID: map[uint64]bool{}, writerWakeups: make(chan struct{}, 1)}
	s.mu.Lock()
	state.unsentCredit = s.callable.CallTraits().Concurrency - s.runningCount
	s.stream = state
	s.mu.Unlock()
	writerDone := make(chan struct{})
	go func() {
		defer close(writerDone)
		s.writeRequests(ctx, stream, state)
	}()

	for {
		var response *workpb.ServeResponse
		if response, err = stream.Recv(); err != nil {
			break
		}
		s.handleResponse(state, response)
	}

	s.mu.Lock()
	s.stream = nil
	s.mu.Unlock()
	cancel()
	<-writerDone
	return err
}

// writeRequests sends the offer, and then whatever accumulates. It leaves the stream's errors to the reader, which
// receives their cause.
func (s *functionServer) writeRequests(ctx context.Context, stream workpb.FunctionService_ServeClient, state *streamState) {
	offer := s.offer
	drainAcked := s.drainAckedCtx.Done()
	for {
		request, hasDrained := s.takeRequest(state)
		if offer != nil || request.Credit > 0 || len(request.Outcomes) > 0 {
			loads := s.totalLoads()
			request.Loads = uint32(loads - s.reportedLoads)
			request.Offer = offer
			if err := stream.Send(request); err != nil {
				return
			}
			s.reportedLoads = loads
			offer = nil
		}
		if hasDrained {
			_ = stream.CloseSend() // it never fails
			return
		}

		select {
		case <-state.writerWakeups:
		case <-drainAcked:
			drainAcked = nil
		case <-ctx.Done():
			return
		}
	}
}

// takeRequest removes and returns the next message, which may be empty. It also reports whether this is the last message
// of a draining worker.
func (s *functionServer) takeRequest(state *streamState) (_ *workpb.ServeRequest, hasDrained bool) {
	s.mu.Lock()
	defer s.mu.Unlock()

	request := &workpb.ServeRequest{Outcomes: make([]*workpb.ItemOutcome, 0, len(state.unsentOutcomes))}
	bytes := 0
	for i, outcome := range state.unsentOutcomes {
		bytes += outcome.bytes
		if bytes > callspec.MaxBytes && i > 0 {
			// The credit waits for the remaining outcomes, so that they can't pile up behind a slow connection.
			clear(state.unsentOutcomes[:i])
			state.unsentOutcomes = state.unsentOutcomes[i:]
			state.wakeWriter()
			return request, false
		}
		request.Outcomes = append(request.Outcomes, outcome.ItemOutcome)
	}
	clear(state.unsentOutcomes)
	state.unsentOutcomes = state.unsentOutcomes[:0]

	if s.drainCtx.Err() != nil {
		return request, state.runningCount == 0 && s.drainAckedCtx.Err() != nil
	}
	request.Credit = uint32(state.unsentCredit)
	state.unsentCredit = 0
	return request, false
}

// totalLoads returns how often the function has been loaded. A Go function is loaded once, with the binary.
func (s *functionServer) totalLoads() int64 {
	if counter, ok := s.callable.(interface{ Loads() int64 }); ok {
		return counter.Loads()
	}
	return 1
}
