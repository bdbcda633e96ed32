package coordinator

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Observe passes gossip's current view of a member to the coordinator. Call it for every change, in order. It may
// block.
func (c *Coordinator) Observe(m gossip.Member) {
	c.post(func() { c.owner.observe(m) })
}

func (o *owner) observe(m gossip.Member) {
	o.noteHandover(m)
	switch newest := m.Incarnation >= o.members[m.Name].Incarnation; {
	case newest && m.State == gossip.Unknown:
		delete(o.members, m.Name)
	case newest:
		o.members[m.Name] = m
	}
	if m.Role == gossip.Coordinator {
		o.observeCoordinator(m)
		o.checkNewerLeader()
	}
	if o.leader != nil {
		o.leader.gossiped(m)
	}
}

// gossiped handles news from gossip about a member. For a worker, it passes the gossip state to the ledger. For a
// coordinator that leads with a different store, it logs a warning.
func (l *leader) gossiped(m gossip.Member) {
	if l.leadsAnotherLog(m) {
		l.dispatcher.WhenDurable(func() {
			l.logger.Warn("another coordinator of this cluster uses a different store: jobs and workers are split between the two; "+
				"stop one of them and restart its workers, or give both the same --store", "name", m.Name, "addresses", m.Addresses)
		})
	}
	if m.Role == gossip.Worker {
		l.step(ledger.GossipStateChanged{Worker: model.WorkerID(m.Name), Incarnation: m.Incarnation, State: gossipStates[m.State]})
	}
}

// leadsAnotherLog reports whether a member is the leader of a different store. Usually the log names differ, but a
// copy of this store has the same log name. The leader of a copy is recognized by its term: in the same store, an
// equal or higher term would have deposed this leader. So the answer is reliable only after the log has confirmed
// that this coordinator still leads.
func (l *leader) leadsAnotherLog(m gossip.Member) bool {
	return isLiveCoordinator(m) && m.Term > 0 && (m.Log != l.logName || m.Term >= uint64(l.fence.Term))
}

// gossipStates maps the gossip states of a member to the enum that the ledger uses.
var gossipStates = map[gossip.State]pb.GossipState{
	gossip.Alive: pb.GossipState_GOSSIP_STATE_ALIVE, gossip.Suspect: pb.GossipState_GOSSIP_STATE_SUSPECT,
	gossip.Dead: pb.GossipState_GOSSIP_STATE_DEAD, gossip.Left: pb.GossipState_GOSSIP_STATE_LEFT,
}

// workerInfo is the information about a worker that the leader keeps outside the ledger.
type workerInfo struct {
	intro  workerIntro        // from the worker's last session
	probe  context.CancelFunc // cancels the probe of the worker's address; nil if none runs
	state  pb.WorkerState     // the worker's state in the last log line about it
	reason string
	fullAt model.Time // when the worker last reported a full disk; 0 for never
}

// fullShownFor is how long a worker's full disk is shown after its last report.
const fullShownFor = 10 * time.Minute

func (k *workerInfo) diskFull(now model.Time) bool {
	return k.fullAt > 0 && now.Sub(k.fullAt) < fullShownFor
}

// withDisk returns the text that explains a worker's state, extended if the worker has recently reported a
// full disk. It doesn't quote the worker's error, because all clients can see the text.
func (k *workerInfo) withDisk(v placement.WorkerView, now model.Time) string {
	if !k.diskFull(now) || v.IsDiskFull {
		return v.StateReason
	}
	return strings.TrimSuffix(fmt.Sprintf("its disk was full %v ago (see its log); %s", now.Sub(k.fullAt).Round(time.Second), v.StateReason), "; ")
}

// noteFullDisk records a full disk that a worker reports with its outcomes.
func (l *leader) noteFullDisk(id model.WorkerID, outcomes []*workpb.Outcome) {
	k := l.fleet[id]
	if k == nil || !slices.ContainsFunc(outcomes, (*workpb.Outcome).GetDiskFull) {
		return
	}
	if !k.diskFull(l.now) {
		l.logger.Warn("worker has a full disk", "worker", string(id))
	}
	k.fullAt = l.now
}

