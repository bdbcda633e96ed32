package ledger

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/needs"
)

// group is the set of workers that have certain labels, GPUs, memory and processors. Stages with the same
// requirements share a group, and a worker looks only at the queues of its own groups.
type group struct {
	key        string
	labels     map[string]string
	labelKeys  []string // sorted
	processors []string
	needs      needs.Sum
	planner    string // Config.Planner
	// maxMemoryBytes is the memory limit of the stages' jobs on each worker. It is 0 unless the stages declare memory.
	maxMemoryBytes int64
	// plans is true if the group's only member is the planner. Otherwise the planner is not a member.
	plans     bool
	members   []*workers.Worker // in no order
	queues    []*queue          // the group's non-empty job queues, in no order
	stages    int               // how many stages use the group
	hadMember bool
	// hadCPUMember is true once a worker without GPUs has joined.
	hadCPUMember bool
	slots        int    // total slots of the ready members
	slotsAt      uint64 // the cluster's version when the slots were last counted

	partners   map[model.WorkerID]*workers.Worker // see pairWorkers
	partnersAt uint64                             // the cluster's version when the workers were last paired
}

// Names of processors that run programs.
const (
	program    = "command:"
	anyProgram = program + "*"
)

// isForOthers reports whether a worker has the wrong role for the group. When remote hosts help an in-process worker, each group
// is either only for that worker (the planner) or only for the hosts.
func (g *group) isForOthers(worker *workers.Worker) bool {
	return g.planner != "" && g.plans != (string(worker.ID) == g.planner)
}

// missing returns the first of the group's requirements that the worker doesn't meet, or placement.OK.
func (g *group) missing(worker *workers.Worker) placement.Reason {
	if g.isForOthers(worker) {
		return placement.Reason{Kind: placement.WorkerReserved}
	}
	for _, key := range g.labelKeys {
		if value, has := worker.Labels[key]; !has || value != g.labels[key] {
			return placement.Reason{Kind: placement.LacksLabel, Detail: key + "=" + g.labels[key]}
		}
	}
	if n := g.needs.GPUs.Devices(); worker.GPUs < n {
		return placement.Reason{Kind: placement.LacksGPUs, Detail: placement.FormatCount(n, "GPU", "GPUs")}
	}
	if g.memorySlots(worker) > worker.Slots {
		return placement.Reason{Kind: placement.LacksMemory, Detail: needs.FormatMemory(g.needs.MemoryBytes)}
	}
	for _, want := range g.processors {
		if !slices.Contains(worker.Processors, want) &&
			!(strings.HasPrefix(want, program) && slices.Contains(worker.Processors, anyProgram)) {
			return placement.Reason{Kind: placement.LacksProcessor, Detail: want}
		}
	}
	return placement.Reason{}
}

// acquireGroup returns the group for a stage, and creates it if necessary.
func (l *Ledger) acquireGroup(stage *stage) *group {
	labels := needs.Union(stage.needs.Labels, stage.job.Settings.Labels)
	processors := stage.job.Settings.Requires
	if stage.plan != nil {
		processors = stage.plan.Requires
	}
	plans := l.cfg.Planner != "" && stage.plansOrCommits()
	var maxMemoryBytes int64
	if stage.needs.MemoryBytes > 0 {
		maxMemoryBytes = needs.UsableMemory(math.MaxInt64, stage.job.Settings.Limits)
	}
	key := fmt.Sprintf("%q%q%d %d %t %d %d", labels, processors, stage.needs.CPUs, stage.needs.GPUs, plans, stage.needs.MemoryBytes, maxMemoryBytes)
	g := l.groups[key]
	if g == nil {
		g = &group{key: key, labels: labels, labelKeys: slices.Sorted(maps.Keys(labels)), processors: processors, needs: stage.needs}
		g.planner = l.cfg.Planner
		g.plans = plans
		g.maxMemoryBytes = maxMemoryBytes
		l.groups[key] = g
		for worker, load := range l.loads {
			g.admit(worker, load)
		}
	}
	g.stages++
	return g
}

// plansOrCommits reports whether a stage lists or moves the user's files, or changes the plan.
func (s *stage) plansOrCommits() bool {
	return s.plan == nil || s.plan.GetReplans() || s.plan.GetCommits()
}

// releaseGroup deletes a group when its last stage has ended.
func (l *Ledger) releaseGroup(g *group) {
	g.stages--
	if g.stages > 0 {
		return
	}
	delete(l.groups, g.key)
	for _, worker := range g.members {
		load := l.loads[worker]
		load.groups = without(load.groups, g)
	}
}

// admit adds the worker to the group if it meets the group's requirements. A worker can't be admitted until it has
// attached to this leader, because its labels are unknown until then.
func (g *group) admit(worker *workers.Worker, load *workerLoad) {
	if worker.Session != 0 && g.missing(worker).Kind == placement.OK {
		g.members = append(g.members, worker)
		g.hadMember = true
		g.hadCPUMember = g.hadCPUMember || worker.GPUs == 0
		load.groups = append(load.groups, g)
	}
}

// joinGroups recomputes the groups of a worker that has just attached, because its labels may have changed.
func (l *Ledger) joinGroups(worker *workers.Worker) {
	l.leaveGroups(worker)
	for _, g := range l.groups {
		g.admit(worker, l.loads[worker])
	}
}

func (l *Ledger) leaveGroups(worker *workers.Worker) {
	load := l.loadOf(worker)
	for _, g := range load.groups {
		g.members = without(g.members, worker)
	}
	load.groups = nil
	load.idle = nil
	load.streamSlots = nil
}

// slotsFor counts the batches of a stage that could run at once. The result is at least 1.
func (l *Ledger) slotsFor(stage *stage) int {
	if stage.shared() {
		return stage.concurrency()
	}
	g := stage.group
	if g.slotsAt != l.fleet.ReadySetVersion {
		g.slots = 0
		g.slotsAt = l.fleet.ReadySetVersion
		for _, worker := range g.members {
			if worker.IsReady() {
				g.slots += g.leasesAtOnce(worker)
			}
		}
	}
	slots := g.slots
	for i := range stage.ineligibilities {
		x := &stage.ineligibilities[i]
		if worker := l.fleet.Get(x.worker); worker != nil && worker.IsReady() && x.applies(worker, l.now) {
			slots -= g.leasesAtOnce(worker)
		}
	}
	if limit := stage.concurrency(); limit > 0 {
		slots = min(slots, limit)
	}
	return max(min(slots, l.coresFor(stage)), 1)
}

// coresFor returns the limit that Config.Cores sets on a stage's leases.
func (l *Ledger) coresFor(stage *stage) int {
	if l.cfg.Cores == 0 || stage.runsUsersCode() {
		return math.MaxInt
	}
	return l.cfg.Cores
}

// without removes x from the list, in place.
func without[T comparable](list []T, x T) []T {
	return slices.DeleteFunc(list, func(y T) bool { return y == x })
}
