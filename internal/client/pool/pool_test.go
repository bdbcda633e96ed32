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

// workerScenario describes what happens to a simulated worker. Its times are relative to the worker's start.
type workerScenario struct {
	runsAfter, attachesAfter, endsAfter time.Duration
	refused, revoked                    bool
}

var (
	healthy = workerScenario{attachesAfter: 2 * time.Second, endsAfter: never}
	queued  = workerScenario{runsAfter: never, attachesAfter: never, endsAfter: never}
	broken  = workerScenario{attachesAfter: never, endsAfter: time.Second}
)

type fakeWorker struct {
	Worker
	workerScenario
	began      time.Time
	isOutdated bool
}

func (w *fakeWorker) hasElapsed(d time.Duration) bool { return time.Since(w.began) >= d }

// fakeCluster simulates a coordinator, a cluster manager and a TokenStore, in virtual time. The test holds mu except
// while time passes.
type fakeCluster struct {
	*testing.T
	mu              sync.Mutex
	pool            *Pool
	stop            func()
	wanted          int
	bad             []string
	placedOn        string                    // if set, workers attach with this host in their names
	scenariosByHost map[string]workerScenario // what happens to a new worker on each host

	// These are sent in the next response only.
	requested *pb.PoolRange
	excess    []string

	reportErr, listErr, tokenErr error
	omitsEnded                   bool
	lostDrains                   int // this many calls of Drain succeed without any effect

	workers            []*fakeWorker
	cancelled, drained []int // indexes of workers
	lists              int
	tokenEnds          time.Time
	lastReport         *pb.ReportPoolRequest
}

func simulate(t *testing.T, c Config, script func(*fakeCluster)) {
	synctest.Test(t, func(t *testing.T) {
		w := &fakeCluster{T: t, scenariosByHost: map[string]workerScenario{"": healthy}}
		w.mu.Lock()
		w.startPool(c)
		defer func() { w.stop() }()
		script(w)
	})
}

// startPool starts the pool in the background, as a new process would.
func (w *fakeCluster) startPool(c Config) {
	c.ID, c.PrintStatus = "p", func(string) {}
	w.pool = New(c, w, w, w)
	ctx, cancel := context.WithCancel(w.Context())
	var running sync.WaitGroup
	running.Go(func() { w.pool.Run(ctx) })
	w.stop = func() { cancel(); w.unlocked(running.Wait) }
}

func (w *fakeCluster) unlocked(f func()) {
	w.mu.Unlock()
	defer w.mu.Lock()
	f()
}

func (w *fakeCluster) lock() (unlock func()) {
	w.mu.Lock()
	return w.mu.Unlock
}

// advanceAndCheckStarts advances the time, and checks the total number of starts so far.
func (w *fakeCluster) advanceAndCheckStarts(d time.Duration, starts int) {
	w.Helper()
	w.unlocked(func() { time.Sleep(d); synctest.Wait() })
	w.checkEqual("starts", len(w.workers), starts)
}

func (w *fakeCluster) checkEqual(what string, got, want any) {
	w.Helper()
	if fmt.Sprint(got) != fmt.Sprint(want) {
		w.Fatalf("%s: %v, want %v", what, got, want)
	}
}

func (w *fakeCluster) checkReason(text string) {
	w.Helper()
	if got := w.lastReport.GetPool().GetReason(); !strings.Contains(got, text) {
		w.Fatalf("the reason %q lacks %q", got, text)
	}
}

func (w *fakeCluster) Report(_ context.Context, r *pb.ReportPoolRequest) (*pb.ReportPoolResponse, error) {
	defer w.lock()()
	w.lastReport = r
	answer := &pb.ReportPoolResponse{Wanted: uint32(w.wanted), BadHosts: w.bad, Requested: w.requested, ExcessWorkers: w.excess}
	w.requested, w.excess = nil, nil
	for _, f := range w.workers {
		if f.hasElapsed(f.attachesAfter) && !f.hasElapsed(f.endsAfter) {
			name := f.Name
			if w.placedOn != "" {
				name = strings.Replace(strings.TrimPrefix(f.Args[0], "--name="), "{host}", w.placedOn, 1)
			}
			answer.Workers = append(answer.Workers, name)
		}
	}
	return answer, w.reportErr
}

