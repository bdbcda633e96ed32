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

// The event loop is the goroutine that calls Coordinator.Run. It is the only goroutine that uses the ledger, so the
// ledger needs no locks. The loop runs in rounds, each of which has three steps:
//
//  1. Wait for work: functions in the inbox, the ledger's timer, or notifications from the log.
//  2. Do that work, which may apply events to the ledger (see leader.go).
//  3. Start writing the resulting facts to the log, and send the resulting orders to the workers.
//
// The log decides which coordinator leads. A term is the period for which one coordinator does so. Between its own
// terms, a coordinator is a standby, which applies the leader's facts to a replica of the ledger's state.

// eventLoop is the state of the event loop. It holds the log, and either the leader's state or a standby's replica.
type eventLoop struct {
	c          *Coordinator
	logger     *slog.Logger
	durableLog *log.Log // nil without Config.HasDurableLog
	wakeTimer  *time.Timer

	ephemeralLogName consensus.LogName // stands in for the log's name without Config.HasDurableLog

	leader         *leader          // nil while this coordinator does not lead
	standbyReplica dispatch.Replica // follows the log while another coordinator leads
	election       electionState
	handover       handoverStatus
	storeOutageErr error // the error for calls while the store fails
	isLogDamaged   bool  // a damaged object keeps this coordinator from reading further, and from leading

	// gossipMembers holds the gossip members by name. If several processes have used a name, it holds the newest.
	gossipMembers map[string]gossip.Member
}

func newEventLoop(c *Coordinator) *eventLoop {
	return &eventLoop{
		c:              c,
		logger:         c.config.Logger,
		wakeTimer:      time.NewTimer(time.Hour), // the duration is a placeholder, which the leader resets
		standbyReplica: dispatch.Replica{State: state.New()},
		gossipMembers:  make(map[string]gossip.Member),
	}
}

// openLogOrBecomeLeader opens the log, and returns the channel that signals its notifications. Without a log, this
// coordinator becomes the leader at once.
func (loop *eventLoop) openLogOrBecomeLeader() (logReady <-chan struct{}, err error) {
	config := &loop.c.config
	if !config.HasDurableLog {
		leading := consensus.BecameLeader{Term: 1}
		rand.Read(leading.LogName[:])
		if job := config.PreloadedJob; job != nil {
			loop.standbyReplica.State = job.ledgerState
			leading.LogName = job.logPosition.LogName
			leading.Term = job.logPosition.Term + 1
		}
		loop.ephemeralLogName = leading.LogName
		loop.becomeLeader(leading)
		return nil, nil
	}

	options := log.Options{WriterAddress: config.Address, UsesTLS: config.UsesCertificates, Logger: loop.logger}
	loop.durableLog, err = log.Open(config.Store, options)
	if err != nil {
		return nil, err
	}
	return loop.durableLog.Ready(), nil
}

// run serves calls until the context ends.
func (loop *eventLoop) run(ctx context.Context) error {
	defer loop.close()
	logReady, err := loop.openLogOrBecomeLeader()
	if err != nil {
		return err
	}
	usageTicker := time.NewTicker(usageMeasureInterval)
	defer usageTicker.Stop()

	for {
		select {
		case item := <-loop.c.inbox:
			loop.serveInbox(item)
		case <-loop.wakeTimer.C:
			if loop.leader != nil {
				loop.leader.advanceClock()
				loop.leader.applyEvent(ledger.Ticked{})
			}
		case <-usageTicker.C:
			if loop.leader != nil {
				loop.leader.recordSlotUsage()
				loop.leader.reportStatesToCallRouter()
			}
		case <-logReady:
			if err := loop.processLogNotifications(); err != nil {
				return err
			}
		case <-loop.c.watchdog.wakeEventLoop:
			// Wake up only to reset the watchdog.
		case <-ctx.Done():
			return loop.flushLogBeforeExit(logReady)
		}

		loop.resetWatchdog()
		if loop.leader != nil {
			loop.leader.flushLogAndSessions()
		}
	}
}

// flushLogBeforeExit waits until all facts are durable, so that the next leader doesn't repeat finished work. It gives
// up if the store fails.
func (loop *eventLoop) flushLogBeforeExit(logReady <-chan struct{}) error {
	if loop.durableLog == nil || loop.leader == nil {
		return nil
	}

	isDurable := false
	loop.leader.dispatcher.WhenDurable(func() { isDurable = true })
	for {
		loop.leader.flushLogAndSessions()
		if isDurable || loop.storeOutageErr != nil {
			return nil
		}
		<-logReady
		if err := loop.processLogNotifications(); err != nil || loop.leader == nil {
			return err
		}
	}
}

func (loop *eventLoop) close() {
	loop.wakeTimer.Stop()
	loop.stopWatchingLeader()
	loop.stepDown(errStopped)
	if loop.durableLog != nil {
		loop.durableLog.Close()
	}
}

