//go:build unix

package e2e

import (
	"fmt"
	"syscall"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// streamFaults are the faults that TestStream_ExecutorsDeliverExactlyOnceUnderFaults injects. CI injects only the first
// three.
var streamFaults = []struct {
	name   string
	inject func(*streamCluster)
}{
	{"an executor is killed", func(s *streamCluster) { s.replaceWorker(s.executor("copy"), syscall.SIGKILL) }},
	{"the leader is killed", func(s *streamCluster) { s.coordinator.kill(); s.failOver() }},
	{"the driver of windows is killed", func(s *streamCluster) { s.replaceWorker(s.driver("windows"), syscall.SIGKILL) }},

	{"the driver of copy is killed", func(s *streamCluster) { s.replaceWorker(s.driver("copy"), syscall.SIGKILL) }},
	{"the driver of rows is killed", func(s *streamCluster) { s.replaceWorker(s.driver("rows"), syscall.SIGKILL) }},
	{"the driver of files is killed", func(s *streamCluster) { s.replaceWorker(s.driver("files"), syscall.SIGKILL) }},
	{"an executor leaves", func(s *streamCluster) { s.replaceWorker(s.executor("copy"), syscall.SIGTERM) }},
	{"the driver leaves", func(s *streamCluster) { s.replaceWorker(s.driver("copy"), syscall.SIGTERM) }},
	{"an executor is frozen", func(s *streamCluster) { s.freeze(s.executor("copy"), s.awaitNewResults) }},
	{"the driver of copy is frozen", func(s *streamCluster) { s.freezeDriver("copy") }},
	{"the driver of windows is frozen", func(s *streamCluster) { s.freezeDriver("windows") }},
	{"the driver of rows is frozen", func(s *streamCluster) { s.freezeDriver("rows") }},
	{"the driver of files is frozen", func(s *streamCluster) { s.freezeDriver("files") }},
	{"the leader is frozen", (*streamCluster).freezeLeader},
	{"Kafka is killed", func(s *streamCluster) { s.restart(s.kafka) }},
	{"Kafka is frozen", func(s *streamCluster) {
		must.OK(s, s.kafka.Signal(syscall.SIGSTOP))
		// Wait for longer than a request's timeout.
		time.Sleep(12 * time.Second)
		must.OK(s, s.kafka.Signal(syscall.SIGCONT))
	}},
	{"PostgreSQL is killed", func(s *streamCluster) { s.restart(s.postgres) }},
}

// status returns the job status of the named stream, or nil while the leader can't answer.
func (s *streamCluster) status(name string) *pb.Job {
	job, _ := s.leader.Get(s.Context(), s.jobIDsByName[name])
	return job
}

// awaitLeaseHolder waits until a live worker holds a stream's lease of the given kind, and returns that worker. The last
// argument names a worker to ignore.
func (s *streamCluster) awaitLeaseHolder(name string, kind pb.LeaseKind, except string) (worker string) {
	s.await(fmt.Sprintf("%s has a lease of kind %s", name, kind), func() bool {
		leases, _ := rpc.ListRunningBatches(s.Context(), s.leader, s.jobIDsByName[name])
		for _, lease := range leases {
			if worker = lease.GetWorker(); lease.GetKind() == kind && worker != except && s.members[worker] != nil {
				return true
			}
		}
		return false
	})
	return worker
}

func (s *streamCluster) driver(name string) string {
	return s.awaitLeaseHolder(name, pb.LeaseKind_LEASE_KIND_PROCESS, "")
}

func (s *streamCluster) executor(name string) string {
	return s.awaitLeaseHolder(name, pb.LeaseKind_LEASE_KIND_EXECUTE, s.driver(name))
}

func (s *streamCluster) addWorker() {
	s.workersAdded++
	s.startWorker(fmt.Sprint("w", s.workersAdded), "--slots", fmt.Sprint(workerSlots))
}

// replaceWorker ends a worker with a signal, and starts a new worker in its place.
func (s *streamCluster) replaceWorker(worker string, signal syscall.Signal) {
	p := s.members[worker]
	s.signal(p.cmd, signal)
	s.addWorker()
	if signal == syscall.SIGTERM {
		s.awaitExit(p, 0)
	}
	delete(s.members, worker)
}

// freeze suspends a worker while a function runs.
func (s *streamCluster) freeze(worker string, meanwhile func()) {
	s.signalWorker(worker, syscall.SIGSTOP)
	defer s.signalWorker(worker, syscall.SIGCONT)
	meanwhile()
}

// freezeDriver suspends a stream's driver, and resumes it once another worker has taken over.
func (s *streamCluster) freezeDriver(name string) {
	old := s.driver(name)
	s.freeze(old, func() {
		s.awaitLeaseHolder(name, pb.LeaseKind_LEASE_KIND_PROCESS, old)
		s.awaitNewResults()
	})
}

// freezeLeader suspends the leader, and resumes it once the new leader relays records to executors.
func (s *streamCluster) freezeLeader() {
	old := s.coordinator
	s.signal(old.cmd, syscall.SIGSTOP)
	defer s.signal(old.cmd, syscall.SIGCONT)
	s.failOver()
	s.awaitExecutors()
}

func (s *streamCluster) failOver() {
	s.coordinator = s.standby
	s.addStandby()
}

// addStandby waits until the coordinator leads, connects to it, and starts a standby.
func (s *streamCluster) addStandby() {
	s.waitForLog(s.coordinator, "this coordinator leads")
	conn, err := grpc.NewClient(s.serverAddress(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	must.OK(s, err)
	s.Cleanup(func() { conn.Close() })
	s.leader = api.NewClient(conn)
	s.standby = s.startCoordinator("127.0.0.1:0", "127.0.0.1:0", "--join", s.gossipAddress())
	s.waitForLog(s.standby, "another coordinator leads")
}

func (s *streamCluster) restart(server *testservers.Server) {
	must.OK(s, server.Kill())
	must.OK(s, server.Start())
}