func (w *fakeCluster) CreateToken(_ context.Context, _ string, valid time.Duration) (string, error) {
	defer w.lock()()
	return time.Now().Add(valid).Format(time.RFC3339), w.tokenErr
}

func (w *fakeCluster) PutToken(_ context.Context, token string) (err error) {
	defer w.lock()()
	w.tokenEnds, err = time.Parse(time.RFC3339, token)
	return err
}

func (w *fakeCluster) Start(_ context.Context, worker Worker) error {
	defer w.lock()()
	f := w.scenariosByHost[worker.Host]
	w.workers = append(w.workers, &fakeWorker{Worker: worker, workerScenario: f, began: time.Now()})
	if f.refused {
		return errors.New("no such partition")
	}
	return nil
}

func (w *fakeCluster) List(context.Context) (list []Allocation, _ error) {
	defer w.lock()()
	w.lists++
	for _, f := range w.workers {
		switch {
		case f.refused, f.hasElapsed(f.endsAfter) && w.omitsEnded:
		case f.hasElapsed(f.endsAfter):
			list = append(list, Allocation{f.Name, f.Name, Ended, "last line", f.revoked, f.isOutdated})
		case f.hasElapsed(f.runsAfter):
			list = append(list, Allocation{f.Name, f.Name, Running, "", false, f.isOutdated})
		default:
			list = append(list, Allocation{f.Name, f.Name, Pending, "Priority", false, f.isOutdated})
		}
	}
	return list, w.listErr
}

func (w *fakeCluster) Cancel(_ context.Context, a Allocation) error {
	return w.endWorker(a.ID, 0, &w.cancelled)
}

func (w *fakeCluster) Drain(_ context.Context, name string, within time.Duration) error {
	if w.lostDrains > 0 {
		w.lostDrains--
		return nil
	}
	if within == noDrainDeadline {
		within = time.Second // the worker's batches finish
	}
	return w.endWorker(name, within, &w.drained)
}

func (w *fakeCluster) endWorker(name string, in time.Duration, record *[]int) error {
	defer w.lock()()
	i := slices.IndexFunc(w.workers, func(f *fakeWorker) bool { return f.Name == name })
	w.workers[i].endsAfter, *record = time.Since(w.workers[i].began)+in, append(*record, i)
	return nil
}

// fillQueue gives the pool one attached worker and three pending ones.
func (w *fakeCluster) fillQueue() {
	w.wanted = 4
	w.advanceAndCheckStarts(time.Second, 1)
	w.scenariosByHost[""] = queued
	w.advanceAndCheckStarts(5*time.Minute, 4)
}

func TestScaleUp_StartsOneWorkerFirst(t *testing.T) {
	simulate(t, Config{MaxWorkers: 25}, func(w *fakeCluster) {
		w.advanceAndCheckStarts(time.Minute, 0)
		w.wanted = 30
		w.advanceAndCheckStarts(reportInterval, 1)
		w.advanceAndCheckStarts(healthy.attachesAfter, 1)
		w.advanceAndCheckStarts(reportInterval, 1+maxStartsPerRound)
		w.advanceAndCheckStarts(time.Minute, 25)
		w.wanted = 0
		w.advanceAndCheckStarts(time.Minute, 25)
		w.checkEqual("stopped", len(w.cancelled)+len(w.drained), 0)
	})
}

