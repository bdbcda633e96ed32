// Package origin connects the hosts of `run --ssh` with the origin: the user's machine, which has the job's files.
// It decides what a host may read and write there, and where a host keeps its copies. The origin's own worker plans
// and commits as in any local run, and package ssh starts the hosts.
//
// [Server] is the origin's end, and [Client] is a host's.
package origin

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator"
	"github.com/millrace/millrace/internal/base/activeclock"
	"github.com/millrace/millrace/internal/client/pool/ssh"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/engine/source"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/remote"
)

// Config describes a job's hosts, and the settings and files that the origin gives them.
type Config struct {
	// Hosts, Args and Logger are passed to package ssh; see ssh.Config.
	Hosts  []ssh.Host
	Args   []string
	Logger *slog.Logger
	// Setup has the settings that all hosts share.
	Setup *originpb.GetSetupResponse
	// ProgramPaths maps each path in Setup.Programs to the path as the user wrote it. The two paths can name different
	// files if the user's path has ".." after a symbolic link.
	ProgramPaths map[string]string
	// InputScopes returns the files of the job's source and tables. A host can read only these and ProgramPaths.
	InputScopes func() []*source.PathScope
	// OnProgramOutput gets the standard error of programs. It may be nil.
	OnProgramOutput func(*pb.LogEntry)
	// Notef and Hintf show the user a message about a host. Notef is for problems, and Hintf for mere information.
	Notef, Hintf func(format string, args ...any)
	// OnNoUsableHost is called when no host can be used. It may be called more than once.
	OnNoUsableHost func(error)
}

// Server serves the hosts. It offers no call that submits a job, because such a job could name any file.
type Server struct {
	originpb.UnimplementedOriginServiceServer
	config            Config
	coordinator       *coordinator.Coordinator
	grpcServer        *grpc.Server
	workers           *ssh.Workers
	serveWG           sync.WaitGroup
	findRecordLimiter *semaphore.Weighted // limits concurrent calls of FindRecord
	sentBytes         atomic.Int64        // bytes sent to hosts in this run; see compressingWriter.runTotalBytes
	// certAuthority issues the certificates with which the hosts of this run read each other's exchange data.
	certAuthority func() (*identity.EphemeralCA, error)

	mu          sync.Mutex // guards the changing fields of hosts
	hosts       []*hostState
	hostChanged sync.Cond // wakes AwaitProcessExits
}

// hostState is the origin's state for one ssh host.
type hostState struct {
	ssh.Host
	workerName string // its worker's name

	// workerIncarnation identifies the worker process that attached most recently. It is 0 until a worker attaches.
	workerIncarnation uint64
	lastErr           error // the host's most recent failure
	warnedIneligible  bool  // the user has been told that the host can't run the job
	warnedDiskFull    bool  // the user has been told that the host's disk was full

	// hasReportedBatch means that the current worker process has reported a batch. hasEndedProcesses means that it has
	// since ended the job's processes.
	hasReportedBatch, hasEndedProcesses bool
}

// Start starts the hosts' workers in the background, for a running coordinator. The caller must call Close.
func Start(config Config, c *coordinator.Coordinator, objects store.Store) (_ *Server, err error) {
	s := newServer(config, c, objects)
	// Mark all hosts as alive from the start. If the first hosts to attach can't run a batch, the batch then waits
	// for the other hosts.
	for _, h := range s.hosts {
		s.reportMemberState(h, gossip.Alive)
	}

	s.workers, err = ssh.Start(ssh.Config{
		Hosts: config.Hosts, WorkerArgs: config.Args, OnStatusChange: s.handleHostStatus, Logger: config.Logger,
	})
	if err != nil {
		return nil, err
	}

	s.serveWG.Go(func() {
		if err := s.grpcServer.Serve(s.workers); err != nil && !errors.Is(err, net.ErrClosed) {
			config.OnNoUsableHost(err)
		}
	})
	return s, nil
}

