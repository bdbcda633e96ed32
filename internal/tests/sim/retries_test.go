package sim

import (
	"fmt"
	"testing"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// retryCase is a world without random faults, in which a test arranges the failures of one job of programs. All times
// are simulated.
type retryCase struct {
	*world
	t    *testing.T
	kind itemKind
}

// forEachRetryCase runs a test on hosts with one slot, for both kinds of programs and with several seeds, which vary
// the order of events.
func forEachRetryCase(t *testing.T, hosts int, test func(*testing.T, retryCase)) {
	for name, kind := range map[string]itemKind{"values": programInvocations, "files": programPerFile} {
		for seed := range longtest.Size[uint64](2, 20) {
			t.Run(fmt.Sprintf("%d hosts, %s, seed %d", hosts, name, seed), func(t *testing.T) {
				w := newEmptyWorld(seed)
				w.params = faultFreeParams()
				w.populate(1, 0, 0)
				for range hosts {
					w.addWorkerOnOwnHost(1)
				}
				test(t, retryCase{w, t, kind})
			})
		}
	}
}

// jobReport summarizes a job that has ended.
type jobReport struct {
	succeededItems int
	elapsed        time.Duration
	attempts       []*attemptRecord // the attempts that have run the program
}

// runUntilJobEnds runs the world until the job has ended.
func (s retryCase) runUntilJobEnds(d *jobDef) (r jobReport) {
	s.t.Helper()
	s.startAll()
	var job *state.Job
	hasEnded := s.runUntil(time.Hour+time.Duration(d.recordCount)*d.timePerRecord, func() bool {
		job = s.checker.durableState.Job(s.clients[d.clientIndex].jobID)
		return job != nil && job.Phase.HasEnded()
	})
	if !hasEnded || s.checker.violation != nil {
		s.t.Fatalf("%sthe checker reports: %v", s.formatWaitingClients(), s.checker.violation)
	}

	r.succeededItems = int(job.Stages[1].Counters.GetRecordsOut())
	r.elapsed = s.checker.jobs[job.ID].elapsed
	for _, x := range s.checker.attemptsByJob[job.ID] {
		if x.kind == model.KindProcess {
			r.attempts = append(r.attempts, x)
		}
	}
	return r
}

// countItemStarts counts the starts of the items from one position up to another.
func (r jobReport) countItemStarts(from, to model.Position) (n int) {
	for _, x := range r.attempts {
		n += int(max(min(x.To, to)-max(x.From, from), 0))
	}
	return n
}

func TestRetryPolicy_BrokenHostsFailFewItems(t *testing.T) {
	for broken, mayFail := range map[int]int{1: 0, 2: 4} {
		for _, each := range []time.Duration{time.Second, time.Hour} {
			t.Run(fmt.Sprintf("%d broken, items of %v", broken, each), func(t *testing.T) {
				forEachRetryCase(t, 3, func(t *testing.T, s retryCase) {
					if each == time.Hour { // save most of the heartbeats and timers
						s.params.ledger.SpeculationFactor = 0
						s.params.ledger.RepeatedOfferInterval = 2 * time.Minute
						s.params.ledger.Fleet.HeartbeatInterval = 2 * time.Minute
						s.params.ledger.Fleet.LeaseDuration = 10 * time.Minute
					}
					d := s.addItemJob(s.kind, 60, retriesUnset, each)
					for _, k := range s.workers[:broken] {
						k.brokenPeriod = timeInterval{d.submitAt + each/2, never} // its first item succeeds
					}
					if failed := 60 - s.runUntilJobEnds(d).succeededItems; failed > mayFail {
						t.Errorf("%d of 60 items failed, want at most %d", failed, mayFail)
					}
					if s.eventCounts["call on a broken host"] == 0 {
						t.Error("no item reached a broken host")
					}
				})
			})
		}
	}
}

// The healthy host's latest attempt has failed too, for as long as its next item runs.
func TestRetryPolicy_UsesHealthyHostAfterOneFailure(t *testing.T) {
	forEachRetryCase(t, 3, func(t *testing.T, s retryCase) {
		d := s.addItemJob(s.kind, 60, retriesUnset, 10*time.Second)
		broken := d.submitAt + 5*time.Second
		s.workers[0].brokenPeriod = timeInterval{broken, never}
		s.workers[1].brokenPeriod = timeInterval{broken, never}
		// This host starts its second item first, and fails only that one.
		healthy := s.workers[2]
		healthy.speedFactor = 1.25
		healthy.brokenPeriod = timeInterval{broken, never}
		var repair func()
		repair = func() {
			if s.eventCounts["call on a broken host"] > 0 {
				healthy.brokenPeriod = timeInterval{}
				return
			}
			s.scheduleAfter(brokenHostFailureDelay/2, repair)
		}
		s.scheduleAfter(broken, repair)
		if failed := 60 - s.runUntilJobEnds(d).succeededItems; failed > 5 {
			t.Errorf("%d of 60 items failed, want at most 5", failed)
		}
	})
}

func TestRetryPolicy_WaitsOneMinuteForBusyHost(t *testing.T) {
	forEachRetryCase(t, 1, func(t *testing.T, s retryCase) {
		s.addStreamHost()
		d := s.addItemJob(s.kind, 5, retriesUnset, time.Second)
		d.submitAt = time.Minute
		d.calls.badRecords[0] = true
		if r := s.runUntilJobEnds(d); r.succeededItems != 4 || r.elapsed < time.Minute || r.elapsed > 2*time.Minute {
			t.Errorf("%d items succeeded in %v, want 4 in one to two minutes", r.succeededItems, r.elapsed)
		}
	})
}

func TestRetryPolicy_WaitsFiveMinutesForPool(t *testing.T) {
	forEachRetryCase(t, 2, func(t *testing.T, s retryCase) {
		s.addPool(2, time.Hour)
		d := s.addItemJob(s.kind, 5, retriesUnset, time.Second)
		d.submitAt = time.Minute
		d.calls.badRecords[0] = true
		if r := s.runUntilJobEnds(d); r.succeededItems != 4 || r.elapsed < 5*time.Minute || r.elapsed > 6*time.Minute {
			t.Errorf("%d items succeeded in %v, want 4 in five to six minutes", r.succeededItems, r.elapsed)
		}
	})
}

func TestRetryPolicy_BadFirstItemLeavesNoHostIdle(t *testing.T) {
	forEachRetryCase(t, 2, func(t *testing.T, s retryCase) {
		d := s.addItemJob(s.kind, 41, 0, time.Second)
		d.calls.badRecords[0] = true
		r := s.runUntilJobEnds(d)
		if r.succeededItems != 40 || r.countItemStarts(0, 1) != 1 {
			t.Errorf("%d items succeeded and the bad item started %d times, want 40 and 1", r.succeededItems, r.countItemStarts(0, 1))
		}
		if r.elapsed > 25*time.Second {
			t.Errorf("41 items of a second took %v, so they did not use both hosts", r.elapsed)
		}
	})
}

func TestRetryPolicy_ItemsStayParallelAfterWorkerLosses(t *testing.T) {
	forEachRetryCase(t, 1, func(t *testing.T, s retryCase) {
		k := s.workers[0]
		k.slots = 8
		d := s.addItemJob(s.kind, 8, retriesUnset, 5*time.Minute)
		for _, at := range []simTime{time.Minute, 2 * time.Minute} {
			s.scheduleAfter(at, func() { k.stopWithSupervisor(pb.GossipState_GOSSIP_STATE_DEAD) })
		}
		r := s.runUntilJobEnds(d)
		if r.succeededItems != 8 || r.countItemStarts(0, 8) != 3*8 {
			t.Errorf("%d items succeeded after %d starts, want 8 after 24", r.succeededItems, r.countItemStarts(0, 8))
		}
		if r.elapsed >= 2*d.timePerRecord {
			t.Errorf("the job took %v, so its items did not all run at once", r.elapsed)
		}
	})
}

func TestRetryPolicy_BadItemStartsOnAtMostTwoHosts(t *testing.T) {
	for hosts, want := range map[int]int{1: 1, 2: 2, 5: 2} {
		forEachRetryCase(t, hosts, func(t *testing.T, s retryCase) {
			d := s.addItemJob(s.kind, 20, retriesUnset, time.Second)
			d.calls.badRecords[10] = true
			if r := s.runUntilJobEnds(d); r.countItemStarts(10, 11) != want || r.countItemStarts(0, 20) != 19+want {
				t.Errorf("the bad item had %d of %d starts, want %d of %d", r.countItemStarts(10, 11), r.countItemStarts(0, 20), want, 19+want)
			}
		})
	}
}

func TestRetryPolicy_JobOfOnlyBadItemsEndsEarly(t *testing.T) {
	for _, hosts := range []int{1, 2, 3, 8} {
		forEachRetryCase(t, hosts, func(t *testing.T, s retryCase) {
			d := s.addItemJob(s.kind, 500, retriesUnset, brokenHostFailureDelay)
			for n := range d.recordCount {
				d.calls.badRecords[n] = true
			}
			if starts := s.runUntilJobEnds(d).countItemStarts(0, 500); starts > 100 {
				t.Errorf("500 bad items ended their job after %d starts, want at most 100", starts)
			}
		})
	}
}
