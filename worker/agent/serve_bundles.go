package agent

import (
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// outcomeFramingBytes is the most that an ItemOutcome adds to the size of its CallOutcome in a message.
const outcomeFramingBytes = 24

// runningBundle is a bundle that a function is working on. The mutex of its server guards it.
type runningBundle struct {
	*workpb.CallBundle
	server          *functionServer
	stream          *streamState
	unansweredCount int
	// lastOutcomes wait for the function to return, so that they share a message with the bundle's credit.
	lastOutcomes []sizedOutcome
}

// handleResponse starts the bundles in a message from the leader, and notes its cancellations.
func (s *functionServer) handleResponse(stream *streamState, response *workpb.ServeResponse) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, bundle := range response.GetBundles() {
		for _, item := range bundle.GetItems() {
			stream.isCancelledByID[item.GetId()] = false
		}
		s.runningCount++
		stream.runningCount++
		b := &runningBundle{CallBundle: bundle, server: s, stream: stream, unansweredCount: len(bundle.GetItems())}
		s.runningBundles.Go(b.run)
	}
	for _, id := range response.GetCancelled() {
		if _, isUnanswered := stream.isCancelledByID[id]; isUnanswered {
			stream.isCancelledByID[id] = true
		}
	}
}

func (b *runningBundle) run() {
	defer b.finish() // also after runtime.Goexit
	bundle := processor.CallBundle{CallBundle: b.CallBundle, IsCancelled: b.isCancelled, Report: b.report}
	b.server.callable.RunBundle(b.server.workerCtx, bundle)
}

// isCancelled reports whether an item must not start, because its caller has gone or another worker is to run it.
func (b *runningBundle) isCancelled(id uint64) bool {
	s := b.server
	s.mu.Lock()
	defer s.mu.Unlock()
	return b.stream != s.stream || b.stream.isCancelledByID[id] || s.drainCtx.Err() != nil
}

// report queues outcomes for the leader.
func (b *runningBundle) report(outcomes ...*workpb.ItemOutcome) {
	s := b.server
	sized := make([]sizedOutcome, len(outcomes))
	for i, outcome := range outcomes {
		sized[i] = limitOutcome(outcome, s.offer.GetFunction())
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	for _, outcome := range outcomes {
		delete(b.stream.isCancelledByID, outcome.GetId())
	}
	b.unansweredCount -= len(outcomes)
	switch {
	case b.stream != s.stream:
	case s.workerCtx.Err() != nil: // the end of its context may have failed the function, which is not the item's fault
	case b.unansweredCount == 0:
		b.lastOutcomes = append(b.lastOutcomes, sized...)
	default:
		b.stream.unsentOutcomes = append(b.stream.unsentOutcomes, sized...)
		b.stream.wakeWriter()
	}
}

// limitOutcome makes sure that an outcome can be sent, because a message that is too large or has invalid UTF-8 would
// break the stream for all items.
func limitOutcome(item *workpb.ItemOutcome, function string) sizedOutcome {
	if outcome := item.GetOutcome(); outcome.GetFailure() != nil {
		outcome.Failure = protocol.TruncateFailure(outcome.GetFailure())
	}
	bytes := proto.Size(item.GetOutcome())
	if bytes > callspec.MaxBytes {
		failure := processor.Fatal("function %s returned more than %d MiB for the item; return a reference to the data instead, or use a job",
			function, callspec.MaxBytes>>20)
		item.Outcome = &pb.CallOutcome{Failure: failure.Detail}
		bytes = proto.Size(item.GetOutcome())
	}
	return sizedOutcome{item, bytes + outcomeFramingBytes}
}

// finish queues the bundle's last outcomes, and gives its credit to the current stream.
func (b *runningBundle) finish() {
	s := b.server
	s.mu.Lock()
	defer s.mu.Unlock()
	if b.unansweredCount > 0 && s.workerCtx.Err() == nil {
		b.lastOutcomes = b.loseUnansweredItems()
	}

	s.runningCount--
	s.hasFinishedBundle = true
	b.stream.runningCount--
	if b.stream == s.stream {
		b.stream.unsentOutcomes = append(b.stream.unsentOutcomes, b.lastOutcomes...)
	}
	if s.stream != nil {
		s.stream.unsentCredit++
		s.stream.wakeWriter()
	}
}

// loseUnansweredItems treats a function that has ended its goroutine like one that has crashed its process, so that the
// leader finds the item that is to blame.
func (b *runningBundle) loseUnansweredItems() (lost []sizedOutcome) {
	function := b.server.offer.GetFunction()
	failure := processor.Fatal("function %s called runtime.Goexit, as t.Fatal does: return an error instead", function)
	for _, item := range b.GetItems() {
		if _, isUnanswered := b.stream.isCancelledByID[item.GetId()]; isUnanswered {
			delete(b.stream.isCancelledByID, item.GetId())
			outcome := &workpb.ItemOutcome{Id: item.GetId(), IsLost: true, Outcome: &pb.CallOutcome{Failure: failure.Detail}}
			lost = append(lost, limitOutcome(outcome, function))
		}
	}
	return lost
}
