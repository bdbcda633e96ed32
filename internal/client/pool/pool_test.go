package pool

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
)

const never = 1000 * time.Hour

// fate describes what happens to a simulated worker. Its times are relative to the worker's start.
type fate struct {
	runs, attaches, ends time.Duration
	refused, revoked     bool
}

var (
	healthy = fate{attaches: 2 * time.Second, ends: never}
	queued  = fate{runs: never, attaches: never, ends: never}
	broken  = fate{attaches: never, ends: time.Second}
)

type fakeWorker struct {
	Worker
	fate
	began time.Time
}

func (w *fakeWorker) past(d time.Duration) bool { return time.Since(w.began) >= d }

// world simulates a coordinator, a cluster manager and a TokenPlace, in virtual time. The test holds mu except
// while time passes.
type world struct {
	*testing.T
	mu       sync.Mutex
	pool     *Pool
	stop     func()
	wanted   int
	bad      []string
	placedOn string          // if set, workers attach with this host in their names
	fates    map[string]fate // what happens to a new worker on each host

	// These are sent in the next answer only.
	requested *pb.PoolRange
	excess    []string

	reportErr, listErr, tokenErr error
	omitsEnded                   bool

	workers            []*fakeWorker
	cancelled, drained []int // indexes of workers
	lists              int
	tokenEnds          time.Time
	last               *pb.ReportPoolRequest
}

func simulate(t *testing.T, c Config, script func(*world)) {
	synctest.Test(t, func(t *testing.T) {
		w := &world{T: t, fates: map[string]fate{"": healthy}}
		w.mu.Lock()
		w.run(c)
		defer func() { w.stop() }()
		script(w)
	})
}

// run starts the pool in the background, as a new process would.
func (w *world) run(c Config) {
	c.ID, c.Say = "p", func(string) {}
	w.pool = New(c, w, w, w)
	ctx, cancel := context.WithCancel(w.Context())
	var running sync.WaitGroup
	running.Go(func() { w.pool.Run(ctx) })
	w.stop = func() { cancel(); w.unlocked(running.Wait) }
}

func (w *world) unlocked(f func()) {
	w.mu.Unlock()
	defer w.mu.Lock()
	f()
}

func (w *world) lock() (unlock func()) {
	w.mu.Lock()
	return w.mu.Unlock
}

// after advances the time, and checks the total number of starts so far.
func (w *world) after(d time.Duration, starts int) {
	w.Helper()
	w.unlocked(func() { time.Sleep(d); synctest.Wait() })
	w.equal("starts", len(w.workers), starts)
}

func (w *world) equal(what string, got, want any) {
	w.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		w.Fatalf("%s: %v, want %v", what, got, want)
	}
}

func (w *world) shows(text string) {
	w.Helper()
	if got := w.last.GetPool().GetReason(); !strings.Contains(got, text) {
		w.Fatalf("the reason %q lacks %q", got, text)
	}
}

func (w *world) Report(_ context.Context, r *pb.ReportPoolRequest) (*pb.ReportPoolResponse, error) {
	defer w.lock()()
	w.last = r
	answer := &pb.ReportPoolResponse{Wanted: uint32(w.wanted), BadHosts: w.bad, Requested: w.requested, ExcessWorkers: w.excess}
	w.requested, w.excess = nil, nil
	for _, f := range w.workers {
		if f.past(f.attaches) && !f.past(f.ends) {
			name := f.Name
			if w.placedOn != "" {
				name = strings.Replace(strings.TrimPrefix(f.Args[0], "--name="), "{host}", w.placedOn, 1)
			}
			answer.Workers = append(answer.Workers, name)
		}
	}
	return answer, w.reportErr
}

func (w *world) Token(_ context.Context, _ string, valid time.Duration) (string, error) {
	defer w.lock()()
	return time.Now().Add(valid).Format(time.RFC3339), w.tokenErr
}

func (w *world) PutToken(_ context.Context, token string) (err error) {
	defer w.lock()()
	w.tokenEnds, err = time.Parse(time.RFC3339, token)
	return err
}

