package coordinator

import (
	"cmp"
	"context"
	"fmt"
	"log/slog"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/wire"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// The ledger holds everything about a worker that affects scheduling. This file keeps the remaining details, such as
// the worker's version, and combines both into log lines and into the views that clients see.

// workerInfo is the information about a worker that the leader keeps outside the ledger.
type workerInfo struct {
	attachInfo       attachInfo         // from the worker's last session
	cancelPortProbe  context.CancelFunc // cancels the probe of the worker's address; nil if none runs
	lastLoggedState  pb.WorkerState     // the worker's state in the last log line about it
	lastLoggedReason string
	diskFullAt       model.Time // when the worker last reported a full disk; 0 for never
}

// diskFullDisplayPeriod is how long a worker's full disk is shown after its last report.
const diskFullDisplayPeriod = 10 * time.Minute

func (w *workerInfo) wasDiskFullRecently(now model.Time) bool {
	return w.diskFullAt > 0 && now.Sub(w.diskFullAt) < diskFullDisplayPeriod
}

// explainState returns the text that explains a worker's state, extended if the worker has recently reported a
// full disk. It doesn't quote the worker's error, because all clients can see the text.
func (w *workerInfo) explainState(v placement.WorkerView, now model.Time) string {
	if !w.wasDiskFullRecently(now) || v.IsDiskFull {
		return v.StateReason
	}
	age := now.Sub(w.diskFullAt).Round(time.Second)
	return strings.TrimSuffix(fmt.Sprintf("its disk was full %v ago (see its log); %s", age, v.StateReason), "; ")
}

// recordFullDisk records a full disk that a worker reports with its outcomes.
func (l *leader) recordFullDisk(id model.WorkerID, outcomes []*workpb.Outcome) {
	info := l.workerInfos[id]
	if info == nil || !slices.ContainsFunc(outcomes, (*workpb.Outcome).GetDiskFull) {
		return
	}
	if !info.wasDiskFullRecently(l.now) {
		l.logger.Warn("worker has a full disk", "worker", string(id))
	}
	info.diskFullAt = l.now
}

func (w *workerInfo) stopPortProbe() {
	if w.cancelPortProbe != nil {
		w.cancelPortProbe()
		w.cancelPortProbe = nil
	}
}

// workerTable holds the workers that have attached.
type workerTable map[model.WorkerID]*workerInfo

// getOrCreate returns a worker's entry, and creates it if necessary.
func (t workerTable) getOrCreate(id model.WorkerID) *workerInfo {
	if t[id] == nil {
		t[id] = &workerInfo{}
	}
	return t[id]
}

// handleWorkerChanged writes a log line if a worker's state has changed, or if the reason for its absence has changed.
// A worker's first attach is logged elsewhere.
func (l *leader) handleWorkerChanged(id model.WorkerID) {
	info := l.workerInfos[id]
	if info == nil {
		return
	}
	v, ok := l.ledger.WorkerView(id, l.now)
	if !ok { // the ledger has forgotten the worker
		info.stopPortProbe()
		delete(l.workerInfos, id)
		return
	}

	previousState := info.lastLoggedState
	previousReason := info.lastLoggedReason
	info.lastLoggedState = v.State
	info.lastLoggedReason = v.StateReason
	hasNewAbsenceReason := v.State == pb.WorkerState_WORKER_STATE_DISCONNECTED && v.StateReason != previousReason
	hasChanged := v.State != previousState || hasNewAbsenceReason
	isFirstAttach := previousState == pb.WorkerState_WORKER_STATE_UNSPECIFIED && v.State == pb.WorkerState_WORKER_STATE_READY
	if !hasChanged || isFirstAttach {
		return
	}

	v.StateReason = info.explainState(v, l.now)
	if v.State == pb.WorkerState_WORKER_STATE_DISK_PRESSURE {
		if out := l.getOrCreatePendingMessage(id, v.Worker.Session); out != nil {
			out.Warning = "this worker is under disk pressure: " + v.StateReason
		}
	}

	level := slog.LevelInfo
	if v.State == pb.WorkerState_WORKER_STATE_DISK_PRESSURE || v.State == pb.WorkerState_WORKER_STATE_SUSPECTED {
		level = slog.LevelWarn
	}
	l.logger.Log(context.Background(), level, "worker "+formatEnum(v.State), "worker", string(id),
		"before", formatEnum(previousState), "reason", v.StateReason,
		"session", formatEnum(v.Session), "gossip", formatEnum(v.GossipState()))
}

// formatEnum returns the short name of an enum value.
func formatEnum(value protoreflect.Enum) string {
	return cmp.Or(jobspec.EnumShortName(value), "unknown")
}

func (l *leader) buildWorkerView(v placement.WorkerView) *pb.Worker {
	worker := wire.WorkerToProto(v, l.ledger.State().ClockSkew)
	if info := l.workerInfos[v.Worker.ID]; info != nil {
		worker.Version = info.attachInfo.workerVersion
		worker.DataRoots = info.attachInfo.dataRoots
		worker.Reason = info.explainState(v, l.now)
	}

	// Only gossip can describe a worker that has not attached.
	member := l.gossipMembers[worker.GetName()]
	if member.Name != "" && worker.GetAttached() == nil && worker.GetDied() == nil {
		worker.Version = member.Version
		worker.Zone = member.Zone
		worker.Slots = uint32(max(member.Slots, 0))
		worker.Incarnation = member.Incarnation
	}
	if v.State == pb.WorkerState_WORKER_STATE_UNATTACHED && member.State == gossip.Alive {
		worker.Reason = cmp.Or(worker.Reason, l.otherLeaderHint(), "it has not attached: its log says why")
	}
	return worker
}
