package calls

import (
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/callspec"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// This file keeps a call's outcomes within the size of a response. It does so whenever one arrives, so that a call never
// holds more than that.

const (
	// outcomeFramingBytes is allowed for each outcome on top of callspec.MaxBytes, so that a function can return as many
	// bytes as the largest request has.
	outcomeFramingBytes = 16
	// shortFailureTextBytes is the length of the message and of the detail in a shortened failure.
	shortFailureTextBytes = 500
	// maxShortFailureBytes is the size of a shortened failure. A response has room for callspec.MaxItems of them.
	maxShortFailureBytes = 2*shortFailureTextBytes + 64
)

// addOutcome records an item's outcome. If the response becomes too large, it first shortens the failures, because
// their tracebacks are worth less than a value, and then replaces the largest values with failures.
func (c *Call) addOutcome(it *item, outcome *pb.CallOutcome) {
	if outcome.GetFailure() != nil {
		outcome = &pb.CallOutcome{Failure: protocol.TruncateFailure(outcome.GetFailure())}
	}
	outcome.IsCrowdedOut = false // a worker must not make clients repeat an item
	c.setOutcome(it, outcome)

	for c.outcomeBytes > callspec.MaxBytes+outcomeFramingBytes*int64(len(c.items)) {
		victim := c.findOutcomeToShrink()
		large := c.Outcomes[victim.index]
		c.setOutcome(victim, &pb.CallOutcome{Failure: shortFailure(large), IsCrowdedOut: large.GetFailure() == nil && len(c.items) > 1})
	}
}

func (c *Call) setOutcome(it *item, outcome *pb.CallOutcome) {
	size := proto.Size(outcome)
	c.outcomeBytes += int64(size - it.outcomeBytes)
	it.outcomeBytes = size
	c.Outcomes[it.index] = outcome
}

// findOutcomeToShrink returns the last item with a long failure, or else the item with the largest outcome.
func (c *Call) findOutcomeToShrink() *item {
	largest := &c.items[len(c.items)-1]
	for i := len(c.items) - 1; i >= 0; i-- {
		it := &c.items[i]
		if it.outcomeBytes > maxShortFailureBytes && c.Outcomes[i].GetFailure() != nil {
			return it
		}
		if it.outcomeBytes > largest.outcomeBytes {
			largest = it
		}
	}
	return largest
}

// shortFailure returns the failure that replaces an outcome for which a response has no room.
func shortFailure(outcome *pb.CallOutcome) *pb.Failure {
	if f := outcome.GetFailure(); f != nil {
		return &pb.Failure{
			Message:    protocol.Truncate(f.GetMessage(), shortFailureTextBytes),
			Detail:     protocol.TruncateToTail(f.GetDetail(), shortFailureTextBytes),
			ExitStatus: f.GetExitStatus(),
		}
	}

	size := 0
	for _, value := range outcome.GetValues() {
		size += len(value)
	}
	return newFailure("the item's result has %d bytes, and doesn't fit into the %d MiB of its call's response: "+
		"send fewer items in each call, or return smaller values", size, callspec.MaxBytes>>20)
}

func newFailure(format string, args ...any) *pb.Failure {
	return &pb.Failure{Message: fmt.Sprintf(format, args...), ExitStatus: -1}
}