func TestStartBackoff_GrowsAndResets(t *testing.T) {
	for name, test := range map[string]struct {
		workerScenario
		omitted bool
		reason  string
	}{
		"refused":          {workerScenario{refused: true}, false, "no such partition"},
		"ends":             {broken, false, "last line"},
		"vanishes":         {broken, true, "without a message"},
		"ends right after": {workerScenario{attachesAfter: time.Second, endsAfter: time.Second + reportInterval}, false, "last line"},
	} {
		t.Run(name, func(t *testing.T) {
			simulate(t, Config{MaxWorkers: 8}, func(w *fakeCluster) {
				w.wanted, w.scenariosByHost[""], w.omitsEnded = 8, test.workerScenario, test.omitted
				w.advanceAndCheckStarts(5*time.Minute, 5)
				w.checkReason(test.reason)
				w.advanceAndCheckStarts(30*time.Minute, 9)
				w.checkEqual("pause", w.workers[8].began.Sub(w.workers[7].began).Round(time.Minute), maxStartBackoff)
				w.scenariosByHost[""] = healthy
				w.advanceAndCheckStarts(maxStartBackoff, 9+8)
				w.checkEqual("reason", w.lastReport.GetPool().GetReason(), "")
			})
		})
	}
}

func TestStartBackoff_SimultaneousFailuresCountOnce(t *testing.T) {
	simulate(t, Config{MaxWorkers: 8}, func(w *fakeCluster) {
		w.wanted, w.scenariosByHost[""] = 8, workerScenario{attachesAfter: time.Second, endsAfter: 6 * time.Second}
		w.advanceAndCheckStarts(12*time.Second, 8)
		w.checkReason("pause 10s")
		w.advanceAndCheckStarts(5*time.Minute, 8+4)
	})
}

func TestStartBackoff_IgnoresIdleExits(t *testing.T) {
	simulate(t, Config{MinWorkers: 1, MaxWorkers: 2}, func(w *fakeCluster) {
		w.wanted, w.scenariosByHost[""] = 2, workerScenario{attachesAfter: time.Second, endsAfter: time.Second + defaultIdleExit}
		w.advanceAndCheckStarts(defaultIdleExit+6*time.Second, 4)
		for i, want := range []string{"10m0s", "15s", "10m0s", "15s"} {
			w.checkEqual("flag", w.workers[i].Args[1], "--idle-exit="+want)
		}
	})
}

func TestScaleDown_CancelsNewestPendingFirst(t *testing.T) {
	simulate(t, Config{MaxWorkers: 8}, func(w *fakeCluster) {
		w.fillQueue()
		w.checkReason("Priority")
		w.checkEqual("pending", w.lastReport.GetPool().GetPending(), 3)
		w.lists = 0
		w.advanceAndCheckStarts(5*time.Minute, 4)
		w.checkEqual("lists", w.lists, 10)
		w.wanted = 1 // demand drops briefly, as it does between two stages
		w.advanceAndCheckStarts(10*time.Second, 4)
		w.wanted = 4
		w.advanceAndCheckStarts(time.Minute, 4)
		w.wanted = 2
		w.advanceAndCheckStarts(time.Minute, 4)
		w.checkEqual("cancelled", w.cancelled, []int{3, 2})
		w.wanted = 0
		w.advanceAndCheckStarts(minListInterval, 4)
		w.checkEqual("cancelled", w.cancelled, []int{3, 2, 1})
		w.advanceAndCheckStarts(time.Minute, 4)
		w.checkEqual("reason", w.lastReport.GetPool().GetReason(), "")
	})
}

func TestRecovery_NewProcessAdoptsWorkers(t *testing.T) {
	simulate(t, Config{MaxWorkers: 8}, func(w *fakeCluster) {
		w.fillQueue()
		w.stop()
		w.unlocked(func() { w.pool.Deregister(w.Context()) })
		w.listErr = errors.New("the queue is down")
		w.startPool(Config{MaxWorkers: 8})
		w.advanceAndCheckStarts(time.Minute, 4)
		w.checkReason("the queue is down")
		w.listErr, w.wanted = nil, 1
		w.advanceAndCheckStarts(errorRetryDelay, 4)
		w.wanted = 5
		w.advanceAndCheckStarts(time.Minute, 5)
		w.checkEqual("stopped", len(w.cancelled)+len(w.drained), 0)
	})
}