func (w *world) Start(_ context.Context, worker Worker) error {
	defer w.lock()()
	f := w.fates[worker.Host]
	w.workers = append(w.workers, &fakeWorker{worker, f, time.Now()})
	if f.refused {
		return errors.New("no such partition")
	}
	return nil
}

func (w *world) List(context.Context) (list []Allocation, _ error) {
	defer w.lock()()
	w.lists++
	for _, f := range w.workers {
		switch {
		case f.refused, f.past(f.ends) && w.omitsEnded:
		case f.past(f.ends):
			list = append(list, Allocation{f.Name, f.Name, Ended, "last line", f.revoked})
		case f.past(f.runs):
			list = append(list, Allocation{f.Name, f.Name, Running, "", false})
		default:
			list = append(list, Allocation{f.Name, f.Name, Pending, "Priority", false})
		}
	}
	return list, w.listErr
}

func (w *world) Cancel(_ context.Context, a Allocation) error { return w.end(a.ID, 0, &w.cancelled) }

func (w *world) Drain(_ context.Context, name string, within time.Duration) error {
	if within == noDeadline {
		within = time.Second // the worker's batches finish
	}
	return w.end(name, within, &w.drained)
}

func (w *world) end(name string, in time.Duration, record *[]int) error {
	defer w.lock()()
	i := slices.IndexFunc(w.workers, func(f *fakeWorker) bool { return f.Name == name })
	w.workers[i].ends, *record = time.Since(w.workers[i].began)+in, append(*record, i)
	return nil
}

// fillQueue gives the pool one attached worker and three pending ones.
func (w *world) fillQueue() {
	w.wanted = 4
	w.after(time.Second, 1)
	w.fates[""] = queued
	w.after(5*time.Minute, 4)
}

func TestOneWorkerGoesFirst(t *testing.T) {
	simulate(t, Config{Max: 25}, func(w *world) {
		w.after(time.Minute, 0)
		w.wanted = 30
		w.after(round, 1)
		w.after(healthy.attaches, 1)
		w.after(round, 1+startsPerRound)
		w.after(time.Minute, 25)
		w.wanted = 0
		w.after(time.Minute, 25)
		w.equal("stopped", len(w.cancelled)+len(w.drained), 0)
	})
}

func TestPausesGrowAndEnd(t *testing.T) {
	for name, test := range map[string]struct {
		fate
		omitted bool
		reason  string
	}{
		"refused":          {fate{refused: true}, false, "no such partition"},
		"ends":             {broken, false, "last line"},
		"vanishes":         {broken, true, "without a message"},
		"ends right after": {fate{attaches: time.Second, ends: time.Second + round}, false, "last line"},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, Config{Max: 8}, func(w *world) {
				w.wanted, w.fates[""], w.omitsEnded = 8, test.fate, test.omitted
				w.after(5*time.Minute, 5)
				w.shows(test.reason)
				w.after(30*time.Minute, 9)
				w.equal("pause", w.workers[8].began.Sub(w.workers[7].began).Round(time.Minute), longestPause)
				w.fates[""] = healthy
				w.after(longestPause, 9+8)
				w.equal("reason", w.last.GetPool().GetReason(), "")
			})
		})
	}
}

func TestWorkersThatFailTogetherCountOnce(t *testing.T) {
	simulate(t, Config{Max: 8}, func(w *world) {
		w.wanted, w.fates[""] = 8, fate{attaches: time.Second, ends: 6 * time.Second}
		w.after(12*time.Second, 8)
		w.shows("pause 10s")
		w.after(5*time.Minute, 8+4)
	})
}

func TestLeaversAreReplacedWithoutAPause(t *testing.T) {
	simulate(t, Config{Min: 1, Max: 2}, func(w *world) {
		w.wanted, w.fates[""] = 2, fate{attaches: time.Second, ends: time.Second + defaultIdleExit}
		w.after(defaultIdleExit+6*time.Second, 4)
		for i, want := range []string{"10m0s", "15s", "10m0s", "15s"} {
			w.equal("flag", w.workers[i].Args[1], "--idle-exit="+want)
		}
	})
}

