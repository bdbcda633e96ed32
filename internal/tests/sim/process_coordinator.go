package sim

import (
	"encoding/binary"
	"reflect"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/coordinator/election"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
)

// This file simulates a coordinator's process around the real log (package consensus). Every coordinator starts as a
// standby, which applies the log's facts to its replica. When the log reports BecameLeader, the replica's state passes
// to a new ledger (process_leader.go), and when the coordinator is deposed or killed, resign hands it back.

// coordinator is a simulated process around the real log. While it leads, it also runs the real
// ledger.
type coordinator struct {
	process
	clockOffset         time.Duration // its clock's offset from the true time
	startedAt           simTime
	log                 *consensus.Machine
	pendingStoreResults []consensus.StoreResult // the store's results that the log has yet to handle
	isSteppingLog       bool
	logTimerGeneration  int              // the number of timers set for the log so far; only the latest timer fires
	replica             dispatch.Replica // follows the log while the coordinator is a standby
	leader              *leader          // nil while the coordinator is a standby
	latestKnownTerm     consensus.Term
	gossipStates        []ledger.GossipStateChanged // the gossip state of each worker

	termLearnedAt         simTime // when the coordinator learned of latestKnownTerm
	leaderFailureDetector election.FailureDetector
	checkedInAt           time.Duration // when the leader last passed this standby's health check
}

func (c *coordinator) clock() model.Time {
	return model.Time(int64(time.Hour) + int64(c.w.now) + int64(c.clockOffset))
}

// start starts a new process, which recovers its state from the store.
func (c *coordinator) start() {
	c.markStarted()
	c.startedAt = c.w.now
	c.leader = nil
	c.latestKnownTerm = 0
	c.pendingStoreResults = nil
	c.isSteppingLog = false
	config := consensus.Config{WriterAddress: c.name, MinBytesBetweenSnapshots: c.w.params.bytesBetweenSnapshots}
	binary.BigEndian.PutUint64(config.Nonce[:], c.w.Uint64())
	binary.BigEndian.PutUint64(config.NewLogName[:], c.w.Uint64())
	c.log = consensus.New(config)
	c.stepLog(nil)
	if c.w.params.usesRealElection {
		c.runElection()
	} else {
		c.pollForTakeover()
	}

	if c.w.inProcessWorker != nil {
		c.gossipStates = nil
		c.w.startLocalWorkers()
	}
}

// kill ends the process, and breaks its connections.
func (c *coordinator) kill() {
	c.markDead()
	c.resign()
	if c.w.inProcessWorker != nil {
		c.w.endLocalWorkers()
	}
}

// stepLog runs the log's state machine with a result from the store, or with nil if only time has passed. Handling a
// notification can call stepLog again, so a nested call only queues its result for the outermost call's loop.
func (c *coordinator) stepLog(result consensus.StoreResult) {
	c.pendingStoreResults = append(c.pendingStoreResults, result)
	if c.isSteppingLog {
		return
	}

	c.isSteppingLog = true
	generation := c.generation
	for len(c.pendingStoreResults) > 0 && c.w.checker.violation == nil {
		result = c.pendingStoreResults[0]
		c.pendingStoreResults = c.pendingStoreResults[1:]
		orders, notifications := c.log.Step(c.w.now-c.startedAt, result)
		for _, n := range notifications {
			c.handleLogNotification(n)
		}
		for _, o := range orders {
			if _, isWrite := o.(consensus.CreateEntry); isWrite && c.leader != nil {
				c.leader.pace.recordWriteStart(c.w.now)
			}
			c.w.store.executeLogOrder(o, func(result consensus.StoreResult) { c.runInGeneration(generation, func() { c.stepLog(result) }) })
		}
		if c.log.WantsSnapshot() {
			c.log.RequestSnapshot(c.leader.ledger.State().CaptureSnapshot())
			c.pendingStoreResults = append(c.pendingStoreResults, nil)
		}
	}
	c.isSteppingLog = false
	if c.leader != nil {
		c.w.checker.checkLogPace(c.leader)
	}

	// Set the log's timer, which supersedes all earlier ones.
	if due, is := c.log.NextStepAt(); is {
		c.logTimerGeneration++
		timer := c.logTimerGeneration
		c.scheduleInProcess(c.startedAt+due-c.w.now, func() {
			if c.logTimerGeneration == timer {
				c.stepLog(nil)
			}
		})
	}
}

