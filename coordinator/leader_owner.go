package coordinator

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/dispatch"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log"
	"github.com/millrace/millrace/coordinator/log/consensus"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// callsAtOnce is how many queued calls the owner serves before it sends the resulting messages.
const callsAtOnce = 64

// owner is the state of the owner goroutine, which is the goroutine that calls Run. It holds the log, and either
// the leader's state or a standby's replica of the ledger.
type owner struct {
	c      *Coordinator
	logger *slog.Logger
	log    *log.Log // nil without Config.Lasting
	timer  *time.Timer

	unlogged consensus.LogName // stands in for the log's name without Config.Lasting

	leader   *leader          // nil while this coordinator does not lead
	replica  dispatch.Replica // follows the log while another coordinator leads
	standby  standby
	handover handover
	stalled  error // the error for calls while the store fails

	// members holds the gossip members by name. If several processes have used a name, it holds the newest.
	members map[string]gossip.Member
}

func newOwner(c *Coordinator) *owner {
	return &owner{
		// The timer's duration is a placeholder, which the leader resets.
		c: c, logger: c.config.Logger, timer: time.NewTimer(time.Hour),
		replica: dispatch.Replica{State: state.New()}, members: make(map[string]gossip.Member),
	}
}

// begin opens the log, and returns the channel that signals log events. Without a log, this coordinator becomes
// the leader at once.
func (o *owner) begin() (news <-chan struct{}, err error) {
	if !o.c.config.Lasting {
		one := consensus.BecameLeader{Term: 1}
		rand.Read(one.LogName[:])
		if s := o.c.config.Shows; s != nil {
			o.replica.State = s.state
			one.LogName = s.place.LogName
			one.Term = s.place.Term + 1
		}
		o.unlogged = one.LogName
		o.lead(one)
		return nil, nil
	}
	o.log, err = log.Open(o.c.config.Store, log.Options{WriterAddress: o.c.config.Address, UsesTLS: o.c.config.Secured, Logger: o.logger})
	if err != nil {
		return nil, err
	}
	return o.log.Ready(), nil
}

// run serves calls until the context ends.
func (o *owner) run(ctx context.Context) error {
	defer o.close()
	news, err := o.begin()
	if err != nil {
		return err
	}
	measuring := time.NewTicker(measureEvery)
	defer measuring.Stop()
	for {
		select {
		case k := <-o.c.inbox:
			o.serve(k)
		case <-o.timer.C:
			if o.leader != nil {
				o.leader.tick()
				o.leader.step(ledger.Ticked{})
			}
		case <-measuring.C:
			if o.leader != nil {
				o.leader.measure()
			}
		case <-news:
			if err := o.follow(); err != nil {
				return err
			}
		case <-o.c.watchdog.pulse:
		case <-ctx.Done():
			return o.finish(news)
		}
		o.renewHealth()
		if o.leader != nil {
			o.leader.settle()
		}
	}
}

// finish waits until all facts are durable, so that the next leader doesn't repeat finished work. It gives up if
// the store fails.
func (o *owner) finish(news <-chan struct{}) error {
	if o.log == nil || o.leader == nil {
		return nil
	}
	written := false
	o.leader.dispatcher.WhenDurable(func() { written = true })
	for {
		o.leader.settle()
		if written || o.stalled != nil {
			return nil
		}
		<-news
		if err := o.follow(); err != nil || o.leader == nil {
			return err
		}
	}
}

func (o *owner) close() {
	o.timer.Stop()
	o.unwatch()
	o.resign(errStopped)
	if o.log != nil {
		o.log.Close()
	}
}

// serve runs an inbox item, followed by further items that are already queued.
func (o *owner) serve(k inboxItem) {
	if o.leader != nil {
		o.leader.tick()
	}
	for served := 1; ; served++ {
		if k.leader == nil || k.leader == o.leader {
			k.do()
		}
		if k.caller != "" {
			o.c.queuedCalls.Release(k.caller, 1)
		}
		o.renewHealth()
		if served == callsAtOnce {
			return
		}
		select {
		case k = <-o.c.inbox:
		default:
			return
		}
	}
}

