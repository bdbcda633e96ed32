package ledger

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/needs"
)

// group is the set of workers that have certain labels, GPUs and processors. Stages with the same
// requirements share a group, and a worker looks only at the queues of its own groups.
type group struct {
	key        string
	labels     map[string]string
	labelKeys  []string // sorted
	processors []string
	needs      needs.Sum
	planner    string // Config.Planner
	// plans is true if the group's only member is the planner. Otherwise the planner is not a member.
	plans     bool
	members   []*workers.Worker // in no order
	queues    []*queue          // the group's non-empty job queues, in no order
	stages    int               // how many stages use the group
	hadMember bool
	slots     int    // total slots of the ready members
	slotsAt   uint64 // the cluster's version when the slots were last counted
}

// Names of processors that run programs.
const (
	program    = "command:"
	anyProgram = program + "*"
)

// isForOthers reports whether w has the wrong role for the group. When remote hosts help a lone worker, each group
// is either only for that worker (the planner) or only for the hosts.
func (g *group) isForOthers(w *workers.Worker) bool {
	return g.planner != "" && g.plans != (string(w.Worker) == g.planner)
}

// missing returns the first of the group's requirements that the worker doesn't meet, or why.Nothing.
func (g *group) missing(w *workers.Worker) why.Reason {
	if g.isForOthers(w) {
		return why.Reason{Kind: why.Reserved}
	}
	for _, key := range g.labelKeys {
		if value, has := w.Labels[key]; !has || value != g.labels[key] {
			return why.Reason{Kind: why.LacksLabel, Name: key + "=" + g.labels[key]}
		}
	}
	if n := g.needs.GPUs.Devices(); w.GPUs < n {
		return why.Reason{Kind: why.LacksGPUs, Name: why.Count(n, "GPU", "GPUs")}
	}
	for _, want := range g.processors {
		if !slices.Contains(w.Processors, want) && !(strings.HasPrefix(want, program) && slices.Contains(w.Processors, anyProgram)) {
			return why.Reason{Kind: why.LacksProcessor, Name: want}
		}
	}
	return why.Reason{}
}

// acquireGroup returns the group for a stage, and creates it if necessary.
func (l *Ledger) acquireGroup(k *stage) *group {
	labels, processors := needs.Union(k.needs.Labels, k.job.Settings.Labels), k.job.Settings.Requires
	if k.plan != nil {
		processors = k.plan.Requires
	}
	plans := l.cfg.Planner != "" && k.plansOrCommits()
	key := fmt.Sprintf("%q%q%d %d %t", labels, processors, k.needs.CPUs, k.needs.GPUs, plans)
	g := l.groups[key]
	if g == nil {
		g = &group{key: key, labels: labels, labelKeys: slices.Sorted(maps.Keys(labels)), processors: processors, needs: k.needs}
		g.planner, g.plans = l.cfg.Planner, plans
		l.groups[key] = g
		for w, h := range l.loads {
			g.admit(w, h)
		}
	}
	g.stages++
	return g
}

// plansOrCommits reports whether a stage lists or moves the user's files, or changes the plan.
func (k *stage) plansOrCommits() bool {
	return k.plan == nil || k.plan.GetReplans() || k.plan.GetCommits()
}

// releaseGroup deletes a group when its last stage has ended.
func (l *Ledger) releaseGroup(g *group) {
	if g.stages--; g.stages > 0 {
		return
	}
	delete(l.groups, g.key)
	for _, w := range g.members {
		h := l.loads[w]
		h.groups = without(h.groups, g)
	}
}

// admit adds the worker to the group if it meets the group's requirements. A worker can't be admitted until it has
// attached to this leader, because its labels are unknown until then.
func (g *group) admit(w *workers.Worker, h *workerLoad) {
	if w.Session != 0 && g.missing(w).Kind == why.Nothing {
		g.members, g.hadMember = append(g.members, w), true
		h.groups = append(h.groups, g)
	}
}

// joinGroups recomputes the groups of a worker that has just attached, because its labels may have changed.
func (l *Ledger) joinGroups(w *workers.Worker) {
	l.leaveGroups(w)
	for _, g := range l.groups {
		g.admit(w, l.loads[w])
	}
}

func (l *Ledger) leaveGroups(w *workers.Worker) {
	h := l.loadOf(w)
	for _, g := range h.groups {
		g.members = without(g.members, w)
	}
	h.groups, h.idle, h.seats = nil, nil, nil
}

// slotsFor counts the batches of a stage that could run at once. The result is at least 1.
func (l *Ledger) slotsFor(k *stage) int {
	if k.shared() {
		return k.concurrency()
	}
	g := k.group
	if g.slotsAt != l.fleet.Version {
		g.slots, g.slotsAt = 0, l.fleet.Version
		for _, w := range g.members {
			if w.Ready() {
				g.slots += g.leasesAtOnce(w)
			}
		}
	}
	slots := g.slots
	for i := range k.excluded {
		x := &k.excluded[i]
		if w := l.fleet.Get(x.worker); w != nil && w.Ready() && x.applies(w, l.now) {
			slots -= g.leasesAtOnce(w)
		}
	}
	if limit := k.concurrency(); limit > 0 {
		slots = min(slots, limit)
	}
	return max(min(slots, l.coresFor(k)), 1)
}

// coresFor returns the limit that Config.Cores sets on a stage's leases.
func (l *Ledger) coresFor(k *stage) int {
	if l.cfg.Cores == 0 || k.runsUsersCode() {
		return math.MaxInt
	}
	return l.cfg.Cores
}

// without removes x from the list, in place.
func without[T comparable](list []T, x T) []T {
	return slices.DeleteFunc(list, func(y T) bool { return y == x })
}