func (k *workerInfo) stopProbe() {
	if k.probe != nil {
		k.probe()
		k.probe = nil
	}
}

// workerTable holds the workers that have attached.
type workerTable map[model.WorkerID]*workerInfo

// of returns a worker's entry, and creates it if necessary.
func (t workerTable) of(id model.WorkerID) *workerInfo {
	if t[id] == nil {
		t[id] = &workerInfo{}
	}
	return t[id]
}

// workerChanged writes a log line if a worker's state has changed, or if the reason for its absence has changed. A
// worker's first attach is logged elsewhere.
func (l *leader) workerChanged(id model.WorkerID) {
	k := l.fleet[id]
	if k == nil {
		return
	}
	v, ok := l.ledger.WorkerView(id, l.now)
	if !ok {
		k.stopProbe()
		delete(l.fleet, id)
		return
	}
	before := k.state
	because := k.reason
	k.state = v.State
	k.reason = v.StateReason
	news := v.State != before || v.State == pb.WorkerState_WORKER_STATE_DISCONNECTED && v.StateReason != because
	if !news || before == pb.WorkerState_WORKER_STATE_UNSPECIFIED && v.State == pb.WorkerState_WORKER_STATE_READY {
		return
	}
	v.StateReason = k.withDisk(v, l.now)
	if v.State == pb.WorkerState_WORKER_STATE_DISK_PRESSURE {
		if out := l.to(id, v.Worker.Session); out != nil {
			out.Warning = "this worker is under disk pressure: " + v.StateReason
		}
	}
	level := slog.LevelInfo
	if v.State == pb.WorkerState_WORKER_STATE_DISK_PRESSURE || v.State == pb.WorkerState_WORKER_STATE_SUSPECTED {
		level = slog.LevelWarn
	}
	l.logger.Log(context.Background(), level, "worker "+shown(v.State), "worker", string(id),
		"before", shown(before), "reason", v.StateReason,
		"session", shown(v.Session), "gossip", shown(v.GossipState()))
}

// shown returns the short name of an enum value.
func shown(value protoreflect.Enum) string { return cmp.Or(jobspec.ShortName(value), "unknown") }

// worker returns the view of a worker for clients.
func (l *leader) worker(v placement.WorkerView) *pb.Worker {
	m := wire.WorkerToProto(v, l.ledger.State().ClockSkew)
	if k := l.fleet[v.Worker.ID]; k != nil {
		m.Version = k.intro.version
		m.DataRoots = k.intro.roots
		m.Reason = k.withDisk(v, l.now)
	}
	member := l.members[m.GetName()]
	if m.GetAttached() == nil && m.GetDied() == nil && member.Name != "" {
		m.Version = member.Version
		m.Zone = member.Zone
		m.Slots = uint32(max(member.Slots, 0))
		m.Incarnation = member.Incarnation
	}
	if v.State == pb.WorkerState_WORKER_STATE_UNATTACHED && member.State == gossip.Alive {
		m.Reason = cmp.Or(m.Reason, l.elsewhere(), "it has not attached: its log says why")
	}
	return m
}

// elsewhere returns a hint for the user that a live worker may be attached to another leader. It returns "" if
// gossip knows no other leader.
func (l *leader) elsewhere() string {
	var where []string
	for _, name := range slices.Sorted(maps.Keys(l.members)) {
		if m := l.members[name]; l.leadsAnotherLog(m) {
			where = append(where, m.Addresses...)
		}
	}
	if len(where) == 0 {
		return ""
	}
	return fmt.Sprintf("it may be attached to the coordinator at %s, which is in this cluster but uses a different store: stop one of the two, and restart its workers", strings.Join(where, ", "))
}
