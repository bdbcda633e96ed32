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
	"github.com/millrace/millrace/internal/base/awake"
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
	// Hosts, Args and Logger are as in ssh.Config.
	Hosts  []ssh.Host
	Args   []string
	Logger *slog.Logger
	// Setup has the settings that all hosts share.
	Setup *originpb.GetSetupResponse
	// Programs maps each path in Setup.Programs to the path as the user wrote it. The two paths can name different
	// files if the user's path has ".." after a symbolic link.
	Programs map[string]string
	// Inputs returns the files of the job's source and tables. A host can read only these and Programs.
	Inputs func() []*source.Scope
	// Output gets the standard error of programs. It may be nil.
	Output func(*pb.LogEntry)
	// Notef and Hintf show the user a message about a host. Notef is for problems, and Hintf for mere information.
	Notef, Hintf func(format string, args ...any)
	// GiveUp is called when no host can be used. It may be called more than once.
	GiveUp func(error)
}

// Server serves the hosts. It offers no call that submits a job, because such a job could name any file.
type Server struct {
	originpb.UnimplementedOriginServiceServer
	config      Config
	coordinator *coordinator.Coordinator
	grpc        *grpc.Server
	workers     *ssh.Workers
	serving     sync.WaitGroup
	searches    *semaphore.Weighted // limits concurrent calls of FindRecord
	sent        atomic.Int64        // bytes sent to hosts in this run; see packer.ofRun
	// authority issues the certificates with which the hosts of this run read each other's exchange data.
	authority func() (*identity.EphemeralCA, error)

	mu          sync.Mutex // guards the changing fields of hosts
	hosts       []*host
	hostChanged sync.Cond // wakes AwaitExits
}

// host is the origin's state for one ssh host.
type host struct {
	ssh.Host
	worker string // its worker's name

	// incarnation identifies the worker process that attached most recently. It is 0 until a worker attaches.
	incarnation uint64
	fault       error // the host's most recent failure
	ineligible  bool  // the user has been told that the host can't run the job
	full        bool  // the user has been told that the host's disk was full

	// worked means that the current worker process has reported a batch, and cleanedUp that it has since ended the
	// job's processes.
	worked, cleanedUp bool
}

// Start starts the hosts' workers in the background, for a running coordinator. The caller must call Close.
func Start(config Config, c *coordinator.Coordinator, objects store.Store) (_ *Server, err error) {
	s := newServer(config, c, objects)
	// Mark all hosts as alive from the start. If the first hosts to attach can't run a batch, the batch then waits
	// for the other hosts.
	for _, h := range s.hosts {
		s.observe(h, gossip.Alive)
	}
	s.workers, err = ssh.Start(ssh.Config{Hosts: config.Hosts, Args: config.Args, Report: s.changed, Logger: config.Logger})
	if err != nil {
		return nil, err
	}
	s.serving.Go(func() {
		if err := s.grpc.Serve(s.workers); err != nil && !errors.Is(err, net.ErrClosed) {
			config.GiveUp(err)
		}
	})
	return s, nil
}

func newServer(config Config, c *coordinator.Coordinator, objects store.Store) *Server {
	s := &Server{
		config:      config,
		coordinator: c,
		searches:    semaphore.NewWeighted(int64(runtime.GOMAXPROCS(0))),
		authority:   sync.OnceValues(identity.NewEphemeralCA),
	}
	s.hostChanged.L = &s.mu
	for i, h := range config.Hosts {
		s.hosts = append(s.hosts, &host{Host: h, worker: h.ShortName(i)})
	}
	s.grpc = grpc.NewServer(grpc.MaxRecvMsgSize(protocol.MaxMessageBytes), grpc.MaxConcurrentStreams(maxCalls), grpc.WaitForHandlers(true))
	originpb.RegisterOriginServiceServer(s.grpc, s)
	workpb.RegisterWorkerServiceServer(s.grpc, c.RemoteHostService(s.checkRequest))
	remote.Register(s.grpc, objects, s.permit, s.checkReader, nil)
	return s
}

// maxCalls limits the open calls of a connection. It allows a few for each of a worker's slots.
const maxCalls = 1 << 15

// AwaitExits waits until every host that worked on the ended job has confirmed that the job's processes have exited.
// It doesn't wait for lost hosts, and gives up on a silent host after protocol.ExitWithin.
func (s *Server) AwaitExits(ctx context.Context) {
	ctx, stop := awake.WithTimeout(ctx, protocol.ExitWithin, nil)
	defer stop()
	context.AfterFunc(ctx, func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.hostChanged.Broadcast()
	})
	s.mu.Lock()
	defer s.mu.Unlock()
	exiting := func(h *host) bool { return h.worked && !h.cleanedUp }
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
	s.serving.Wait()
	s.grpc.Stop()
	s.mu.Lock()
	defer s.mu.Unlock()
	someWorked := slices.ContainsFunc(s.hosts, func(h *host) bool { return h.incarnation != 0 })
	for _, h := range s.hosts {
		if someWorked && h.incarnation == 0 && h.fault == nil {
			s.config.Hintf("%s was not ready before the job ended", h.Name)
		}
	}
}

