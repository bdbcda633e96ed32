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

// retryCase is a calm world in which a test arranges the failures of one job of programs. All times are simulated.
type retryCase struct {
	*world
	t    *testing.T
	kind itemKind
}

// eachRetryCase runs a test on hosts with one slot, for both kinds of programs and with several seeds, which vary the
// order of events.
func eachRetryCase(t *testing.T, hosts int, test func(*testing.T, retryCase)) {
	for name, kind := range map[string]itemKind{"values": programInvocations, "files": programPerFile} {
		for seed := range longtest.Size[uint64](2, 20) {
			t.Run(fmt.Sprintf("%d hosts, %s, seed %d", hosts, name, seed), func(t *testing.T) {
				w := emptyWorld(seed)
				w.params = calmParams()
				w.populate(1, 0, 0)
				for range hosts {
					w.addHost(1)
				}
				test(t, retryCase{w, t, kind})
			})
		}
	}
}

// jobReport summarizes a job that has ended.
type jobReport struct {
	succeeded int
	took      time.Duration
	runs      []*run // the attempts that have run the program
}

// finish runs the world until the job has ended.
func (s retryCase) finish(d *jobDef) (r jobReport) {
	s.t.Helper()
	s.begin()
	var job *state.Job
	hasEnded := s.run(time.Hour+time.Duration(d.records)*d.perRecord, func() bool {
		job = s.checker.durable.Job(s.clients[d.number].id)
		return job != nil && job.Phase.HasEnded()
	})
	if !hasEnded || s.checker.fault != nil {
		s.t.Fatalf("%sthe checker reports: %v", s.unsettled(), s.checker.fault)
	}
	r.succeeded = int(job.Stages[1].Counters.GetRecordsOut())
	r.took = s.checker.jobs[job.ID].took
	for _, x := range s.checker.runs[job.ID] {
		if x.kind == model.KindProcess {
			r.runs = append(r.runs, x)
		}
	}
	return r
}

// starts counts the starts of the items from one position up to another.
func (r jobReport) starts(from, to model.Position) (n int) {
	for _, x := range r.runs {
		n += int(max(min(x.To, to)-max(x.From, from), 0))
	}
	return n
}

func TestHostsBreakDuringAJob(t *testing.T) {
	for broken, mayFail := range map[int]int{1: 0, 2: 4} {
		for _, each := range []time.Duration{time.Second, time.Hour} {
			t.Run(fmt.Sprintf("%d broken, items of %v", broken, each), func(t *testing.T) {
				eachRetryCase(t, 3, func(t *testing.T, s retryCase) {
					if each == time.Hour { // save most of the heartbeats and timers
						s.params.ledger.SpeculationFactor = 0
						s.params.ledger.Fleet.HeartbeatInterval = 2 * time.Minute
						s.params.ledger.Fleet.LeaseDuration = 10 * time.Minute
					}
					d := s.addItems(s.kind, 60, defaultRetries, each)
					for _, k := range s.workers[:broken] {
						k.failsItems = period{d.submitAt + each/2, never} // its first item succeeds
					}
					if failed := 60 - s.finish(d).succeeded; failed > mayFail {
						t.Errorf("%d of 60 items failed, want at most %d", failed, mayFail)
					}
					if s.seen["call on a broken host"] == 0 {
						t.Error("no item reached a broken host")
					}
				})
			})
		}
	}
}

// The healthy host's latest attempt has failed too, for as long as its next item runs.
func TestTwoBrokenHostsAndOneBadMoment(t *testing.T) {
	eachRetryCase(t, 3, func(t *testing.T, s retryCase) {
		d := s.addItems(s.kind, 60, defaultRetries, 10*time.Second)
		broken := d.submitAt + 5*time.Second
		s.workers[0].failsItems = period{broken, never}
		s.workers[1].failsItems = period{broken, never}
		// This host starts its second item first, and fails only that one.
		healthy := s.workers[2]
		healthy.speed = 1.25
		healthy.failsItems = period{broken, never}
		var repair func()
		repair = func() {
			if s.seen["call on a broken host"] > 0 {
				healthy.failsItems = period{}
				return
			}
			s.after(failTime/2, repair)
		}
		s.after(broken, repair)
		if failed := 60 - s.finish(d).succeeded; failed > 5 {
			t.Errorf("%d of 60 items failed, want at most 5", failed)
		}
	})
}

