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

// coordinator is a simulated process around the real log. While it leads, it also runs the real
// ledger.
type coordinator struct {
	process
	offset       time.Duration // its clock's offset from the true time
	started      moment
	log          *consensus.Machine
	answers      []consensus.StoreResult // the store's answers that the log has yet to handle
	steppingLog  bool
	logTimers    int              // the number of timers set for the log so far; only the latest timer fires
	replica      dispatch.Replica // follows the log while the coordinator is a standby
	leader       *leader          // nil while the coordinator is a standby
	led          consensus.Term
	gossipStates []ledger.GossipStateChanged // the gossip state of each worker

	ledSince   moment // when the coordinator learned of the term led
	detector   election.FailureDetector
	isIsolated bool
}

func (c *coordinator) clock() model.Time {
	return model.Time(int64(time.Hour) + int64(c.w.now) + int64(c.offset))
}

// start starts the process.
func (c *coordinator) start() {
	c.begin()
	c.started = c.w.now
	c.leader = nil
	c.led = 0
	c.answers = nil
	c.steppingLog = false
	config := consensus.Config{WriterAddress: c.name, MinBytesBetweenSnapshots: c.w.params.snapshotBytes}
	binary.BigEndian.PutUint64(config.Nonce[:], c.w.Uint64())
	binary.BigEndian.PutUint64(config.NewLogName[:], c.w.Uint64())
	c.log = consensus.New(config)
	c.stepLog(nil)
	if c.w.params.electsLeaders {
		c.runElection()
	} else {
		c.watch()
	}
	if c.w.inProcess != nil {
		c.gossipStates = nil
		c.w.startLocalWorkers()
	}
}

// kill ends the process, and breaks its links.
func (c *coordinator) kill() {
	c.end()
	c.resign()
	if c.w.inProcess != nil {
		c.w.endLocalWorkers()
	}
}

// stepLog runs a step of the log's state machine, and passes it an answer from the store. The answer may be nil.
func (c *coordinator) stepLog(a consensus.StoreResult) {
	c.answers = append(c.answers, a)
	if c.steppingLog {
		return
	}
	c.steppingLog = true
	life := c.life
	for len(c.answers) > 0 && c.w.checker.fault == nil {
		a = c.answers[0]
		c.answers = c.answers[1:]
		orders, news := c.log.Step(c.w.now-c.started, a)
		for _, n := range news {
			c.handleNews(n)
		}
		for _, o := range orders {
			c.w.store.do(o, func(a consensus.StoreResult) { c.run(life, func() { c.stepLog(a) }) })
		}
		if c.log.WantsSnapshot() {
			c.log.RequestSnapshot(c.leader.ledger.State().CaptureSnapshot())
			c.answers = append(c.answers, nil)
		}
	}
	c.steppingLog = false
	if due, is := c.log.NextStepAt(); is {
		c.logTimers++
		timer := c.logTimers
		c.later(c.started+due-c.w.now, func() {
			if c.logTimers == timer {
				c.stepLog(nil)
			}
		})
	}
}

func (c *coordinator) handleNews(n consensus.Notification) {
	c.w.seen[reflect.TypeOf(n).Name()]++
	switch n := n.(type) {
	case consensus.StateRestored:
		if err := c.replica.RestoreSnapshot(n.State); err != nil {
			c.w.checker.fail("a snapshot can't be restored: %v", err)
		}
	case consensus.Facts:
		if err := c.replica.ApplyFacts(n); err != nil {
			c.w.checker.fail("a replica can't apply a fact: %v", err)
		}
	case consensus.LeaderChanged:
		c.led = n.Term
		c.ledSince = c.w.now
		c.detector = election.FailureDetector{}
	case consensus.BecameLeader:
		c.lead(model.Term(n.Term))
	case consensus.EntryDurable:
		c.leader.dispatcher.HandleEntryDurable(n.Number)
		c.leader.settle()
	case consensus.Deposed:
		c.w.trace("%s is deposed", c.name)
		c.resign()
	case consensus.StoreStalled, consensus.LogResumed:
		if _, stalled := n.(consensus.StoreStalled); c.leader != nil {
			c.leader.dispatcher.IsStoreStalled = stalled
		}
	case consensus.LogDamaged, consensus.DamagedSnapshotSkipped:
		c.w.checker.fail("%s reports a damaged log: %v", c.name, n)
	}
}

// apply applies a fact to the checker's state.
func apply(b *checker, s *state.State, data []byte) state.Fact {
	f, err := state.DecodeFact(data)
	if err == nil {
		err = s.Apply(f)
	}
	if err != nil {
		b.fail("a fact in the log can't be applied: %v", err)
	}
	return f
}

// resign ends the coordinator's term as leader. Its replica takes over the ledger's state, unless the log restores
// a different state.
func (c *coordinator) resign() {
	if c.leader == nil {
		return
	}
	links := c.leader.links
	c.replica.State = c.leader.ledger.State()
	c.leader = nil
	for _, k := range c.w.workers {
		if l := links[k.id]; l != nil {
			l.cut()
		}
	}
}

// watch polls for a leader, and takes over if there is none. Sometimes it takes over by mistake.
func (c *coordinator) watch() {
	c.later(c.w.between(200*time.Millisecond, 3*time.Second), func() {
		if c.leader == nil && (c.w.leader() == nil || c.w.fails(c.w.params.wrongTakeovers)) {
			c.log.RequestLeadership(c.led + 1)
			c.stepLog(nil)
		}
		c.watch()
	})
}

// leader returns the running coordinator that began the last term and still leads, or nil.
func (w *world) leader() *coordinator {
	for _, c := range w.coordinators {
		if c.name == w.checker.writer && c.alive && !c.frozen && c.leader != nil {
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
	c.step(g)
}

// step gives the ledger an event, if this coordinator leads.
func (c *coordinator) step(e ledger.Event) {
	if c.leader != nil && c.w.checker.fault == nil {
		c.leader.dispatcher.HandleEvent(e)
		c.leader.settle()
	}
}