func (s *Server) hostNamed(name string) *host {
	return s.hosts[slices.IndexFunc(s.hosts, func(h *host) bool { return h.Name == name })]
}

// caller returns the host that made a call. It can trust the connection's address, because package ssh sets it.
func (s *Server) caller(ctx context.Context) *host {
	p, _ := peer.FromContext(ctx)
	return s.hostNamed(p.Addr.String())
}

// observe tells the coordinator whether a host is alive. In a cluster, gossip does this.
func (s *Server) observe(h *host, state gossip.State) {
	s.coordinator.ObserveMember(gossip.Member{Name: h.worker, Role: gossip.Worker, Incarnation: h.incarnation, State: state})
}

// changed handles a change of a host's state. The batches of a lost host are rescheduled at once.
func (s *Server) changed(status ssh.Status) {
	if status.State == ssh.Copying {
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
	if h.incarnation == 0 {
		status.State = ssh.Failed
	}
	if h.fault == nil || status.State == ssh.Lost {
		s.config.Notef("%s", status)
	}
	h.fault = status.Err
	h.worked = false
	s.hostChanged.Broadcast()
	s.observe(h, gossip.Left)
	if !slices.ContainsFunc(s.hosts, func(h *host) bool { return h.fault == nil || h.incarnation != 0 }) {
		s.config.GiveUp(fmt.Errorf("no host can be used (%s: %w)", h.Name, h.fault))
	}
}

// checkRequest verifies that a host uses its own worker name. It also tells the user if the host can't run the
// job, or if the host's disk is full.
func (s *Server) checkRequest(ctx context.Context, request *workpb.SessionRequest) error {
	h := s.caller(ctx)
	s.mu.Lock()
	defer s.mu.Unlock()
	if attach := request.GetAttach(); attach != nil {
		if attach.GetWorker() != h.worker {
			return rpc.Errorf(api.Forbidden, "the host %s may not take another name", h.Name)
		}
		h.worked = h.worked && h.incarnation == attach.GetIncarnation()
		h.incarnation = attach.GetIncarnation()
	}
	h.worked = h.worked || len(request.GetOutcomes()) > 0
	h.cleanedUp = h.cleanedUp || len(request.GetLogFlushedJobs()) > 0
	s.hostChanged.Broadcast()
	for _, o := range request.GetOutcomes() {
		if o.GetClass() == pb.OutcomeClass_OUTCOME_CLASS_INELIGIBLE && !h.ineligible {
			h.ineligible = true
			s.config.Notef("%s can't run the job: %s", h.Name, o.GetFailure().GetMessage())
		}
		// With a single host, no note is needed, because the job fails with this error anyway.
		if note.HostDiskFull.Caused(o.GetFailure()) && !h.full && len(s.hosts) > 1 {
			h.full = true
			s.config.Notef("%s: %s", h.Name, o.GetFailure().GetMessage())
		}
	}
	return nil
}

// GetSetup implements OriginService.
func (s *Server) GetSetup(ctx context.Context, _ *originpb.GetSetupRequest) (*originpb.GetSetupResponse, error) {
	setup := proto.CloneOf(s.config.Setup)
	setup.AddSlots = setup.AddSlots && s.caller(ctx).Slots == 0
	if !protocol.Restartable(setup.GetSpec()) {
		return setup, nil
	}
	authority, err := s.authority()
	if err == nil {
		setup.Keys, err = authority.IssueWorkerCredentials(s.caller(ctx).worker)
	}
	return setup, err
}

// errOthersLease is the error for a host that presents another worker's lease. A host sees such leases when other
// workers read its exchange data. The signature that proves a lease doesn't prevent this misuse, because for hosts the
// signature isn't bound to a certificate.
var errOthersLease = rpc.Errorf(api.Forbidden, "a host may use only its own leases")

// permit authorizes a host's call of the store.
func (s *Server) permit(ctx context.Context, op remote.Op, object string, lease *workpb.LeaseProof) error {
	if lease != nil && lease.GetWorker() != s.caller(ctx).worker {
		return errOthersLease
	}
	return s.coordinator.AuthorizeHostStoreAccess(ctx, op, object, lease)
}

// checkReader authorizes a host's read from another host.
func (s *Server) checkReader(ctx context.Context, r *workpb.CheckReaderRequest) error {
	if r.GetLease().GetWorker() != r.GetCertificateName() || r.GetLease().GetFence() == nil {
		return errOthersLease
	}
	return s.coordinator.AuthorizeHostStoreAccess(ctx, remote.Read, r.GetName(), r.GetLease())
}

// Tell implements OriginService.
func (s *Server) Tell(ctx context.Context, r *originpb.TellRequest) (*originpb.TellResponse, error) {
	if r.GetOutput() == nil {
		s.config.Notef("%s: %s", s.caller(ctx).Name, r.GetNote())
	} else if s.config.Output != nil {
		s.config.Output(r.GetOutput())
	}
	return &originpb.TellResponse{}, nil
}