func TestABadItemWaitsAMinuteForAStreamsHost(t *testing.T) {
	eachRetryCase(t, 1, func(t *testing.T, s retryCase) {
		s.addStreamHost()
		d := s.addItems(s.kind, 5, defaultRetries, time.Second)
		d.submitAt = time.Minute
		d.calls.bad[0] = true
		if r := s.finish(d); r.succeeded != 4 || r.took < time.Minute || r.took > 2*time.Minute {
			t.Errorf("%d items succeeded in %v, want 4 in one to two minutes", r.succeeded, r.took)
		}
	})
}

func TestABadItemWaitsFiveMinutesForAPool(t *testing.T) {
	eachRetryCase(t, 2, func(t *testing.T, s retryCase) {
		s.addPool(2, time.Hour)
		d := s.addItems(s.kind, 5, defaultRetries, time.Second)
		d.submitAt = time.Minute
		d.calls.bad[0] = true
		if r := s.finish(d); r.succeeded != 4 || r.took < 5*time.Minute || r.took > 6*time.Minute {
			t.Errorf("%d items succeeded in %v, want 4 in five to six minutes", r.succeeded, r.took)
		}
	})
}

func TestABadFirstItemIdlesNoHostWithoutRetries(t *testing.T) {
	eachRetryCase(t, 2, func(t *testing.T, s retryCase) {
		d := s.addItems(s.kind, 41, 0, time.Second)
		d.calls.bad[0] = true
		r := s.finish(d)
		if r.succeeded != 40 || r.starts(0, 1) != 1 {
			t.Errorf("%d items succeeded and the bad item started %d times, want 40 and 1", r.succeeded, r.starts(0, 1))
		}
		if r.took > 25*time.Second {
			t.Errorf("41 items of a second took %v, so they did not use both hosts", r.took)
		}
	})
}

func TestItemsStayParallelAfterTwoLostWorkers(t *testing.T) {
	eachRetryCase(t, 1, func(t *testing.T, s retryCase) {
		k := s.workers[0]
		k.slots = 8
		d := s.addItems(s.kind, 8, defaultRetries, 5*time.Minute)
		for _, at := range []moment{time.Minute, 2 * time.Minute} {
			s.after(at, func() { k.stop(pb.GossipState_GOSSIP_STATE_DEAD) })
		}
		r := s.finish(d)
		if r.succeeded != 8 || r.starts(0, 8) != 3*8 {
			t.Errorf("%d items succeeded after %d starts, want 8 after 24", r.succeeded, r.starts(0, 8))
		}
		if r.took >= 2*d.perRecord {
			t.Errorf("the job took %v, so its items did not all run at once", r.took)
		}
	})
}

func TestABadItemStartsOnAtMostTwoHosts(t *testing.T) {
	for hosts, want := range map[int]int{1: 1, 2: 2, 5: 2} {
		eachRetryCase(t, hosts, func(t *testing.T, s retryCase) {
			d := s.addItems(s.kind, 20, defaultRetries, time.Second)
			d.calls.bad[10] = true
			if r := s.finish(d); r.starts(10, 11) != want || r.starts(0, 20) != 19+want {
				t.Errorf("the bad item had %d of %d starts, want %d of %d", r.starts(10, 11), r.starts(0, 20), want, 19+want)
			}
		})
	}
}

func TestAJobOfBadItemsEndsEarly(t *testing.T) {
	for _, hosts := range []int{1, 2, 3, 8} {
		eachRetryCase(t, hosts, func(t *testing.T, s retryCase) {
			d := s.addItems(s.kind, 500, defaultRetries, failTime)
			for n := range d.records {
				d.calls.bad[n] = true
			}
			if starts := s.finish(d).starts(0, 500); starts > 100 {
				t.Errorf("500 bad items ended their job after %d starts, want at most 100", starts)
			}
		})
	}
}
