package sim

import (
	"cmp"
	"fmt"
	"math/bits"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// settleTime is how long a world may take to finish after its faults end, not counting hangTime.
const settleTime = 20 * time.Minute

// Outcome is the result of one run.
type Outcome struct {
	// Hashes identify the run's events. The same seed gives the same hashes.
	Hashes []uint64
	// Fault is the first fault that the checker found, or nil.
	Fault error
	// Seen counts the events by kind.
	Seen map[string]int
}

// Run simulates the world of a seed in a setup. It passes a trace to tracer, unless that is nil.
func Run(seed uint64, setup Setup, tracer func(string)) Outcome {
	w := worldOf(seed, setup)
	w.tracer = tracer
	return w.simulate()
}

// worldOf draws the world of a seed in a setup.
func worldOf(seed uint64, setup Setup) *world {
	w := newWorld(seed)
	w.setup = setup
	switch setup {
	case Incremental:
		w.makeIncremental()
	case Pipelines:
		w.makePipelines()
	case Shuffle:
		w.makeShuffleServers()
	case Local, SSH:
		w.makeLocal(setup)
	case Retries:
		w.makeRetries()
	case Elections:
		w.makeElections()
	}
	return w
}

// simulate runs a world to its end.
func (w *world) simulate() (o Outcome) {
	defer func() {
		if p := recover(); p != nil && w.tracer == nil {
			o = Outcome{w.hashes, fmt.Errorf("after %v: panic: %v", w.now, p), w.seen}
		} else if p != nil {
			panic(p)
		}
	}()
	if w.setup == Slots {
		w.simulateSlots()
		return Outcome{w.hashes, w.checker.fault, w.seen}
	}
	w.begin()
	if !w.run(w.params.faultsEnd+settleTime+w.params.hostWaits+w.hangTime(), w.settled) {
		w.checker.fail("the world does not settle: %s", w.unsettled())
	}
	w.run(w.now+time.Minute, func() bool { return false })
	if w.checker.fault == nil {
		w.checker.checkFinalState()
	}
	return Outcome{w.hashes, w.checker.fault, w.seen}
}

func emptyWorld(seed uint64) *world {
	w := &world{seen: map[string]int{}, lists: map[string][]*workpb.Fragment{}, Rand: rand.New(rand.NewPCG(seed, 0x6d696c6c72616365))}
	w.store = &store{w: w, log: map[string][]byte{}, outputs: map[string][]byte{}}
	w.held = map[string][]byte{}
	w.checker = newChecker(w)
	return w
}

// hangTime returns how long hanging and slow records may block a single slot. Such a record can time out once in
// each attempt at its batch, once each time the batch is bisected, and twice more when it is alone in a batch. The
// total is doubled, because a client may retry its job once. The result is computed before the run, so endless
// retries still exceed it.
func (w *world) hangTime() (total time.Duration) {
	for _, c := range w.clients {
		s := c.def.settings
		timeouts := int(cmp.Or(s.MaxAttempts, 4)) + bits.Len(uint(c.def.records)) + 2
		for _, slow := range c.def.calls.slow {
			total += 2 * time.Duration(timeouts) * slow
		}
		for _, f := range c.def.flaws {
			if f.kind == hangs {
				total += 2 * time.Duration(timeouts) * s.Limits.GetBatchTimeout().AsDuration()
			}
		}
	}
	return total
}

// settled reports whether the faults are over and all clients have finished.
func (w *world) settled() bool {
	if w.faulty {
		return false
	}
	for _, c := range w.clients {
		if !c.over {
			return false
		}
	}
	return true
}

// unsettled describes the clients that still wait.
func (w *world) unsettled() string {
	var s strings.Builder
	for _, c := range w.clients {
		if !c.over {
			fmt.Fprintf(&s, "client %d waits for job %d", c.def.number, c.id)
			if l := w.leader(); l != nil {
				fmt.Fprintf(&s, ", which is blocked by %v", l.leader.ledger.WaitReasons(c.id))
			}
			s.WriteString("; ")
		}
	}
	return s.String()
}

// printable formats an event, an order or a fact.
type printable struct{ any }

func (s printable) String() string {
	switch v := s.any.(type) {
	case ledger.Grant:
		return fmt.Sprintf("Grant to %s: %+v", v.Worker, v.Lease)
	}
	return fmt.Sprintf("%s%+v", strings.TrimPrefix(fmt.Sprintf("%T", s.any), "ledger."), s.any)
}
