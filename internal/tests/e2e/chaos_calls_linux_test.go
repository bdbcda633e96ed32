package e2e

import (
	"context"
	"fmt"
	"maps"
	"net"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// The chaos test observes the cluster with calls from its own process, because commands would cost too much CPU time.
const callInterval, callTimeout = 500 * time.Millisecond, 3 * time.Second

// dialFromClient returns a client for the coordinators on some hosts. Its connections begin on the host "client".
func (s *netCluster) dialFromClient(hosts ...string) *api.Client {
	var addresses []string
	for _, host := range hosts {
		addresses = append(addresses, s.addresses[host]+":7400")
	}
	dialer := grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
		return inNamespace(s.net.namespacePrefix+"client", func() (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "tcp", address) })
	})
	return must.Get(api.Dial(strings.Join(addresses, ","), api.WithPKI(s.path("pki"), "operator"), api.WithGRPC(dialer)))
}

// leadership names the hosts of the coordinators in a term.
type leadership struct {
	leader, standby string
	term            uint64
}

// awaitHealthy waits until both coordinators agree on the leader, and the given workers are ready.
func (s *netCluster) awaitHealthy(workers ...string) leadership {
	s.Helper()
	for began := time.Now(); ; time.Sleep(callInterval) {
		roles, err := s.checkHealth(workers)
		if err == nil {
			return roles
		}
		if time.Since(began) > s.waitTimeout {
			s.Fatalf("the cluster has not recovered: %v", err)
		}
	}
}

func (s *netCluster) checkHealth(workers []string) (leadership, error) {
	ctx, cancel := context.WithTimeout(s.Context(), callTimeout)
	defer cancel()
	var roles leadership
	var fleet []*pb.Worker
	terms := map[string]uint64{}
	for _, host := range []string{"c1", "c2"} {
		client := s.dialFromClient(host)
		defer client.Close()
		state, err := client.DescribeCoordinator(ctx)
		if err != nil {
			return roles, fmt.Errorf("describe %s: %w", host, err)
		}
		terms[host] = state.GetTerm()
		if !state.GetIsLeader() {
			roles.standby = host
			continue
		}
		roles.leader, roles.term = host, state.GetTerm()
		if fleet, err = client.Workers(ctx); err != nil {
			return roles, fmt.Errorf("list the workers of %s: %w", host, err)
		}
	}

	if roles.leader == "" || terms[roles.standby] != roles.term {
		return roles, fmt.Errorf("the coordinators disagree: %+v, with the terms %v", roles, terms)
	}
	for _, name := range workers {
		isReady := func(w *pb.Worker) bool {
			return w.GetName() == name && w.GetState() == pb.WorkerState_WORKER_STATE_READY
		}
		// A rebooted worker may not have replaced its predecessor in the list yet.
		if !slices.ContainsFunc(fleet, isReady) || !s.members[name].log.HasLineWith("msg=attached") {
			return roles, fmt.Errorf("%s is not ready: %v", name, fleet)
		}
	}
	return roles, nil
}

// callCounts counts the calls that began during faults.
type callCounts struct{ succeeded, total int }

func (c callCounts) String() string {
	if c.total == 0 {
		return "-"
	}
	return fmt.Sprintf("%d%% of %d", 100*c.succeeded/c.total, c.total)
}

// startCalls lists the jobs repeatedly for some time. The calls begin at a fixed rate, so that slow calls weigh as much
// as fast ones.
func (r *chaosRound) startCalls(duration time.Duration) (wait func() callCounts) {
	total := int(duration / callInterval)
	var succeeded atomic.Int32
	var calls sync.WaitGroup
	for i := range total {
		calls.Go(func() {
			time.Sleep(time.Duration(i) * callInterval)
			ctx, cancel := context.WithTimeout(r.Context(), callTimeout)
			defer cancel()
			if _, err := r.client.List(ctx, 1); err == nil {
				succeeded.Add(1)
			}
		})
	}
	return func() callCounts {
		calls.Wait()
		return callCounts{int(succeeded.Load()), total}
	}
}

// availabilityReport sums up the calls for each kind of fault. Waves with several temporary faults are counted
// separately, because any of those faults may have failed a call.
type availabilityReport map[string]struct{ alone, combined callCounts }

func (a availabilityReport) add(faults []targetedFault, calls callCounts) {
	for _, f := range faults {
		kind := strings.NewReplacer("w1", "worker", "w2", "worker").Replace(f.String())
		row := a[kind]
		sum := &row.alone
		if len(faults) > 1 {
			sum = &row.combined
		}
		sum.succeeded += calls.succeeded
		sum.total += calls.total
		a[kind] = row
	}
}

func (a availabilityReport) String() string {
	const format = "\n%-42s %14v %18v"
	text := fmt.Sprintf(format, "CALLS THAT SUCCEEDED DURING", "ALONE", "WITH OTHER FAULTS")
	for _, kind := range slices.Sorted(maps.Keys(a)) {
		text += fmt.Sprintf(format, kind, a[kind].alone, a[kind].combined)
	}
	return text
}
