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

// This file runs a world from start to end. A run has three phases: the jobs run while faults are injected, the faults
// end and all jobs must finish, and after one more minute the checker examines the final state.

// maxTimeToQuiesce is how long a world may take to finish after its faults end, not counting maxHangDuration.
const maxTimeToQuiesce = 20 * time.Minute

// Outcome is the result of one run.
type Outcome struct {
	// EventHashes identify the run's events. The same seed gives the same hashes.
	EventHashes []uint64
	// Violation is the first violation that the checker found, or nil.
	Violation error
	// EventCounts counts the events by kind.
	EventCounts map[string]int
}

// Run simulates the world of a seed in a setup. It passes a trace to tracer, unless that is nil.
func Run(seed uint64, setup Setup, tracer func(string)) Outcome {
	w := newWorldForSetup(seed, setup)
	w.tracer = tracer
	return w.simulate()
}

// newWorldForSetup draws the world of a seed in a setup.
func newWorldForSetup(seed uint64, setup Setup) *world {
	w := newRandomWorld(seed)
	w.setup = setup
	switch setup {
	case SetupIncremental:
		w.setUpIncrementalJobs()
	case SetupShapes:
		w.setUpShapedJobs()
	case SetupPipelines:
		w.setUpPipelineJobs()
	case SetupShuffle:
		w.setUpShuffleServers()
	case SetupLocal, SetupSSH:
		w.setUpLocalRun(setup)
	case SetupRetries:
		w.setUpRetryScenario()
	case SetupElections:
		w.setUpElectionFaults()
	case SetupQueues:
		w.setUpQueueStream()
	case SetupAimedFaults:
		w.setUpAimedFaults()
	case SetupStutter:
		w.setUpStutteringLeader()
	}
	return w
}

// simulate runs a world to its end. A panic counts as a violation, except in a traced run, which needs its stack.
func (w *world) simulate() (o Outcome) {
	defer func() {
		if p := recover(); p != nil && w.tracer == nil {
			o = Outcome{w.eventHashes, fmt.Errorf("after %v: panic: %v", w.now, p), w.eventCounts}
		} else if p != nil {
			panic(p)
		}
	}()

	if w.setup == SetupShares {
		newWorkloadWorld(w).simulateShares()
		return Outcome{w.eventHashes, w.checker.violation, w.eventCounts}
	}
	if w.setup == SetupSlots {
		w.simulateSlots()
		return Outcome{w.eventHashes, w.checker.violation, w.eventCounts}
	}

	if w.setup == SetupBystanders {
		w.simulateBystanders()
		return Outcome{w.eventHashes, w.checker.violation, w.eventCounts}
	}

	w.startAll()
	if !w.runUntil(w.params.faultsEndAt+maxTimeToQuiesce+w.params.extraTimeToQuiesce+w.maxHangDuration(), w.isQuiescent) {
		w.checker.reportViolation("the world does not settle: %s", w.formatWaitingClients())
	}

	w.runUntil(w.now+time.Minute, func() bool { return false })
	if w.checker.violation == nil {
		w.checker.checkFinalState()
	}
	return Outcome{w.eventHashes, w.checker.violation, w.eventCounts}
}

func newEmptyWorld(seed uint64) *world {
	w := &world{
		eventCounts: map[string]int{}, fileListsByObject: map[string][]*workpb.Fragment{},
		Rand: rand.New(rand.NewPCG(seed, 0x6d696c6c72616365)),
	}
	w.store = &fakeStore{w: w, logObjects: map[string][]byte{}, outputs: map[string][]byte{}}
	w.workerLocalOutputs = map[string][]byte{}
	w.checker = newChecker(w)
	return w
}

// maxHangDuration returns how long hanging and slow records may block a single slot. Such a record can time out once in
// each attempt at its batch, once each time the batch is bisected, and twice more when it is alone in a batch. The
// total is doubled, because a client may retry its job once. The result is computed before the run, so endless
// retries still exceed it.
func (w *world) maxHangDuration() (total time.Duration) {
	for _, c := range w.clients {
		s := c.def.settings
		timeouts := int(cmp.Or(s.MaxAttempts, 4)) + bits.Len(uint(c.def.recordCount)) + 2
		for _, slow := range c.def.calls.slowRecords {
			total += 2 * time.Duration(timeouts) * slow
		}
		for _, f := range c.def.poisonRecords {
			if f.kind == poisonHangs {
				total += 2 * time.Duration(timeouts) * s.Limits.GetBatchTimeout().AsDuration()
			}
		}
	}
	return total
}

// isQuiescent reports whether the faults are over and all clients have finished.
func (w *world) isQuiescent() bool {
	if w.faultsEnabled {
		return false
	}
	for _, c := range w.clients {
		if !c.isFinished {
			return false
		}
	}
	return true
}

// formatWaitingClients describes the clients that still wait.
func (w *world) formatWaitingClients() string {
	var s strings.Builder
	for _, c := range w.clients {
		if !c.isFinished {
			fmt.Fprintf(&s, "client %d waits for job %d", c.def.clientIndex, c.jobID)
			if l := w.activeLeader(); l != nil {
				fmt.Fprintf(&s, ", which is blocked by %v", l.leader.ledger.WaitReasons(c.jobID))
			}
			s.WriteString("; ")
		}
	}
	return s.String()
}

// traceFormatter formats an event, an order or a fact.
type traceFormatter struct{ any }

func (s traceFormatter) String() string {
	switch v := s.any.(type) {
	case ledger.Grant:
		return fmt.Sprintf("Grant to %s: %+v", v.Worker, v.Lease)
	}
	return fmt.Sprintf("%s%+v", strings.TrimPrefix(fmt.Sprintf("%T", s.any), "ledger."), s.any)
}