func newServer(config Config, c *coordinator.Coordinator, objects store.Store) *Server {
	s := &Server{
		config:            config,
		coordinator:       c,
		findRecordLimiter: semaphore.NewWeighted(int64(runtime.GOMAXPROCS(0))),
		certAuthority:     sync.OnceValues(identity.NewEphemeralCA),
	}
	s.hostChanged.L = &s.mu
	for i, h := range config.Hosts {
		s.hosts = append(s.hosts, &hostState{Host: h, workerName: h.WorkerName(i)})
	}

	s.grpcServer = grpc.NewServer(
		grpc.MaxRecvMsgSize(protocol.MaxMessageBytes), grpc.MaxConcurrentStreams(maxConcurrentCalls), grpc.WaitForHandlers(true),
	)
	originpb.RegisterOriginServiceServer(s.grpcServer, s)
	workpb.RegisterWorkerServiceServer(s.grpcServer, c.RemoteHostService(s.handleSessionRequest))
	remote.RegisterServer(s.grpcServer, objects, s.authorizeStoreAccess, s.authorizePeerRead, nil)
	return s
}

// maxConcurrentCalls limits the open calls of a connection. It allows a few for each of a worker's slots.
const maxConcurrentCalls = 1 << 15

// AwaitProcessExits waits until every host that worked on the ended job has confirmed that the job's processes have
// exited. It doesn't wait for lost hosts, and gives up on a silent host after protocol.ProcessShutdownTimeout.
func (s *Server) AwaitProcessExits(ctx context.Context) {
	ctx, stop := activeclock.WithTimeout(ctx, protocol.ProcessShutdownTimeout, nil)
	defer stop()
	context.AfterFunc(ctx, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.hostChanged.Broadcast()
	})

	s.mu.Lock()
	defer s.mu.Unlock()
	exiting := func(h *hostState) bool { return h.hasReportedBatch && !h.hasEndedProcesses }
	for ctx.Err() == nil && slices.ContainsFunc(s.hosts, exiting) {
		s.hostChanged.Wait()
	}

	for _, h := range s.hosts {
		if exiting(h) {
			s.config.Notef("%s: stopped waiting for the job's processes, so their exit handlers may not have finished", h.Name)
		}
	}
}

// Close stops the workers, and reports the hosts that never answered. No file is staged after it returns.
func (s *Server) Close() {
	s.workers.Close()
	s.serveWG.Wait()
	s.grpcServer.Stop()

	s.mu.Lock()
	defer s.mu.Unlock()
	someWorked := slices.ContainsFunc(s.hosts, func(h *hostState) bool { return h.workerIncarnation != 0 })
	for _, h := range s.hosts {
		if someWorked && h.workerIncarnation == 0 && h.lastErr == nil {
			s.config.Hintf("%s was not ready before the job ended", h.Name)
		}
	}
}

func (s *Server) hostNamed(name string) *hostState {
	return s.hosts[slices.IndexFunc(s.hosts, func(h *hostState) bool { return h.Name == name })]
}

// callingHost returns the host that made a call. It can trust the connection's address, because package ssh sets it.
func (s *Server) callingHost(ctx context.Context) *hostState {
	p, _ := peer.FromContext(ctx)
	return s.hostNamed(p.Addr.String())
}

// reportMemberState tells the coordinator whether a host is alive. In a cluster, gossip does this.
func (s *Server) reportMemberState(h *hostState, state gossip.State) {
	s.coordinator.ObserveMember(gossip.Member{Name: h.workerName, Role: gossip.Worker, Incarnation: h.workerIncarnation, State: state})
}

// handleHostStatus handles a change of a host's state. The batches of a lost host are rescheduled at once.
func (s *Server) handleHostStatus(status ssh.HostStatus) {
	if status.State == ssh.CopyingBinary {
		s.config.Hintf("%s", status)
	}
	if status.Err == nil {
		return
	}

	s.mu.Lock()
	defer s.mu.Unlock()
	h := s.hostNamed(status.Host.Name)
	// Report the host as failed, not lost, if no worker ever attached. A worker may connect and then exit before
	// it attaches, for example because it lacks a GPU.
	if h.workerIncarnation == 0 {
		status.State = ssh.Failed
	}
	if h.lastErr == nil || status.State == ssh.Lost {
		s.config.Notef("%s", status)
	}

	h.lastErr = status.Err
	h.hasReportedBatch = false
	s.hostChanged.Broadcast()
	s.reportMemberState(h, gossip.Left)

	isUsable := func(h *hostState) bool { return h.lastErr == nil || h.workerIncarnation != 0 }
	if !slices.ContainsFunc(s.hosts, isUsable) {
		s.config.OnNoUsableHost(fmt.Errorf("no host can be used (%s: %w)", h.Name, h.lastErr))
	}
}