func TestPendingWorkersAreCancelledNewestFirst(t *testing.T) {
	simulate(t, Config{Max: 8}, func(w *world) {
		w.fillQueue()
		w.shows("Priority")
		w.equal("pending", w.last.GetPool().GetPending(), 3)
		w.lists = 0
		w.after(5*time.Minute, 4)
		w.equal("lists", w.lists, 10)
		w.wanted = 1 // demand drops briefly, as it does between two stages
		w.after(10*time.Second, 4)
		w.wanted = 4
		w.after(time.Minute, 4)
		w.wanted = 2
		w.after(time.Minute, 4)
		w.equal("cancelled", w.cancelled, []int{3, 2})
		w.wanted = 0
		w.after(listOften, 4)
		w.equal("cancelled", w.cancelled, []int{3, 2, 1})
		w.after(time.Minute, 4)
		w.equal("reason", w.last.GetPool().GetReason(), "")
	})
}

func TestANewProcessAdoptsTheWorkers(t *testing.T) {
	simulate(t, Config{Max: 8}, func(w *world) {
		w.fillQueue()
		w.stop()
		w.unlocked(func() { w.pool.Leave(w.Context()) })
		w.listErr = errors.New("the queue is down")
		w.run(Config{Max: 8})
		w.after(time.Minute, 4)
		w.shows("the queue is down")
		w.listErr, w.wanted = nil, 1
		w.after(retryAfter, 4)
		w.wanted = 5
		w.after(time.Minute, 5)
		w.equal("stopped", len(w.cancelled)+len(w.drained), 0)
	})
}

func TestAnOutageKeepsThePlacesInTheQueue(t *testing.T) {
	simulate(t, Config{Max: 8}, func(w *world) {
		w.fillQueue()
		w.reportErr, w.wanted, w.workers[1].fate = errors.New("down"), 1, broken
		w.after(time.Minute, 4)
		w.reportErr = nil
		w.after(recovery/3, 4)
		w.wanted = 4
		w.after(round, 5)
		w.equal("cancelled", w.cancelled, []int{})
	})
}

func TestTheTokenStaysValid(t *testing.T) {
	simulate(t, Config{Max: 1}, func(w *world) {
		w.wanted, w.tokenErr = 1, errors.New("no key")
		w.after(time.Minute, 0)
		w.shows("no key")
		w.tokenErr = nil
		w.after(tokenValid/2, 1)
		w.equal("fresh", time.Until(w.tokenEnds) >= tokenValid-renewEvery, true)
	})
}

func TestSilentWorkers(t *testing.T) {
	simulate(t, Config{Max: 2}, func(w *world) {
		w.wanted = 1
		w.after(time.Minute, 1)
		w.workers[0].attaches, w.fates[""] = never, fate{attaches: never, ends: never}
		w.after(lostAfter/2, 1)
		w.after(2*lostAfter, 2)
		w.shows(w.workers[1].Name + " runs, but")
	})
}

func TestADeadHostHoldsBackNoOther(t *testing.T) {
	simulate(t, Config{Max: 4, Hosts: []string{"dead", "hangs", "a", "b"}}, func(w *world) {
		w.wanted, w.fates = 1, map[string]fate{"dead": broken, "hangs": queued, "a": healthy, "b": healthy}
		w.after(listOften+slowHost, 3)
		w.wanted = 4
		w.after(round, 4)
		w.equal("hosts", w.workers[2].Host+w.workers[3].Host, "ab")
		w.after(5*time.Minute, 3+5)
		w.shows("dead failed to start")
	})
}

func TestEndCancelsAndDrains(t *testing.T) {
	simulate(t, Config{Max: 8}, func(w *world) {
		w.fillQueue()
		w.stop()
		starting := w.workers[1]
		starting.fate, starting.began = healthy, time.Now()
		w.unlocked(func() { w.equal("error", w.pool.End(w.Context(), time.Minute), nil) })
		w.equal("cancelled", w.cancelled, []int{3, 2})
		w.equal("drained", w.drained, []int{0, 1})
		w.equal("waited and ended", starting.past(starting.ends) && w.last.GetEnds(), true)
	})
}

