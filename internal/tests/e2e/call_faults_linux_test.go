package e2e

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// An item's first byte tells the functions in testdata/calls/digests.py what to do.
const (
	goodItem byte = iota
	raisingItem
	crashingItem
	slowItem
)

const (
	callsFromGo     = 160_000
	callsFromPython = 40_000
	// The calls carry over 1 GB, and about half of it passes through the last leader, so a process that retained items
	// would exceed this limit.
	maxCallServerMiB = 300
	// The store has only the log's entries about workers and leaders.
	maxCallStoreBytes = 1 << 20
)

// Go and Python clients call three kinds of Python function and a Go function, while the leader and the workers are
// killed and frozen in random order. A frozen process wakes up only after the calls have continued without it.
func TestCall_RepliesStayExactUnderFaults(t *testing.T) {
	needPython(t, "grpc, grpc_status")
	longtest.SkipCostly(t)
	t.Logf("the seed is -strikes=%d", *faultSeed)
	w := newParallelEnv(t, map[string]string{"code/digests.py": string(must.Get(os.ReadFile("testdata/calls/digests.py")))})
	w.extraEnv = []string{"MILLRACE_PROGRAM=" + millraceBinary, "PYTHONDONTWRITEBYTECODE=1"}
	s := &callCluster{tlsPairCluster: newTLSPairCluster(w, false,
		"--function", "one=digests:one?processes=2", "--function", "many=digests:many?python-batches", "--function", "awaited=digests:awaited")}

	stop := s.startCallers()
	defer stop()
	s.injectFaults()
	for s.goCalls.Load() < callsFromGo || s.pythonCalls() < callsFromPython {
		s.awaitCalls()
	}
	stop()
	s.awaitExit(s.clients["python"], 0)

	t.Logf("%d calls from Go, of which %d missed their deadline and %d crashed Python; %d calls from Python",
		s.goCalls.Load(), s.missedDeadlines.Load(), s.crashes.Load(), s.pythonCalls())
	if s.missedDeadlines.Load() == 0 || s.crashes.Load() == 0 {
		t.Error("the calls should have missed deadlines and crashed Python")
	}
	s.wantNothingRetained()
}

// callCluster serves random calls, and counts them.
type callCluster struct {
	*tlsPairCluster
	goCalls, missedDeadlines, crashes atomic.Int64
	callsByGoCaller                   [64]atomic.Int64
}

// startCallers starts the Go and Python callers. The returned function lets their last calls finish.
func (s *callCluster) startCallers() (stop func()) {
	servers := loopbackAddresses(s.ports[:2]...)
	client := must.Get(api.Dial(servers, api.WithPKI(s.path("pki"), "client")))
	s.await("the functions are offered", func() bool {
		_, err := api.Call[[]byte, []byte](s.ctx, client, "one", [][]byte{{goodItem}})
		return err == nil
	})
	s.clients["python"] = s.spawnPython("internal/tests/e2e/testdata/calls/caller.py", servers, fmt.Sprint(*faultSeed))

	var isStopping atomic.Bool
	var callers sync.WaitGroup
	for n := range uint64(len(s.callsByGoCaller)) {
		random := rand.New(rand.NewPCG(*faultSeed, n))
		callers.Go(func() {
			for !isStopping.Load() && !s.Failed() {
				if s.goCalls.Load() > max(callsFromGo, 4*s.pythonCalls()) {
					time.Sleep(20 * time.Millisecond) // leave the cores to the slower client
				}
				s.makeRandomCall(client, random)
				s.callsByGoCaller[n].Add(1)
			}
		})
	}
	return sync.OnceFunc(func() {
		s.write("stop", "")
		isStopping.Store(true)
		callers.Wait()
		client.Close()
	})
}

func (s *callCluster) makeRandomCall(client *api.Client, random *rand.Rand) {
	ctx, hasDeadline := s.ctx, random.IntN(500) == 0
	if hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, time.Duration(1+random.IntN(30))*time.Millisecond)
		defer cancel()
	}
	function := []string{"one", "many", "awaited", "same"}[random.IntN(4)]
	items := make([][]byte, []int{1, 1, 1, 4}[random.IntN(4)])
	for i := range items {
		items[i] = drawItem(random, hasDeadline)
	}

	results, err := api.Call[[]byte, []byte](ctx, client, function, items)
	s.goCalls.Add(1)
	if hasDeadline && api.CodeOf(err) == api.Timeout {
		s.missedDeadlines.Add(1)
		return
	}
	if err != nil || len(results) != len(items) {
		s.Errorf("a call of %s with %d items has %d results and the error %v", function, len(items), len(results), err)
		return
	}
	for i, item := range items {
		if !s.isRightResult(function, item, results[i]) {
			s.Errorf("%s has returned %.40x and the error %v for an item of kind %d", function, results[i].Values, results[i].Err, item[0])
		}
	}
}

