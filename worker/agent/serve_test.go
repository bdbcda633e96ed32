package agent_test

import (
	"context"
	"errors"
	"io"
	"runtime"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/engine/processors/function"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/worker/agent"
)

// fakeFunctionService hands its streams to the test.
type fakeFunctionService struct {
	workpb.UnimplementedFunctionServiceServer
	streams chan *servedStream
}

// servedStream is the leader's end of a stream.
type servedStream struct {
	workpb.FunctionService_ServeServer
	end chan error
}

func (f *fakeFunctionService) Serve(stream workpb.FunctionService_ServeServer) error {
	s := &servedStream{stream, make(chan error, 1)}
	select {
	case f.streams <- s:
	case <-stream.Context().Done():
	}
	select {
	case err := <-s.end:
		return err
	case <-stream.Context().Done():
		return nil
	}
}

// sendBundle sends items with the IDs 1, 2 and so on.
func (s *servedStream) sendBundle(items ...string) {
	bundle := &workpb.CallBundle{}
	for i, item := range items {
		bundle.Items = append(bundle.Items, &workpb.CallItem{Id: uint64(i + 1), Data: []byte(item)})
	}
	must.Do(s.Send(&workpb.ServeResponse{Bundles: []*workpb.CallBundle{bundle}}))
}

// receiveOutcomes reads messages until it has n outcomes, and returns the credit of the last message too.
func (s *servedStream) receiveOutcomes(t *testing.T, n int) (outcomes []*workpb.ItemOutcome, credit uint32) {
	t.Helper()
	for len(outcomes) < n {
		request := must.Get(s.Recv())
		if credit > 0 || request.GetLoads() > 0 || proto.Size(request) > callspec.MaxBytes {
			t.Errorf("got early credit (%d), loads (%d) or too many bytes (%d)", credit, request.GetLoads(), proto.Size(request))
		}
		outcomes = append(outcomes, request.GetOutcomes()...)
		credit = request.GetCredit()
	}
	return outcomes, credit
}

// servingWorker is an attached worker with two slots and the function "f".
type servingWorker struct {
	*testWorker
	coordinator *fakeCoordinator
	// The item "wait" sends to started, and then receives from proceed.
	started, proceed chan struct{}
}

func startServingWorker(t *testing.T) (*servingWorker, *servedStream) {
	w := &servingWorker{started: make(chan struct{}), proceed: make(chan struct{})}
	f := function.Map("f", func(_ context.Context, item string, emit func(string)) error {
		switch item {
		case "wait":
			w.started <- struct{}{}
			<-w.proceed
		case "large":
			item = strings.Repeat("x", 2<<20)
		case "huge":
			item = strings.Repeat("x", callspec.MaxBytes)
		case "binary error":
			return errors.New("\xff" + strings.Repeat("x", 5<<20))
		case "goexit":
			runtime.Goexit()
		case "never":
			t.Error("an item has started that should not")
		}
		emit(item)
		return nil
	})
	w.coordinator, w.testWorker = startWorker(t, func(c *agent.Config) {
		c.Functions = must.Get(function.NewRegistry(f))
		c.OnlyForUsers = []string{"anna"}
	})
	awaitRequest(t, w.coordinator, matchAttach)
	w.coordinator.responses <- attachedResponse()

	stream := <-w.coordinator.functions.streams
	offer := &workpb.FunctionOffer{Worker: "w1", Function: "f", MaxItems: callspec.MaxItems, OnlyFor: []string{"anna"}}
	if got, want := must.Get(stream.Recv()), (&workpb.ServeRequest{Offer: offer, Credit: 2, Loads: 1}); !proto.Equal(got, want) {
		t.Errorf("the first message is %v, want %v", got, want)
	}
	return w, stream
}