// handleSessionRequest verifies that a host uses its own worker name. It also tells the user if the host can't run the
// job, or if the host's disk is full.
func (s *Server) handleSessionRequest(ctx context.Context, request *workpb.SessionRequest) error {
	h := s.callingHost(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()

	if attach := request.GetAttach(); attach != nil {
		if attach.GetWorker() != h.workerName {
			return rpc.Errorf(api.Forbidden, "the host %s may attach only under its own worker name", h.Name)
		}
		h.hasReportedBatch = h.hasReportedBatch && h.workerIncarnation == attach.GetIncarnation()
		h.workerIncarnation = attach.GetIncarnation()
	}

	// Track what AwaitProcessExits waits for. A worker flushes a job's log after the job's processes have exited.
	h.hasReportedBatch = h.hasReportedBatch || len(request.GetOutcomes()) > 0
	h.hasEndedProcesses = h.hasEndedProcesses || len(request.GetLogFlushedJobs()) > 0
	s.hostChanged.Broadcast()

	for _, o := range request.GetOutcomes() {
		if o.GetClass() == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE && !h.warnedIneligible {
			h.warnedIneligible = true
			s.config.Notef("%s can't run the job: %s", h.Name, o.GetFailure().GetMessage())
		}
		// With a single host, no note is needed, because the job fails with this error anyway.
		if note.HostDiskFull.Caused(o.GetFailure()) && !h.warnedDiskFull && len(s.hosts) > 1 {
			h.warnedDiskFull = true
			s.config.Notef("%s: %s", h.Name, o.GetFailure().GetMessage())
		}
	}
	return nil
}

// GetSetup implements OriginService. If the hosts may need to read each other's exchange data, the response includes
// credentials for the calling host.
func (s *Server) GetSetup(ctx context.Context, _ *originpb.GetSetupRequest) (*originpb.GetSetupResponse, error) {
	setup := proto.CloneOf(s.config.Setup)
	setup.AddSlots = setup.AddSlots && s.callingHost(ctx).Slots == 0
	if !protocol.CanRestartWithWiderTypes(setup.GetSpec()) {
		return setup, nil
	}

	authority, err := s.certAuthority()
	if err != nil {
		return setup, err
	}
	setup.Keys, err = authority.IssueWorkerCredentials(s.callingHost(ctx).workerName)
	return setup, err
}

// errForeignLease is the error for a host that presents another worker's lease. A host sees such leases when other
// workers read its exchange data. The signature that proves a lease doesn't prevent this misuse, because for hosts the
// signature isn't bound to a certificate.
var errForeignLease = rpc.Errorf(api.Forbidden, "a host may use only its own leases")

// authorizeStoreAccess authorizes a host's call of the store.
func (s *Server) authorizeStoreAccess(ctx context.Context, op remote.Op, object string, lease *workpb.LeaseProof) error {
	if lease != nil && lease.GetWorker() != s.callingHost(ctx).workerName {
		return errForeignLease
	}
	return s.coordinator.AuthorizeHostStoreAccess(ctx, op, object, lease)
}

// authorizePeerRead authorizes a host's read from another host.
func (s *Server) authorizePeerRead(ctx context.Context, r *workpb.CheckReaderRequest) error {
	if r.GetLease().GetWorker() != r.GetCertificateName() || r.GetLease().GetFence() == nil {
		return errForeignLease
	}
	return s.coordinator.AuthorizeHostStoreAccess(ctx, remote.OpRead, r.GetName(), r.GetLease())
}

// Tell implements OriginService. It shows the user a host's note, or the output of one of its programs.
func (s *Server) Tell(ctx context.Context, r *originpb.TellRequest) (*originpb.TellResponse, error) {
	if r.GetOutput() == nil {
		s.config.Notef("%s: %s", s.callingHost(ctx).Name, r.GetNote())
	} else if s.config.OnProgramOutput != nil {
		s.config.OnProgramOutput(r.GetOutput())
	}
	return &originpb.TellResponse{}, nil
}