func TestRecovery_OutageKeepsPendingAllocations(t *testing.T) {
	simulate(t, Config{MaxWorkers: 8}, func(w *fakeCluster) {
		w.fillQueue()
		w.reportErr, w.wanted, w.workers[1].workerScenario = errors.New("down"), 1, broken
		w.advanceAndCheckStarts(time.Minute, 4)
		w.reportErr = nil
		w.advanceAndCheckStarts(outageGracePeriod/3, 4)
		w.wanted = 4
		w.advanceAndCheckStarts(reportInterval, 5)
		w.checkEqual("cancelled", w.cancelled, []int{})
	})
}

func TestToken_RenewedBeforeExpiry(t *testing.T) {
	simulate(t, Config{MaxWorkers: 1}, func(w *fakeCluster) {
		w.wanted, w.tokenErr = 1, errors.New("no key")
		w.advanceAndCheckStarts(time.Minute, 0)
		w.checkReason("no key")
		w.tokenErr = nil
		w.advanceAndCheckStarts(tokenLifetime/2, 1)
		w.checkEqual("fresh", time.Until(w.tokenEnds) >= tokenLifetime-tokenRenewInterval, true)
	})
}

func TestScaleUp_ReplacesAndReportsUnattachedWorkers(t *testing.T) {
	simulate(t, Config{MaxWorkers: 2}, func(w *fakeCluster) {
		w.wanted = 1
		w.advanceAndCheckStarts(time.Minute, 1)
		w.workers[0].attachesAfter, w.scenariosByHost[""] = never, workerScenario{attachesAfter: never, endsAfter: never}
		w.advanceAndCheckStarts(detachedTimeout/2, 1)
		w.advanceAndCheckStarts(2*detachedTimeout, 2)
		w.checkReason(w.workers[1].Name + " runs, but")
	})
}

func TestHostChoice_DeadHostBlocksNoOther(t *testing.T) {
	simulate(t, Config{MaxWorkers: 4, Hosts: []string{"dead", "hangs", "a", "b"}}, func(w *fakeCluster) {
		w.wanted, w.scenariosByHost = 1, map[string]workerScenario{"dead": broken, "hangs": queued, "a": healthy, "b": healthy}
		w.advanceAndCheckStarts(minListInterval+slowHostTimeout, 3)
		w.wanted = 4
		w.advanceAndCheckStarts(reportInterval, 4)
		w.checkEqual("hosts", w.workers[2].Host+w.workers[3].Host, "ab")
		w.advanceAndCheckStarts(5*time.Minute, 3+5)
		w.checkReason("dead failed to start")
	})
}

func TestShutdown_CancelsAndDrains(t *testing.T) {
	simulate(t, Config{MaxWorkers: 8}, func(w *fakeCluster) {
		w.fillQueue()
		w.stop()
		starting := w.workers[1]
		starting.workerScenario, starting.began = healthy, time.Now()
		w.unlocked(func() { w.checkEqual("error", w.pool.Shutdown(w.Context(), time.Minute), nil) })
		w.checkEqual("cancelled", w.cancelled, []int{3, 2})
		w.checkEqual("drained", w.drained, []int{0, 1})
		w.checkEqual("waited and ended", starting.hasElapsed(starting.endsAfter) && w.lastReport.GetEnds(), true)
	})
}

func TestSanitizeMessage(t *testing.T) {
	got := sanitizeMessage("bad\n mr1-" + strings.Repeat("a-_Z", 200) + strings.Repeat(" é", 1000))
	if !strings.HasPrefix(got, "bad mr1-… é") || len(got) > maxReasonBytes {
		t.Error(got)
	}
}

func TestStartBackoff_ToleratesSomeRevocations(t *testing.T) {
	simulate(t, Config{MaxWorkers: 1}, func(w *fakeCluster) {
		w.wanted, w.scenariosByHost[""] = 1, workerScenario{endsAfter: time.Second, revoked: true}
		w.advanceAndCheckStarts(19*time.Second, 10)
		w.checkEqual("reason", w.lastReport.GetPool().GetReason(), "")

		w.scenariosByHost[""] = workerScenario{attachesAfter: never, endsAfter: time.Second, revoked: true}
		w.advanceAndCheckStarts(15*time.Second, 10+maxConsecutiveRevocations)
		w.checkReason("failed to start")
	})
}

