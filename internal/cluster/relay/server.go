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

// A relayed connection consists of two calls to the server, one from a job's driver and one from an executor. Each is
// the other's peer. Serve takes a call through these steps:
//
//  1. registerEndpoint adds the call to its job, and cancels the calls that it supersedes.
//  2. awaitPeerEndpoint waits for a peer. Any number of executors may be waiting, but only one call of the driver.
//  3. sendToWorker and receiveFromWorker copy data until either call ends. They pass messages over an unbuffered
//     channel, so a slow receiver slows down the sender instead of filling the server's memory.

// maxMessageDataBytes limits the data in one message, in bytes.
const maxMessageDataBytes = 32 << 10

// MemoryBytesPerCall is the memory that the server needs for one call, in addition to gRPC's flow control window. It
// covers a message that was received, a message that is being sent, and gRPC's write buffer.
const MemoryBytesPerCall = 4 * maxMessageDataBytes

var (
	errDriverReplaced = rpc.Errorf(api.Unavailable, "the stream has another driver")
	errPeerLost       = rpc.Errorf(api.Unavailable, "the other worker is gone")
)

// Server pairs the calls of drivers and executors. The zero value is ready, and safe for concurrent use.
type Server struct {
	mu               sync.Mutex
	endpointsByJobID map[uint64]*jobEndpoints // the jobs that have calls
}

// jobEndpoints has the calls of one job. Server.mu guards it.
type jobEndpoints struct {
	openEndpoints    map[*relayEndpoint]bool
	waitingDriver    *relayEndpoint      // the driver's call that waits for an executor; may be nil
	waitingExecutors chan *relayEndpoint // unbuffered, so it never holds a call that has ended
}

// relayEndpoint is one end of a connection.
type relayEndpoint struct {
	driverWorkerName string // the worker's name if the caller is a driver; empty for an executor
	ctx              context.Context
	cancel           context.CancelCauseFunc
	pairedDriver     chan *relayEndpoint // on an executor's call, receives the driver's call when the two are paired
	receivedData     chan []byte         // the data that this call's worker sends; closed after its last message
}

func (c *relayEndpoint) isDriver() bool { return c.driverWorkerName != "" }

// Serve pairs a call with a call from the other side, and copies bytes until either call or ctx ends. The caller
// must already have read and checked the proof. The gRPC handler must return as soon as Serve returns.
func (s *Server) Serve(ctx context.Context, proof *workpb.LeaseProof, stream workpb.RelayService_RelayServer) error {
	c := &relayEndpoint{pairedDriver: make(chan *relayEndpoint, 1), receivedData: make(chan []byte)}
	c.ctx, c.cancel = context.WithCancelCause(ctx)
	defer c.cancel(nil)
	if proof.GetKind() != pb.LeaseKind_LEASE_KIND_EXECUTE {
		c.driverWorkerName = proof.GetWorker()
	}

	jobID := proof.GetRange().GetJob()
	j := s.registerEndpoint(jobID, c)
	defer s.unregisterEndpoint(jobID, c)
	peer := s.awaitPeerEndpoint(j, c)
	if peer == nil {
		return context.Cause(c.ctx)
	}

	// Both goroutines may block if the worker is frozen. They are unblocked when the gRPC handler returns.
	sent := make(chan error, 1)
	go func() { sent <- c.sendToWorker(stream, peer.receivedData) }()
	go c.receiveFromWorker(stream)
	select {
	case err := <-sent:
		return err
	case <-c.ctx.Done():
		return context.Cause(c.ctx)
	case <-peer.ctx.Done():
		return errPeerLost
	}
}

// registerEndpoint registers a call. A new call from a driver replaces any driver's call that still waits for an executor.
// If the driver has moved to another worker, registerEndpoint also ends the old driver's connections, so that the executors
// reconnect.
func (s *Server) registerEndpoint(jobID uint64, c *relayEndpoint) *jobEndpoints {
	s.mu.Lock()
	defer s.mu.Unlock()

	if s.endpointsByJobID == nil {
		s.endpointsByJobID = map[uint64]*jobEndpoints{}
	}
	j := s.endpointsByJobID[jobID]
	if j == nil {
		j = &jobEndpoints{openEndpoints: map[*relayEndpoint]bool{}, waitingExecutors: make(chan *relayEndpoint)}
		s.endpointsByJobID[jobID] = j
	}

	if c.isDriver() {
		for other := range j.openEndpoints {
			isFromOldDriver := other.isDriver() && other.driverWorkerName != c.driverWorkerName
			if isFromOldDriver || other == j.waitingDriver {
				other.cancel(errDriverReplaced)
			}
		}
		j.waitingDriver = c
	}
	j.openEndpoints[c] = true
	return j
}

func (s *Server) unregisterEndpoint(jobID uint64, c *relayEndpoint) {
	s.mu.Lock()
	defer s.mu.Unlock()
	j := s.endpointsByJobID[jobID]
	delete(j.openEndpoints, c)
	if len(j.openEndpoints) == 0 {
		delete(s.endpointsByJobID, jobID)
	}
}

// awaitPeerEndpoint waits for a call's peer. It returns nil if the call ends first.
func (s *Server) awaitPeerEndpoint(j *jobEndpoints, c *relayEndpoint) *relayEndpoint {
	if !c.isDriver() {
		select {
		case j.waitingExecutors <- c:
			return <-c.pairedDriver
		case <-c.ctx.Done():
			return nil
		}
	}

	var executor *relayEndpoint
	select {
	case executor = <-j.waitingExecutors:
		executor.pairedDriver <- c
	case <-c.ctx.Done():
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if j.waitingDriver == c {
		j.waitingDriver = nil
	}
	return executor
}

// sendToWorker tells the worker that it has a peer, and then sends all of the peer's data.
func (c *relayEndpoint) sendToWorker(to workpb.RelayService_RelayServer, from <-chan []byte) error {
	var data []byte // the first message is empty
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

// receiveFromWorker passes the worker's messages to the peer, one at a time.
func (c *relayEndpoint) receiveFromWorker(from workpb.RelayService_RelayServer) {
	for {
		request, err := from.Recv()
		size := len(request.GetData())
		switch {
		case errors.Is(err, io.EOF):
			close(c.receivedData)
			return
		case err != nil:
			c.cancel(err)
			return
		case size > maxMessageDataBytes:
			c.cancel(rpc.Errorf(api.Invalid, "a relayed message has %d bytes, and at most %d are allowed", size, maxMessageDataBytes))
			return
		}

		select {
		case c.receivedData <- request.GetData():
		case <-c.ctx.Done():
			return
		}
	}
}