// processLogNotifications handles the log's new notifications, applies the election rule, and starts a snapshot when
// one is due.
func (loop *eventLoop) processLogNotifications() error {
	if loop.leader != nil {
		loop.durableLog.PostponeHeartbeat(loop.c.checkIns.allCheckedInAt())
	}
	for _, n := range loop.durableLog.Advance() {
		if err := loop.handleLogNotification(n); err != nil {
			return fmt.Errorf("follow the log: %w", err)
		}
		if loop.leader == nil {
			loop.c.config.Bans.SetBannedNames(loop.standbyReplica.State.BannedCredentials)
		}
	}

	_, lastEntry := loop.durableLog.Position()
	loop.c.checkIns.lastEntry.Store(uint64(lastEntry))
	loop.campaignIfLeaderLost()
	loop.updateLeaderLivenessFact()
	if loop.durableLog.WantsSnapshot() {
		loop.durableLog.RequestSnapshot(loop.leader.ledger.State().CaptureSnapshot())
	}
	return nil
}

// handleLogNotification reacts to one notification from the log. An error stops the coordinator.
func (loop *eventLoop) handleLogNotification(n consensus.Notification) error {
	switch n := n.(type) {
	case consensus.StateRestored:
		// Without a snapshot, the log may be empty, so try to lead the first term.
		if len(n.State) == 0 {
			loop.durableLog.RequestLeadership(1)
		}
		return loop.standbyReplica.RestoreSnapshot(n.State)
	case consensus.Facts:
		return loop.standbyReplica.ApplyFacts(n)

	case consensus.LeaderChanged:
		return loop.handleTermStarted(n)
	case consensus.BecameLeader:
		loop.becomeLeader(n)
	case consensus.EntryDurable:
		loop.leader.dispatcher.HandleEntryDurable(n.Number)
	case consensus.Deposed:
		loop.stepDown(errDeposed)
		// Watch the last known leader again, because it may have died by now.
		if loop.election.leaderAddress != "" {
			loop.startWatchingLeader()
		}

	case consensus.StoreStalled:
		loop.logger.Error("the store fails: no new batches or jobs start until it recovers", "error", n.Err)
		loop.setStoreOutageError(logStalledError(n.Err))
	case consensus.LogResumed:
		loop.logger.Info("the store works again")
		loop.isLogDamaged = false
		loop.setStoreOutageError(nil)

	case consensus.DamagedSnapshotSkipped:
		if err := log.ExplainFormatError(n.Err); err != nil {
			return err
		}
		loop.logger.Warn("a snapshot is damaged; reading the entries that it covers", "error", n.Err)
	case consensus.LogDamaged:
		if err := log.ExplainFormatError(n.Err); err != nil {
			return err
		}
		loop.logger.Error("the log is damaged; later entries are not read", "error", n.Err)
		loop.isLogDamaged = true
		loop.setStoreOutageError(rpc.Errorf(api.Internal, "the coordinator's log is damaged: %v; run millrace admin store check, and restore a backup", n.Err))
		loop.c.config.OnLogDamaged(n.Err)
	}
	return nil
}

// logPosition returns the log's name, and the number of the last entry that this coordinator has read or written.
// Both are zero before the first entry.
func (loop *eventLoop) logPosition() (consensus.LogName, consensus.EntryNumber) {
	if loop.durableLog == nil {
		return consensus.LogName{}, 0
	}
	return loop.durableLog.Position()
}

// errDeposed is the error for calls when another coordinator takes over.
var errDeposed = rpc.Errorf(api.Unavailable, "another coordinator has taken over; ask again")

// becomeLeader begins a term in which this coordinator leads, and starts routing calls to the new leader.
func (loop *eventLoop) becomeLeader(n consensus.BecameLeader) {
	loop.stopWatchingLeader()
	loop.election.lastTermAsLeader = n.Term
	loop.leader = newLeader(loop, n)
	for _, m := range loop.gossipMembers {
		loop.leader.handleGossip(m)
	}

	loop.logger.Info("this coordinator leads", "term", uint64(n.Term), "log", n.LogName.String())
	loop.c.routeCalls(loop.leader, nil)
	loop.c.config.OnLeadershipChange(uint64(n.Term), n.LogName)
}

// stepDown ends the term, and fails the term's calls and sessions with the given error. The ledger's state becomes
// the starting state of the replica, unless the log restores a different state.
func (loop *eventLoop) stepDown(cause error) {
	if loop.leader == nil {
		return
	}
	loop.standbyReplica.State = loop.leader.ledger.State()
	loop.leader.endLeaderTerm(cause)
	loop.leader.endTraces()
	loop.leader = nil
	loop.c.routeCalls(nil, nil)
	loop.c.config.OnLeadershipChange(0, gossip.LogName{})
}