func (c *coordinator) handleLogNotification(n consensus.Notification) {
	c.w.eventCounts[reflect.TypeOf(n).Name()]++
	switch n := n.(type) {
	case consensus.StateRestored:
		if err := c.replica.RestoreSnapshot(n.State); err != nil {
			c.w.checker.reportViolation("a snapshot can't be restored: %v", err)
		}
	case consensus.Facts:
		if err := c.replica.ApplyFacts(n); err != nil {
			c.w.checker.reportViolation("a replica can't apply a fact: %v", err)
		}
	case consensus.LeaderChanged:
		c.latestKnownTerm = n.Term
		c.termLearnedAt = c.w.now
		c.leaderFailureDetector = election.FailureDetector{}
	case consensus.BecameLeader:
		c.becomeLeader(model.Term(n.Term))
	case consensus.EntryDurable:
		c.leader.pace.isWriting = false
		c.leader.dispatcher.HandleEntryDurable(n.Number)
		c.leader.flushToLog()
	case consensus.Deposed:
		c.w.trace("%s is deposed", c.name)
		c.resign()
	case consensus.StoreStalled, consensus.LogResumed:
		if _, stalled := n.(consensus.StoreStalled); c.leader != nil {
			c.leader.dispatcher.IsStoreStalled = stalled
		}
	case consensus.LogDamaged, consensus.DamagedSnapshotSkipped:
		c.w.checker.reportViolation("%s reports a damaged log: %v", c.name, n)
	}
}

// decodeAndApplyFact applies a fact to the checker's state.
func decodeAndApplyFact(ck *checker, s *state.State, data []byte) state.Fact {
	f, err := state.DecodeFact(data)
	if err == nil {
		err = s.Apply(f)
	}
	if err != nil {
		ck.reportViolation("a fact in the log can't be applied: %v", err)
	}
	return f
}

// resign ends the coordinator's term as leader. Its replica takes over the ledger's state, unless the log restores
// a different state.
func (c *coordinator) resign() {
	if c.leader == nil {
		return
	}
	conns := c.leader.connsByWorker
	c.replica.State = c.leader.ledger.State()
	c.leader = nil
	for _, k := range c.w.workers {
		if conn := conns[k.id]; conn != nil {
			conn.disconnect()
		}
	}
}

// pollForTakeover polls for a leader, and takes over if there is none. Sometimes it takes over by mistake.
func (c *coordinator) pollForTakeover() {
	c.scheduleInProcess(c.w.randDuration(200*time.Millisecond, 3*time.Second), func() {
		if c.leader == nil && (c.w.activeLeader() == nil || c.w.faultOccurs(c.w.params.falseTakeoverChance)) {
			c.log.RequestLeadership(c.latestKnownTerm + 1)
			c.stepLog(nil)
		}
		c.pollForTakeover()
	})
}

// activeLeader returns the running coordinator that began the last term and still leads, or nil.
func (w *world) activeLeader() *coordinator {
	for _, c := range w.coordinators {
		if c.name == w.checker.lastLeaderName && c.isAlive && !c.isFrozen && c.leader != nil {
			return c
		}
	}
	return nil
}

// recordGossip records the gossip state of a worker.
func (c *coordinator) recordGossip(g ledger.GossipStateChanged) {
	i := slices.IndexFunc(c.gossipStates, func(o ledger.GossipStateChanged) bool {
		return o.Worker == g.Worker && o.Incarnation == g.Incarnation
	})
	if i < 0 {
		i = len(c.gossipStates)
		c.gossipStates = append(c.gossipStates, g)
	}
	c.gossipStates[i] = g
	c.stepIfLeader(g)
}

// stepIfLeader gives the ledger an event, if this coordinator leads.
func (c *coordinator) stepIfLeader(e ledger.Event) {
	if c.leader != nil && c.w.checker.violation == nil {
		c.leader.dispatcher.HandleEvent(e)
		c.leader.flushToLog()
	}
}
