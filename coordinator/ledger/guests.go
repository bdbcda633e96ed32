package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/jobspec"
)

// The calls of a function that mostly waits share one process on a worker, and that process takes one
// slot. One lease, the host, holds the slot. While it runs, the worker gets further leases of the stage
// as guests, which take none. When the host ends, the usual rules decide which job gets its slot.

// callsPerHost is the concurrency for which a stage gets one more process, if there is another worker.
const callsPerHost = 64

// maxSharedCalls bounds the leases of such a stage, because neither slots nor credit bound its guests.
const maxSharedCalls = 10_000

// shared reports whether the stage's leases on a worker share a slot.
func (k *work) shared() bool { return k.calls().GetShared() && k.hasRecords() }

// concurrency is the most leases that the stage may have at once; 0 for no limit.
func (k *work) concurrency() int {
	limit := int(k.job.Settings.Limits.GetConcurrency())
	if k.shared() {
		return min(cmp.Or(limit, jobspec.DefaultSharedCalls), maxSharedCalls)
	}
	return limit
}

// mostSlots is the most slots that the stage can use; 0 for no limit.
func (k *work) mostSlots() int {
	if k.shared() {
		return (k.concurrency()-1)/callsPerHost + 1
	}
	return k.concurrency()
}

// mayShare reports whether the task's lease is a host or a guest.
func (t *task) mayShare() bool { return t.work.shared() && !t.wantsAll() }

// guest reports whether the lease runs in the slot of a host.
func (x *lease) guest() bool { return x.slots == 0 }

// needsNoSlot reports whether the stage has enough hosts for a task, so that it needs none on w.
func (l *Ledger) needsNoSlot(t *task, w *workers.Worker) bool {
	if !t.mayShare() {
		return false
	}
	hosts := 0
	for _, x := range t.work.hosts {
		if l.welcomes(x, t) {
			if hosts++; x.worker == w {
				return true
			}
		}
	}
	return hosts >= t.work.mostSlots()
}

// welcomes reports whether a task may run as the guest of a host.
func (l *Ledger) welcomes(host *lease, t *task) bool {
	w := host.worker
	if !host.running || !w.Ready() || !t.mayShare() {
		return false
	}
	return l.canFinish(t, w).Kind == why.Nothing && !l.reservedForOthers(w, t)
}

// addHost notes a lease that has a slot and may have guests.
func (l *Ledger) addHost(x *lease) {
	k := x.task.work
	if k.hosts = append(k.hosts, x); len(k.hosts) == 1 {
		l.hosted = append(l.hosted, k)
	}
}

// removeHost notes the end of a lease, which may be a host.
func (l *Ledger) removeHost(x *lease) {
	k := x.task.work
	if !slices.Contains(k.hosts, x) {
		return
	}
	if k.hosts = without(k.hosts, x); len(k.hosts) == 0 {
		l.hosted = without(l.hosted, k)
	}
	l.newWork = true
}

// inviteGuests grants guests to the hosts in turn, until each stage has its concurrency.
func (l *Ledger) inviteGuests() {
	for _, k := range l.hosted {
		for refused := 0; refused < len(k.hosts) && k.job.queue != nil; refused++ {
			host := k.hosts[0]
			k.hosts = append(k.hosts[1:], host)
			if t := l.nextGuest(host); t != nil {
				l.grantSlots(t, host.worker, 0)
				refused = -1
			}
		}
	}
}

// nextGuest returns a ready or new task that a host welcomes, or nil.
func (l *Ledger) nextGuest(host *lease) *task {
	k := host.task.work
	if l.stageBlocked(k).Kind != why.Nothing {
		return nil
	}
	for _, t := range k.ready {
		if l.leasable(t) && l.welcomes(host, t) {
			return t
		}
	}
	from, to, ok := l.uncut(k)
	if !ok {
		return nil
	}
	if next := l.cutFor(k, host.worker, from, to); l.welcomes(host, &next) {
		return l.addTask(k, next.from, next.to)
	}
	return nil
}
