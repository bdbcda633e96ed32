package ledger

import (
	"cmp"
	"slices"

	"github.com/dustin/go-humanize/english"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// This file builds the views of the workers that the ledger currently tracks. view_dead_workers.go adds the dead ones.

// WorkerViews returns a view of each known worker, sorted by name. A worker is known if it is attached, was attached
// recently, is cordoned by name, or is a gossip member.
func (l *Ledger) WorkerViews(at model.Time) []placement.WorkerView {
	var list []placement.WorkerView
	for _, worker := range l.fleet.All() {
		list = append(list, l.buildWorkerView(worker, at))
	}
	for _, id := range l.state.CordonedWorkers {
		if l.fleet.Get(id) == nil {
			absent := &workers.Worker{Hello: workers.Hello{ID: id}, IsCordoned: true}
			list = append(list, placement.WorkerView{
				Worker:      absent,
				State:       pb.WorkerState_WORKER_STATE_DISCONNECTED,
				StateReason: "it is cordoned and not attached",
			})
		}
	}

	slices.SortFunc(list, func(a, b placement.WorkerView) int { return cmp.Compare(a.Worker.ID, b.Worker.ID) })
	return list
}

// WorkerView returns a view of a worker as of the given time.
func (l *Ledger) WorkerView(id model.WorkerID, at model.Time) (placement.WorkerView, bool) {
	if worker := l.fleet.Get(id); worker != nil {
		return l.buildWorkerView(worker, at), true
	}
	return placement.WorkerView{}, false
}

func (l *Ledger) buildWorkerView(worker *workers.Worker, at model.Time) placement.WorkerView {
	view := placement.NewWorkerView(worker, max(at, l.now))
	if view.State == pb.WorkerState_WORKER_STATE_CORDONED {
		if group := state.FindGroupCordon(l.state.GroupCordons, worker.Host, worker.Labels); group != nil {
			view.StateReason = "an operator cordoned the " + placement.FormatGroupCordon(group) + ": it gets no new batches"
		}
	}
	view.JobsExcludingHostCount = len(l.JobsExcludingHost(worker.Host))
	if view.JobsExcludingHostCount > 0 && view.StateReason == "" {
		jobs := english.Plural(view.JobsExcludingHostCount, "job", "jobs")
		view.StateReason = "its host is excluded from " + jobs + ", after repeated failures that no other host has reproduced"
	}
	if worker.PassedOverFor != "" && at.Sub(worker.PassedOverAt) < passedOverDisplayPeriod && view.StateReason == "" {
		view.StateReason = "it lacked a job's files, which " + worker.PassedOverFor + " has: check its mounts"
	}
	return view
}

// SlotUsage counts the attached workers, their slots, and the slots that run a batch. The idle slots of a worker that
// takes no new batches, such as a cordoned one, don't count.
type SlotUsage struct{ Workers, Slots, BusySlots int }

// SlotUsage returns the current use of the workers. It leaves out a worker that only plans.
func (l *Ledger) SlotUsage() (u SlotUsage) {
	for _, worker := range l.fleet.All() {
		if worker.IsAttached && string(worker.ID) != l.cfg.PlanningWorkerName {
			busy := min(worker.LeasedSlots, worker.Slots)
			u.Workers++
			u.BusySlots += busy
			u.Slots += busy
			if worker.State() == pb.WorkerState_WORKER_STATE_READY {
				u.Slots += worker.Slots - busy
			}
		}
	}
	return u
}
