// Package relay is the client and the server of RelayService, which connects a stream's driver with its
// executors on other workers. The server pairs calls and copies bytes. It doesn't read the bytes, and the
// coordinator decides which calls to accept.
package relay

import (
	"context"
	"errors"
	"io"
	"sync"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxData limits the data in one message, in bytes.
const maxData = 32 << 10

// CallBytes is the memory that the server needs for one call, in addition to gRPC's flow control window. It covers
// a message that was received, a message that is being sent, and gRPC's write buffer.
const CallBytes = 4 * maxData

var (
	errReplaced = rpc.Errorf(api.Unavailable, "the stream has another driver")
	errLost     = rpc.Errorf(api.Unavailable, "the other worker is gone")
)

// Pairs pairs the calls of drivers and executors. The zero value is ready, and safe for concurrent use.
type Pairs struct {
	mu   sync.Mutex
	jobs map[uint64]*job // the jobs that have calls
}

// job has the calls of one job. Pairs.mu guards it.
type job struct {
	calls     map[*call]bool
	accepting *call      // the driver's call that waits for an executor; may be nil
	executors chan *call // unbuffered, so it never holds a call that has ended
}

// call is one end of a connection.
type call struct {
	driver  string // the worker's name if the caller is a driver; empty for an executor
	ctx     context.Context
	end     context.CancelCauseFunc
	partner chan *call  // on an executor's call, receives the driver's call when the two are paired
	data    chan []byte // the data that this call's worker sends; closed after its last message
}

// Serve pairs a call with a call from the other side, and copies bytes until either call or ctx ends. The caller
// must already have read and checked the proof. The gRPC handler must return as soon as Serve returns.
func (p *Pairs) Serve(ctx context.Context, proof *workpb.LeaseProof, stream workpb.RelayService_RelayServer) error {
	c := &call{partner: make(chan *call, 1), data: make(chan []byte)}
	c.ctx, c.end = context.WithCancelCause(ctx)
	defer c.end(nil)
	if proof.GetKind() != pb.LeaseKind_LEASE_KIND_EXECUTE {
		c.driver = proof.GetWorker()
	}
	number := proof.GetRange().GetJob()
	j := p.add(number, c)
	defer p.remove(number, c)
	partner := p.pair(j, c)
	if partner == nil {
		return context.Cause(c.ctx)
	}
	// Both goroutines may block if the worker is frozen. They are unblocked when the gRPC handler returns.
	sent := make(chan error, 1)
	go func() { sent <- c.send(stream, partner.data) }()
	go c.receive(stream)
	select {
	case err := <-sent:
		return err
	case <-c.ctx.Done():
		return context.Cause(c.ctx)
	case <-partner.ctx.Done():
		return errLost
	}
}

// add registers a call. A new call from a driver replaces any driver's call that still waits for an executor. If
// the driver has moved to another worker, add also ends the old driver's connections, so that the executors
// reconnect.
func (p *Pairs) add(number uint64, c *call) *job {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.jobs == nil {
		p.jobs = map[uint64]*job{}
	}
	j := p.jobs[number]
	if j == nil {
		j = &job{calls: map[*call]bool{}, executors: make(chan *call)}
		p.jobs[number] = j
	}
	if c.driver != "" {
		for other := range j.calls {
			if moved := other.driver != "" && other.driver != c.driver; moved || other == j.accepting {
				other.end(errReplaced)
			}
		}
		j.accepting = c
	}
	j.calls[c] = true
	return j
}

func (p *Pairs) remove(number uint64, c *call) {
	p.mu.Lock()
	defer p.mu.Unlock()
	j := p.jobs[number]
	delete(j.calls, c)
	if len(j.calls) == 0 {
		delete(p.jobs, number)
	}
}

// pair waits for a call's partner. It returns nil if the call ends first.
func (p *Pairs) pair(j *job, c *call) *call {
	if c.driver == "" {
		select {
		case j.executors <- c:
			return <-c.partner
		case <-c.ctx.Done():
			return nil
		}
	}
	var executor *call
	select {
	case executor = <-j.executors:
		executor.partner <- c
	case <-c.ctx.Done():
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if j.accepting == c {
		j.accepting = nil
	}
	return executor
}

// send tells the worker that it has a partner, and then sends all of the partner's data.
func (c *call) send(to workpb.RelayService_RelayServer, from <-chan []byte) error {
	var data []byte
	for open := true; open; {
		if err := to.Send(&workpb.RelayResponse{Data: data}); err != nil {
			return err
		}
		select {
		case data, open = <-from:
		case <-c.ctx.Done():
			return context.Cause(c.ctx)
		}
	}
	return nil
}

// receive passes the worker's messages to the partner, one at a time.
func (c *call) receive(from workpb.RelayService_RelayServer) {
	for {
		request, err := from.Recv()
		switch size := len(request.GetData()); {
		case errors.Is(err, io.EOF):
			close(c.data)
			return
		case err != nil:
			c.end(err)
			return
		case size > maxData:
			c.end(rpc.Errorf(api.Invalid, "a relayed message has %d bytes, and at most %d are allowed", size, maxData))
			return
		}
		select {
		case c.data <- request.GetData():
		case <-c.ctx.Done():
			return
		}
	}
}
