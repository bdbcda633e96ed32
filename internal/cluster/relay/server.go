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
	errDriverReplaced = rpc.Errorf(api.Unavailable, "another worker has taken over as the stream's driver")
	errPeerLost       = rpc.Errorf(api.Unavailable, "the worker at the other end of the relayed connection has disconnected")
)

// Server pairs the calls of drivers and executors. The zero value is ready, and safe for concurrent use.
type Server struct {
	mu               sync.Mutex
	endpointsByJobID map[uint64]*jobEndpoints // only the jobs that have open endpoints
}

// jobEndpoints holds the endpoints of one job. Server.mu guards it.
type jobEndpoints struct {
	openEndpoints    map[*relayEndpoint]bool
	waitingDriver    *relayEndpoint      // the driver's call that waits for an executor; may be nil
	waitingExecutors chan *relayEndpoint // unbuffered, so it never holds a call that has ended
}

// relayEndpoint is one worker's Relay call, which forms one end of a relayed connection.
type relayEndpoint struct {
	driverWorkerName string // the worker's name if the caller is a driver; empty for an executor
	ctx              context.Context
	cancel           context.CancelCauseFunc
	pairedDriver     chan *relayEndpoint // on an executor's call, receives the driver's call when the two are paired
	receivedData     chan []byte         // the data that this call's worker sends; closed after its last message
}

func (e *relayEndpoint) isDriver() bool { return e.driverWorkerName != "" }

// Serve pairs a call with a call from the other side, and copies bytes until either call or ctx ends. The caller
// must already have read and checked the proof. The gRPC handler must return as soon as Serve returns.
func (s *Server) Serve(ctx context.Context, proof *workpb.LeaseProof, stream workpb.RelayService_RelayServer) error {
	e := &relayEndpoint{pairedDriver: make(chan *relayEndpoint, 1), receivedData: make(chan []byte)}
	e.ctx, e.cancel = context.WithCancelCause(ctx)
	defer e.cancel(nil)
	if proof.GetKind() != pb.LeaseKind_LEASE_KIND_EXECUTE {
		e.driverWorkerName = proof.GetWorker()
	}

	jobID := proof.GetRange().GetJob()
	j := s.registerEndpoint(jobID, e)
	defer s.unregisterEndpoint(jobID, e)
	peer := s.awaitPeerEndpoint(j, e)
	if peer == nil {
		return context.Cause(e.ctx)
	}

	// Both goroutines may block if the worker is frozen. They are unblocked when the gRPC handler returns.
	sent := make(chan error, 1)
	go func() { sent <- e.sendToWorker(stream, peer.receivedData) }()
	go e.receiveFromWorker(stream)
	select {
	case err := <-sent:
		return err
	case <-e.ctx.Done():
		return context.Cause(e.ctx)
	case <-peer.ctx.Done():
		return errPeerLost
	}
}

// registerEndpoint adds a call to its job. A new call from a driver replaces any driver's call that still waits for an
// executor. If the driver has moved to another worker, registerEndpoint also ends the old driver's connections, so that
// the executors reconnect.
func (s *Server) registerEndpoint(jobID uint64, e *relayEndpoint) *jobEndpoints {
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

	if e.isDriver() {
		for other := range j.openEndpoints {
			isFromOldDriver := other.isDriver() && other.driverWorkerName != e.driverWorkerName
			if isFromOldDriver || other == j.waitingDriver {
				other.cancel(errDriverReplaced)
			}
		}
		j.waitingDriver = e
	}
	j.openEndpoints[e] = true
	return j
}

func (s *Server) unregisterEndpoint(jobID uint64, e *relayEndpoint) {
	s.mu.Lock()
	defer s.mu.Unlock()
	j := s.endpointsByJobID[jobID]
	delete(j.openEndpoints, e)
	if len(j.openEndpoints) == 0 {
		delete(s.endpointsByJobID, jobID)
	}
}

// awaitPeerEndpoint waits for a call's peer. It returns nil if the call ends first.
func (s *Server) awaitPeerEndpoint(j *jobEndpoints, e *relayEndpoint) *relayEndpoint {
	if !e.isDriver() {
		select {
		case j.waitingExecutors <- e:
			return <-e.pairedDriver
		case <-e.ctx.Done():
			return nil
		}
	}

	var executor *relayEndpoint
	select {
	case executor = <-j.waitingExecutors:
		executor.pairedDriver <- e
	case <-e.ctx.Done():
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	if j.waitingDriver == e {
		j.waitingDriver = nil
	}
	return executor
}

// sendToWorker tells the worker that it has a peer, and then sends all of the peer's data.
func (e *relayEndpoint) sendToWorker(to workpb.RelayService_RelayServer, from <-chan []byte) error {
	var data []byte // the first message is empty
	for open := true; open; {
		if err := to.Send(&workpb.RelayResponse{Data: data}); err != nil {
			return err
		}
		select {
		case data, open = <-from:
		case <-e.ctx.Done():
			return context.Cause(e.ctx)
		}
	}
	return nil
}

// receiveFromWorker passes the worker's messages to the peer, one at a time.
func (e *relayEndpoint) receiveFromWorker(from workpb.RelayService_RelayServer) {
	for {
		request, err := from.Recv()
		size := len(request.GetData())
		switch {
		case errors.Is(err, io.EOF):
			close(e.receivedData)
			return
		case err != nil:
			e.cancel(err)
			return
		case size > maxMessageDataBytes:
			e.cancel(rpc.Errorf(api.Invalid, "a relayed message has %d bytes, and at most %d are allowed", size, maxMessageDataBytes))
			return
		}

		select {
		case e.receivedData <- request.GetData():
		case <-e.ctx.Done():
			return
		}
	}
}
