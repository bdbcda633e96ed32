//go:build unix

package e2e

import (
	"context"
	"fmt"
	"os"
	"strings"
	"syscall"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// tlsPairCluster is a cluster with TLS, two coordinators and two workers.
type tlsPairCluster struct {
	*cluster
	bucket       *storetest.Bucket // nil if the store is a folder
	ports        []string          // the coordinators' API ports, and then their gossip ports
	coordinators [2]*process
	clients      map[string]*process
	workerFlags  []string
	workersAdded int
	ctx          context.Context
	operator     *api.Client
}

func newTLSPairCluster(w *testEnv, onBucket bool, workerFlags ...string) *tlsPairCluster {
	s := &tlsPairCluster{
		cluster: &cluster{testEnv: w, members: map[string]*process{}},
		ports:   must.Get(harness.FreePorts(4)), clients: map[string]*process{}, workerFlags: workerFlags,
	}
	if got := w.run("admin", "certs", "pki"); got.status != 0 {
		w.Fatalf("certs: %+v", got)
	}
	s.coordinatorFlags = append(memberTLSFlags("coordinator"), "--log", "info")
	if onBucket {
		s.bucket = storetest.NewBucket(w.T, "s3")
		s.coordinatorFlags = append(s.coordinatorFlags, "--store", s.bucket.URL("store")+"?endpoint="+s.bucket.Server.Endpoint())
	} else {
		// Workers on the same host can read the folder, which a coordinator with TLS must allow.
		s.coordinatorFlags = append(s.coordinatorFlags, "--share-store")
	}
	for i := range s.coordinators {
		s.startCoordinatorAt(i)
		s.addWorker()
	}

	var cancel context.CancelFunc
	s.ctx, cancel = context.WithTimeout(api.WithRetryTimeout(w.Context(), api.RetryForever), 4*w.waitTimeout)
	w.Cleanup(cancel)
	s.operator = s.dial(s.ports[:2]...)
	return s
}

func loopbackAddresses(ports ...string) string {
	return "127.0.0.1:" + strings.Join(ports, ",127.0.0.1:")
}

func (s *tlsPairCluster) dial(ports ...string) *api.Client {
	client := must.Get(api.Dial(loopbackAddresses(ports...), api.WithPKI(s.path("pki"), "operator")))
	s.Cleanup(func() { client.Close() })
	return client
}

// startCoordinatorAt starts one of the two coordinators. Only they receive the bucket's credentials.
func (s *tlsPairCluster) startCoordinatorAt(i int) {
	if s.bucket != nil {
		s.workerEnv = s.bucket.Server.Env()
		defer func() { s.workerEnv = nil }()
	}
	s.coordinators[i] = s.startCoordinator(loopbackAddresses(s.ports[i]), loopbackAddresses(s.ports[2+i]), "--join", loopbackAddresses(s.ports[3-i]))
	s.members[fmt.Sprint("coordinator ", i)] = s.coordinators[i] // so that a failure prints its log
}

// addWorker starts a worker in the folder "code", because its functions can read that folder, and must not find the keys.
func (s *tlsPairCluster) addWorker() {
	s.workersAdded++
	name := fmt.Sprint("w", s.workersAdded)
	must.OK(s, os.Mkdir(s.path(name), 0o755))
	must.OK(s, os.MkdirAll(s.path("code"), 0o755))
	args := []string{"-C", "code", functionsBinary, "worker", "--name", name, "--temp-dir", s.path(name), "--join", loopbackAddresses(s.ports[2:]...)}
	for _, flag := range memberTLSFlags("worker") {
		args = append(args, strings.Replace(flag, "pki/", "../pki/", 1))
	}
	s.members[name] = s.spawnAndAwaitStartup("env", append(args, s.workerFlags...)...)
}

// replaceWorker kills a worker, and starts another one.
func (s *tlsPairCluster) replaceWorker(name string) {
	s.signalWorker(name, syscall.SIGSTOP) // or the supervisor could replace its child
	s.signalWorker(name, syscall.SIGKILL)
	s.addWorker()
}

// await is like eventually, but fails at once if a client has failed.
func (s *tlsPairCluster) await(what string, condition func() bool) {
	s.Helper()
	s.eventually(what, func() bool {
		for name, p := range s.clients {
			if p.HasExited() && p.Wait() != 0 {
				s.Fatalf("client %s has failed before %s:\n%s", name, what, s.logs())
			}
		}
		time.Sleep(50 * time.Millisecond) // each call to the leader costs a log entry
		return condition()
	})
}

// awaitLeader waits until one of the given coordinators leads, and returns its index.
func (s *tlsPairCluster) awaitLeader(candidates ...int) (leader int) {
	s.Helper()
	clients := map[int]*api.Client{}
	for _, i := range candidates {
		clients[i] = s.dial(s.ports[i])
	}
	s.await(fmt.Sprint("a leader is among the coordinators ", candidates), func() bool {
		for i, client := range clients {
			if status, _ := client.DescribeCoordinator(s.ctx); status.GetIsLeader() {
				leader = i
				return true
			}
		}
		return false
	})
	return leader
}

func (s *tlsPairCluster) killLeader() {
	old := s.awaitLeader(0, 1)
	s.coordinators[old].kill()
	s.awaitLeader(1 - old)
	s.startCoordinatorAt(old)
}

// freezeLeader wakes the leader up once the standby has taken over and awaitProgress has returned.
func (s *tlsPairCluster) freezeLeader(awaitProgress func()) {
	old := s.awaitLeader(0, 1)
	s.coordinators[old].Signal(syscall.SIGSTOP)
	s.awaitLeader(1 - old)
	awaitProgress()

	s.coordinators[old].mayLogErrors = true // it takes the lost time for an outage of the store
	s.coordinators[old].Signal(syscall.SIGCONT)
	woken := s.dial(s.ports[old])
	s.await("the old leader stands by", func() bool {
		status, err := woken.DescribeCoordinator(s.ctx)
		return err == nil && !status.GetIsLeader()
	})
}