func TestReasonsHoldNoToken(t *testing.T) {
	got := publishable("bad\n mr1-" + strings.Repeat("a-_Z", 200) + strings.Repeat(" é", 1000))
	if !strings.HasPrefix(got, "bad mr1-… é") || len(got) > maxReasonBytes {
		t.Error(got)
	}
}

func TestARevokedWorkerIsNoFailedStart(t *testing.T) {
	simulate(t, Config{Max: 1}, func(w *world) {
		w.wanted, w.fates[""] = 1, fate{ends: time.Second, revoked: true}
		w.after(19*time.Second, 10)
		w.equal("reason", w.last.GetPool().GetReason(), "")

		w.fates[""] = fate{attaches: never, ends: time.Second, revoked: true}
		w.after(15*time.Second, 10+maxRevoked)
		w.shows("failed to start")
	})
}

func TestABadHostGetsAWorkerLast(t *testing.T) {
	simulate(t, Config{Max: 3, Hosts: []string{"a", "b", "c"}}, func(w *world) {
		w.fates = map[string]fate{"a": healthy, "b": healthy, "c": healthy}
		w.wanted, w.bad = 3, []string{"b", "a"}
		w.after(time.Minute, 3)
		w.equal("hosts", []string{w.workers[0].Host, w.workers[1].Host, w.workers[2].Host}, []string{"c", "b", "a"})
	})
}

func TestAHostThatFailsToStartIsNoSecondHost(t *testing.T) {
	simulate(t, Config{Max: 2, Hosts: []string{"a", "b"}}, func(w *world) {
		w.fates = map[string]fate{"a": healthy, "b": broken}
		w.after(time.Second, 0)
		w.equal("usable hosts", w.last.GetPool().GetUsableHosts(), []string{"a", "b"})
		w.wanted = 2
		w.after(6*time.Second, 2)
		w.equal("usable hosts", w.last.GetPool().GetUsableHosts(), []string{"a"})
	})
}

func TestAClusterManagerMayHaveNoOtherHost(t *testing.T) {
	for placedOn, usable := range map[string]string{"a": "a", "a-2": ""} {
		simulate(t, Config{Max: 2}, func(w *world) {
			w.wanted, w.bad, w.placedOn = 1, []string{"a"}, placedOn
			w.after(time.Minute, 1)
			w.equal("avoided", w.workers[0].Avoid, w.bad)
			w.equal("usable hosts", w.last.GetPool().GetUsableHosts(), []string{usable})
		})
	}
}

func TestAScaledPoolKeepsItsRangeUntilItRestarts(t *testing.T) {
	config := Config{Min: 2, Max: 2}
	simulate(t, config, func(w *world) {
		reported := func() []uint32 { return []uint32{w.last.Pool.Min, w.last.Pool.Max} }
		w.wanted = 6
		w.after(time.Minute, 2)
		w.requested = &pb.PoolRange{Min: 3, Max: 6}
		w.after(time.Minute, 6)
		w.reportErr = errors.New("no leader")
		w.after(time.Minute, 6)
		w.reportErr = nil
		w.after(time.Minute, 6)
		w.equal("after a failover", reported(), "[3 6]")
		w.stop()
		w.run(config)
		w.after(time.Minute, 6)
		w.equal("after a restart", reported(), "[2 2]")
	})
}

func TestScalingDownIsNoFailedStart(t *testing.T) {
	simulate(t, Config{Max: 3}, func(w *world) {
		w.wanted = 3
		w.after(6*time.Second, 3)
		w.wanted, w.excess = 1, []string{w.workers[1].Name, w.workers[2].Name}
		w.after(time.Minute, 3)
		w.equal("drained", w.drained, "[1 2]")
		w.equal("reason", w.last.GetPool().GetReason(), "")
	})
}

func TestScalingDownCancelsPendingWorkers(t *testing.T) {
	simulate(t, Config{Max: 8}, func(w *world) {
		w.fillQueue()
		w.requested = &pb.PoolRange{Max: 2}
		w.after(round, 4)
		w.wanted = 2
		w.after(2*listOften, 4)
		w.equal("cancelled", w.cancelled, "[3 2]")
	})
}
