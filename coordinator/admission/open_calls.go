package admission

import (
	"context"
	"sync"

	"google.golang.org/grpc/peer"

	pb "github.com/millrace/millrace/api/millracev1"
)

// An open call is charged for its flow-control window, which its client may fill. A call that waits for a job has a
// single request, and gRPC reads its stream to the end together with that request. Its window then stays empty, so it
// is charged only watchCallBytes, and a caller can have thousands of such calls.
//
// After a failover, all of these calls arrive at once, long before their requests have been read. If each were charged
// for its window in the meantime, only a fifth of them would be admitted again. They are therefore charged the smaller
// amount from the start, and a connMeter accounts for what their windows can really contain, which is no more than the
// bytes that have arrived on their connection:
//
//  1. While a connection has such calls that wait for a read permit, each byte that it receives is charged to
//     Gate.unreadRequestMemory, up to the total size of their windows.
//  2. If that budget runs out, each of these calls is charged for its window after all, or else is refused.
//  3. Once a call has its permit, the permit covers its window. The request then decides what the call is charged.

// windowBytes is the part of openCallBytes that a call with an empty window doesn't need.
const windowBytes = openCallBytes - watchCallBytes

// These limit the requests that watchCallBytes covers. A submission may be larger, because it has only one goroutine.
const maxWatchRequestBytes, maxWaitingSubmissionBytes = 1 << 10, 16 << 10

// methodMayWaitForJob is the set of methods whose calls can wait for a job. Each of them has a single request.
var methodMayWaitForJob = map[string]bool{
	pb.JobService_SubmitJob_FullMethodName:  true,
	pb.JobService_WatchJob_FullMethodName:   true,
	pb.JobService_ReadResult_FullMethodName: true,
	pb.JobService_ReadLogs_FullMethodName:   true,
	pb.JobService_Call_FullMethodName:       true, // it waits for a function, in the same way
}

// callCharge is the memory that one open call has taken from Gate.openCallMemory.
type callCharge struct {
	budget *Budget
	caller string

	// These fields are set only if the call began without a charge for its window. Calling refuse ends untilRefused, which
	// is otherwise the call's context.
	meter        *connMeter
	untilRefused context.Context
	refuse       context.CancelCauseFunc

	mu    sync.Mutex
	bytes int64 // 0 once the call has ended
}

// chargeOpenCall charges a call to its caller until ctx ends.
func (g *Gate) chargeOpenCall(ctx context.Context, call *admittedCall) error {
	c := &callCharge{budget: g.openCallMemory, caller: call.caller, bytes: openCallBytes}
	if p, ok := peer.FromContext(ctx); ok && call.mayWaitForJob {
		if meter, isMetered := g.metersByLocalAddr.Load(p.LocalAddr); isMetered {
			c.meter = meter.(*connMeter)
			c.bytes = watchCallBytes
		}
	}
	if !c.budget.TryAcquire(c.caller, c.bytes) {
		return c.budget.ExhaustedError()
	}

	call.charge = c
	if c.meter != nil {
		c.untilRefused, c.refuse = context.WithCancelCause(ctx)
		c.meter.add(c)
	}
	context.AfterFunc(ctx, func() {
		if c.meter != nil {
			c.meter.remove(c)
		}
		c.tryResize(0)
	})
	return nil
}

// tryResize changes the charge of a call that has not ended. It returns false if the budget has no room for that.
func (c *callCharge) tryResize(bytes int64) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	switch {
	case c.bytes == 0 || c.bytes == bytes:
		return true
	case bytes < c.bytes:
		c.budget.Release(c.caller, c.bytes-bytes)
	default:
		if acquired := c.budget.TryAcquire(c.caller, bytes-c.bytes); !acquired {
			return false
		}
	}
	c.bytes = bytes
	return true
}

// adjustChargeToRequest decides whether a call of a method in methodMayWaitForJob really waits, and what it is charged.
// A call to a deployed function is charged for its request, whatever the size, and needs no read permit after that.
func (c *admittedCall) adjustChargeToRequest(request any, requestBytes int64) error {
	isSmall := requestBytes <= maxWatchRequestBytes
	if r, isSubmission := request.(*pb.SubmitJobRequest); isSubmission {
		c.mayWaitForJob = r.GetWait().AsDuration() > 0 && requestBytes <= maxSmallMessageBytes
		isSmall = c.mayWaitForJob && requestBytes <= maxWaitingSubmissionBytes
	}

	bytes := int64(openCallBytes)
	if _, isFunctionCall := request.(*pb.CallRequest); isFunctionCall {
		bytes = watchCallBytes + requestBytes
	} else if isSmall {
		bytes = watchCallBytes
	}
	if resized := c.charge.tryResize(bytes); !resized {
		return c.charge.budget.ExhaustedError()
	}
	return nil
}

// connMeter accounts for the windows of one connection's calls that wait for a read permit, and are not charged for a
// window of their own. All calls of a connection have the same caller.
type connMeter struct {
	budget *Budget

	mu           sync.Mutex
	caller       string
	calls        map[*callCharge]struct{}
	chargedBytes int64
}

func (m *connMeter) add(c *callCharge) {
	m.mu.Lock()
	defer m.mu.Unlock()
	m.caller = c.caller
	m.calls[c] = struct{}{}
}

// remove stops metering a call. It may be called repeatedly.
func (m *connMeter) remove(c *callCharge) {
	m.mu.Lock()
	defer m.mu.Unlock()
	delete(m.calls, c)
	m.releaseExcess()
}

// releaseExcess releases the bytes that can't be in the windows of the remaining calls.
func (m *connMeter) releaseExcess() {
	if excess := m.chargedBytes - int64(len(m.calls))*windowBytes; excess > 0 {
		m.budget.Release(m.caller, excess)
		m.chargedBytes -= excess
	}
}

// recordReceived accounts for bytes that the connection has received, before gRPC puts them into a window.
func (m *connMeter) recordReceived(n int) {
	m.mu.Lock()
	defer m.mu.Unlock()
	added := min(int64(n), int64(len(m.calls))*windowBytes-m.chargedBytes)
	if added <= 0 {
		return
	}
	if acquired := m.budget.TryAcquire(m.caller, added); acquired {
		m.chargedBytes += added
		return
	}

	for c := range m.calls {
		if resized := c.tryResize(openCallBytes); !resized {
			c.refuse(c.budget.ExhaustedError())
		}
	}
	clear(m.calls)
	m.releaseExcess()
}