// follow handles new events from the log, applies the election rule, and starts a snapshot when one is due.
func (o *owner) follow() error {
	for _, n := range o.log.Advance() {
		if err := o.handleNews(n); err != nil {
			return fmt.Errorf("follow the log: %w", err)
		}
		if o.leader == nil {
			o.c.config.Bans.Set(o.replica.State.BannedCredentials)
		}
	}
	o.challengeLostLeader()
	o.recordLiveness()
	if o.log.WantsSnapshot() {
		o.log.RequestSnapshot(o.leader.ledger.State().CaptureSnapshot())
	}
	return nil
}

func (o *owner) handleNews(n consensus.Notification) error {
	switch n := n.(type) {
	case consensus.StateRestored:
		// Without a snapshot, the log may be empty, so try to lead the first term.
		if len(n.State) == 0 {
			o.log.RequestLeadership(1)
		}
		return o.replica.RestoreSnapshot(n.State)
	case consensus.Facts:
		return o.replica.ApplyFacts(n)
	case consensus.LeaderChanged:
		return o.led(n)
	case consensus.BecameLeader:
		o.lead(n)
	case consensus.EntryDurable:
		o.leader.dispatcher.HandleEntryDurable(n.Number)
	case consensus.Deposed:
		o.resign(errDeposed)
		// Watch the last known leader again, because it may have died by now.
		if o.standby.leader != "" {
			o.watch()
		}
	case consensus.StoreStalled:
		o.logger.Error("the store fails: no new batches or jobs start until it recovers", "error", n.Err)
		o.stall(stalledBy(n.Err))
	case consensus.LogResumed:
		o.logger.Info("the store works again")
		o.stall(nil)
	case consensus.DamagedSnapshotSkipped:
		if err := log.ExplainFormatError(n.Err); err != nil {
			return err
		}
		o.logger.Warn("a snapshot is damaged; reading the entries that it covers", "error", n.Err)
	case consensus.LogDamaged:
		if err := log.ExplainFormatError(n.Err); err != nil {
			return err
		}
		o.logger.Error("the log is damaged; later entries are not read", "error", n.Err)
		o.stall(rpc.Errorf(api.Internal, "the coordinator's log is damaged: %v; run millrace admin store check, and restore a backup", n.Err))
		o.c.config.Damaged(n.Err)
	}
	return nil
}

// position returns the log's name, and the number of the last entry that this coordinator has read or written.
// Both are zero before the first entry.
func (o *owner) position() (consensus.LogName, consensus.EntryNumber) {
	if o.log == nil {
		return consensus.LogName{}, 0
	}
	return o.log.Position()
}

// errDeposed is the error for calls when another coordinator takes over.
var errDeposed = rpc.Errorf(api.Unavailable, "another coordinator has taken over; ask again")

// lead begins a term.
func (o *owner) lead(n consensus.BecameLeader) {
	o.unwatch()
	o.standby.led = n.Term
	o.leader = newLeader(o, n)
	for _, m := range o.members {
		o.leader.gossiped(m)
	}
	o.logger.Info("this coordinator leads", "term", uint64(n.Term), "log", n.LogName.String())
	o.c.route(o.leader, nil)
	o.c.config.Leads(uint64(n.Term), n.LogName)
}

// resign ends the term, and fails the term's calls and sessions with the given error. The ledger's state becomes
// the starting state of the replica, unless the log restores a different state.
func (o *owner) resign(why error) {
	if o.leader == nil {
		return
	}
	o.replica.State = o.leader.ledger.State()
	o.leader.end(why)
	o.leader.endTraces()
	o.leader = nil
	o.c.route(nil, nil)
	o.c.config.Leads(0, gossip.LogName{})
}