func TestServe_KeepsMessagesWithinLimits(t *testing.T) {
	w, stream := startServingWorker(t)
	defer w.stop()
	stream.sendBundle("large", "large", "huge", "binary error", "large", "goexit", "never")
	got, credit := stream.receiveOutcomes(t, 7)
	if credit != 1 {
		t.Errorf("the last outcomes came with the credit %d", credit)
	}
	for i, want := range []string{"", "", "more than 3 MiB", "failed: \uFFFDxxx", "", "Goexit", "Goexit"} {
		outcome := got[i].GetOutcome()
		hasValue := len(outcome.GetValues()) == 1
		if hasValue != (want == "") || !strings.Contains(outcome.GetFailure().GetMessage(), want) || got[i].GetIsLost() != (want == "Goexit") {
			t.Errorf("item %d: got %.200v, want the failure %q", i, got[i].String(), want)
		}
	}
}

func TestServe_ReportsEarlyAndSkipsCancelledItems(t *testing.T) {
	w, stream := startServingWorker(t)
	defer w.stop()
	stream.sendBundle("first", "wait", "never", "last")
	<-w.started
	if _, credit := stream.receiveOutcomes(t, 1); credit != 0 {
		t.Error("a running bundle has returned its credit")
	}

	// The outcome of a second bundle shows that the worker has read the cancellations.
	second := &workpb.CallBundle{Items: []*workpb.CallItem{{Id: 9}}}
	must.Do(stream.Send(&workpb.ServeResponse{Cancelled: []uint64{1, 2, 3}, Bundles: []*workpb.CallBundle{second}}))
	stream.receiveOutcomes(t, 1)
	close(w.proceed)
	if got, _ := stream.receiveOutcomes(t, 3); got[0].GetOutcome() == nil || got[1].GetOutcome() != nil || got[2].GetOutcome() == nil {
		t.Errorf("got %v, want only the third item to be skipped", got)
	}
}

func TestServe_BundleOfEarlierStreamKeepsItsCredit(t *testing.T) {
	for name, endStream := range map[string]func(*testing.T, *servingWorker, *servedStream){
		"broken stream": func(_ *testing.T, _ *servingWorker, s *servedStream) { s.end <- errors.New("broken") },
		"new session": func(t *testing.T, w *servingWorker, _ *servedStream) {
			w.coordinator.endSession <- nil
			awaitRequest(t, w.coordinator, matchAttach)
			w.coordinator.responses <- attachedResponse()
		},
	} {
		t.Run(name, func(t *testing.T) {
			w, stream := startServingWorker(t)
			defer w.stop()
			stream.sendBundle("wait", "never")
			<-w.started
			endStream(t, w, stream)

			stream = <-w.coordinator.functions.streams
			if got := must.Get(stream.Recv()); got.GetOffer() == nil || got.GetCredit() != 1 || got.GetLoads() != 0 {
				t.Errorf("the new stream begins with %v", got)
			}
			close(w.proceed)
			if got := must.Get(stream.Recv()); !proto.Equal(got, &workpb.ServeRequest{Credit: 1}) {
				t.Errorf("got %v, want only the old bundle's credit", got)
			}
		})
	}
}

func TestServe_DrainFinishesRunningItemAndHandsBackOthers(t *testing.T) {
	w, stream := startServingWorker(t)
	stream.sendBundle("wait", "never")
	<-w.started
	w.Drain(time.Hour)
	awaitRequest(t, w.coordinator, func(r *workpb.SessionRequest) (bool, bool) { return true, r.GetIsDraining() })
	close(w.proceed)

	got, credit := stream.receiveOutcomes(t, 2)
	if len(got[0].GetOutcome().GetValues()) != 1 || got[1].GetOutcome() != nil || credit != 0 {
		t.Errorf("got %v and the credit %d", got, credit)
	}
	if _, err := stream.Recv(); err != io.EOF {
		t.Errorf("got %v, want the worker to close the stream and wait", err)
	}
	stream.end <- nil
	must.OK(t, <-w.runResult)
}