func TestHostChoice_UsesBadHostsLast(t *testing.T) {
	simulate(t, Config{MaxWorkers: 3, Hosts: []string{"a", "b", "c"}}, func(w *fakeCluster) {
		w.scenariosByHost = map[string]workerScenario{"a": healthy, "b": healthy, "c": healthy}
		w.wanted, w.bad = 3, []string{"b", "a"}
		w.advanceAndCheckStarts(time.Minute, 3)
		w.checkEqual("hosts", []string{w.workers[0].Host, w.workers[1].Host, w.workers[2].Host}, []string{"c", "b", "a"})
	})
}

func TestUsableHosts_ExcludeFailedHost(t *testing.T) {
	simulate(t, Config{MaxWorkers: 2, Hosts: []string{"a", "b"}}, func(w *fakeCluster) {
		w.scenariosByHost = map[string]workerScenario{"a": healthy, "b": broken}
		w.advanceAndCheckStarts(time.Second, 0)
		w.checkEqual("usable hosts", w.lastReport.GetPool().GetUsableHosts(), []string{"a", "b"})
		w.wanted = 2
		w.advanceAndCheckStarts(6*time.Second, 2)
		w.checkEqual("usable hosts", w.lastReport.GetPool().GetUsableHosts(), []string{"a"})
	})
}

func TestUsableHosts_ReportUnavoidableBadHost(t *testing.T) {
	for placedOn, usable := range map[string]string{"a": "a", "a-2": ""} {
		simulate(t, Config{MaxWorkers: 2}, func(w *fakeCluster) {
			w.wanted, w.bad, w.placedOn = 1, []string{"a"}, placedOn
			w.advanceAndCheckStarts(time.Minute, 1)
			w.checkEqual("avoided", w.workers[0].HostsToAvoid, w.bad)
			w.checkEqual("usable hosts", w.lastReport.GetPool().GetUsableHosts(), []string{usable})
		})
	}
}

func TestRecovery_KeepsScaledRangeUntilRestart(t *testing.T) {
	config := Config{MinWorkers: 2, MaxWorkers: 2}
	simulate(t, config, func(w *fakeCluster) {
		reported := func() []uint32 { return []uint32{w.lastReport.Pool.Min, w.lastReport.Pool.Max} }
		w.wanted = 6
		w.advanceAndCheckStarts(time.Minute, 2)
		w.requested = &pb.PoolRange{Min: 3, Max: 6}
		w.advanceAndCheckStarts(time.Minute, 6)
		w.reportErr = errors.New("no leader")
		w.advanceAndCheckStarts(time.Minute, 6)
		w.reportErr = nil
		w.advanceAndCheckStarts(time.Minute, 6)
		w.checkEqual("after a failover", reported(), "[3 6]")
		w.stop()
		w.startPool(config)
		w.advanceAndCheckStarts(time.Minute, 6)
		w.checkEqual("after a restart", reported(), "[2 2]")
	})
}

func TestScaleDown_IsNotAFailedStart(t *testing.T) {
	simulate(t, Config{MaxWorkers: 3}, func(w *fakeCluster) {
		w.wanted = 3
		w.advanceAndCheckStarts(6*time.Second, 3)
		w.wanted, w.excess = 1, []string{w.workers[1].Name, w.workers[2].Name}
		w.advanceAndCheckStarts(time.Minute, 3)
		w.checkEqual("drained", w.drained, "[1 2]")
		w.checkEqual("reason", w.lastReport.GetPool().GetReason(), "")
	})
}

func TestScaleDown_CancelsPendingAboveNewMax(t *testing.T) {
	simulate(t, Config{MaxWorkers: 8}, func(w *fakeCluster) {
		w.fillQueue()
		w.requested = &pb.PoolRange{Max: 2}
		w.advanceAndCheckStarts(reportInterval, 4)
		w.wanted = 2
		w.advanceAndCheckStarts(2*minListInterval, 4)
		w.checkEqual("cancelled", w.cancelled, "[3 2]")
	})
}