func drawItem(random *rand.Rand, isSlow bool) []byte {
	item := make([]byte, 1+random.IntN(6000))
	_, _ = rand.NewChaCha8(sha256.Sum256(fmt.Append(nil, random.Uint64()))).Read(item) // it never fails
	switch n := random.IntN(10_000); {
	case isSlow:
		item[0] = slowItem
	case n == 0:
		item[0] = crashingItem
	case n <= 200:
		item[0] = raisingItem
	default:
		item[0] = goodItem
	}
	return item
}

func (s *callCluster) isRightResult(function string, item []byte, got api.CallResult[[]byte]) bool {
	digest := sha256.Sum256(item)
	switch {
	case function == "same":
		return got.Err == nil && len(got.Values) == 1 && bytes.Equal(got.Value, item)
	case item[0] == raisingItem:
		return got.Err != nil && strings.Contains(got.Err.Error(), hex.EncodeToString(digest[:]))
	case item[0] == crashingItem:
		s.crashes.Add(1)
		return api.CodeOf(got.Err) == api.Failed
	}
	return got.Err == nil && len(got.Values) == 1 && bytes.Equal(got.Value, digest[:])
}

// pythonCalls returns the number of calls that caller.py has checked, for each of which it writes one byte.
func (s *callCluster) pythonCalls() int64 {
	info, err := os.Stat(s.path("python-calls"))
	if err != nil {
		return 0
	}
	return info.Size()
}

// awaitCalls waits until Python has finished more calls than can have been under way, and every Go caller has too. So a
// frozen process can't hold on to a Go caller's item.
func (s *callCluster) awaitCalls() {
	s.Helper()
	fromPython := s.pythonCalls()
	var fromGo []int64
	for n := range s.callsByGoCaller {
		fromGo = append(fromGo, s.callsByGoCaller[n].Load())
	}
	s.await("both clients continue", func() bool {
		if s.Failed() {
			s.Fatal(s.logs())
		}
		for n, before := range fromGo {
			if s.callsByGoCaller[n].Load() < before+10 {
				return false
			}
		}
		return s.pythonCalls() > fromPython+200
	})
}

func (s *callCluster) injectFaults() {
	olderWorker := func() string { return fmt.Sprint("w", s.workersAdded-1) }
	faults := map[string]func(){
		"the leader is killed": s.killLeader,
		"the leader is frozen": func() { s.freezeLeader(s.awaitCalls) },
		"a worker is killed":   func() { s.replaceWorker(olderWorker()) },
		"a worker is frozen": func() {
			s.signalWorker(olderWorker(), syscall.SIGSTOP)
			defer s.signalWorker(olderWorker(), syscall.SIGCONT)
			s.awaitCalls()
			s.awaitCalls()
		},
	}
	names := []string{"the leader is killed", "the leader is frozen", "a worker is killed", "a worker is frozen"}
	for _, n := range rand.New(rand.NewPCG(*faultSeed, 0)).Perm(2 * len(names)) {
		s.awaitCalls()
		began, name := time.Now(), names[n%len(names)]
		faults[name]()
		s.awaitCalls()
		s.Logf("%s; it is over after %.1f s and %d calls", name, time.Since(began).Seconds(), s.goCalls.Load()+s.pythonCalls())
	}
}

func (s *callCluster) wantNothingRetained() {
	pids := map[string]int{"the leader": s.coordinators[s.awaitLeader(0, 1)].cmd.Process.Pid}
	for _, n := range []int{s.workersAdded - 1, s.workersAdded} {
		pids[fmt.Sprint("worker ", n)] = s.childPID(s.members[fmt.Sprint("w", n)])
	}
	for name, pid := range pids {
		_, rest, _ := strings.Cut(string(must.Get(os.ReadFile(fmt.Sprintf("/proc/%d/status", pid)))), "VmHWM:")
		peakMiB := must.Get(strconv.Atoi(strings.Fields(rest)[0])) >> 10
		s.Logf("%s has used up to %d MiB", name, peakMiB)
		if peakMiB > maxCallServerMiB {
			s.Errorf("want at most %d MiB", maxCallServerMiB)
		}
	}

	var storeBytes int64
	for _, path := range s.findFiles("store") {
		if info, err := os.Stat(path); err == nil { // the leader may have deleted the file
			storeBytes += info.Size()
		}
	}
	jobs := s.run("list", "--pki", "pki", "--server", loopbackAddresses(s.ports[:2]...), "--json")
	if storeBytes > maxCallStoreBytes || jobs.status != 0 || strings.Contains(jobs.stdout, `"id"`) {
		s.Errorf("the store has %d bytes, and the list of jobs is %+v", storeBytes, jobs)
	}
}
