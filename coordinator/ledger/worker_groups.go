package ledger

import (
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"strings"

	"github.com/dustin/go-humanize/english"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/resources"
)

// Comparing every job's requirements with every worker on each grant would not scale, so the ledger compares them once
// for each distinct set of requirements, and keeps the result as a worker group. A stage acquires its group when it
// opens and releases it when it ends, and a worker joins all matching groups when it attaches.

// workerGroup is the set of workers that have certain labels, GPUs, memory and processors. Stages with the same
// requirements share a group, and a worker looks only at the queues of its own groups.
type workerGroup struct {
	key                string
	labels             map[string]string
	labelKeys          []string // sorted
	processors         []string
	needs              resources.Totals
	planningWorkerName string // Config.PlanningWorkerName
	// maxMemoryBytes is the memory limit of the stages' jobs on each worker. It is 0 unless the stages declare memory.
	maxMemoryBytes int64
	// isForPlanningWorker is true if the group's only member is the planning worker. Otherwise that worker is not a
	// member.
	isForPlanningWorker bool
	members             []*workers.Worker // in no order
	jobQueues           []*jobQueue       // the group's non-empty job queues, the highest priority first
	mergedQueueCount    int               // scratch space for queuedJobsForWorker
	stageRefCount       int               // how many stages use the group
	hadMember           bool
	// hadCPUMember is true once a worker without GPUs has joined.
	hadCPUMember              bool
	leaseCapacity             int    // how many leases the ready members can run at once
	capacityComputedAtVersion uint64 // the fleet's ReadyWorkersVersion when leaseCapacity was computed

	shufflePartnersByWorker   map[model.WorkerID]*workers.Worker // see assignPartners
	partnersComputedAtVersion uint64                             // the fleet's ReadyWorkersVersion when they were paired
}

// Names of processors that run programs.
const (
	commandProcessorPrefix = "command:"
	anyCommandProcessor    = commandProcessorPrefix + "*"
)

// mismatchesPlanningRole reports whether a worker has the wrong role for the group. When remote hosts help an
// in-process worker, each group is either only for that worker (the planning worker) or only for the hosts.
func (g *workerGroup) mismatchesPlanningRole(worker *workers.Worker) bool {
	return g.planningWorkerName != "" && g.isForPlanningWorker != (string(worker.ID) == g.planningWorkerName)
}

// checkRequirements returns the first of the group's requirements that the worker doesn't meet, or placement.OK.
func (g *workerGroup) checkRequirements(worker *workers.Worker) placement.Reason {
	if g.mismatchesPlanningRole(worker) {
		return placement.Reason{Kind: placement.WorkerReserved}
	}
	for _, key := range g.labelKeys {
		if value, has := worker.Labels[key]; !has || value != g.labels[key] {
			return placement.Reason{Kind: placement.LacksLabel, Detail: key + "=" + g.labels[key]}
		}
	}
	if n := g.needs.GPUs.DeviceCount(); worker.GPUs < n {
		return placement.Reason{Kind: placement.LacksGPUs, Detail: english.Plural(n, "GPU", "GPUs")}
	}
	if g.slotsForDeclaredMemory(worker) > worker.Slots {
		return placement.Reason{Kind: placement.LacksMemory, Detail: resources.FormatMemory(g.needs.MemoryBytes)}
	}
	for _, processor := range g.processors {
		if !hasProcessor(worker, processor) {
			return placement.Reason{Kind: placement.LacksProcessor, Detail: processor}
		}
	}
	return placement.Reason{}
}

// hasProcessor reports whether a worker offers a processor, either by name or because it may run any program.
func hasProcessor(worker *workers.Worker, name string) bool {
	if slices.Contains(worker.Processors, name) {
		return true
	}
	return strings.HasPrefix(name, commandProcessorPrefix) && slices.Contains(worker.Processors, anyCommandProcessor)
}

// acquireWorkerGroup returns the group for a stage, and creates it if necessary. The caller must call
// releaseWorkerGroup later.
func (l *Ledger) acquireWorkerGroup(stage *stage) *workerGroup {
	labels := resources.MergeLabels(stage.needs.Labels, stage.job.Settings.RequiredLabels)
	processors := stage.job.Settings.PlanningProcessors
	if stage.plan != nil {
		processors = stage.plan.Requires
	}
	processors = append(slices.Clip(processors), stage.discoveredProcessors...)
	isForPlanningWorker := l.cfg.PlanningWorkerName != "" && stage.plansOrCommits()
	var maxMemoryBytes int64
	if stage.needs.MemoryBytes > 0 {
		maxMemoryBytes = resources.UsableMemory(math.MaxInt64, stage.job.Settings.Limits)
	}

	key := fmt.Sprintf("%q%q%d %d %t %d %d",
		labels, processors, stage.needs.CPUs, stage.needs.GPUs, isForPlanningWorker, stage.needs.MemoryBytes, maxMemoryBytes)
	g := l.workerGroupsByKey[key]
	if g == nil {
		g = &workerGroup{
			key:                 key,
			labels:              labels,
			labelKeys:           slices.Sorted(maps.Keys(labels)),
			processors:          processors,
			needs:               stage.needs,
			planningWorkerName:  l.cfg.PlanningWorkerName,
			maxMemoryBytes:      maxMemoryBytes,
			isForPlanningWorker: isForPlanningWorker,
		}
		l.workerGroupsByKey[key] = g
		for worker, load := range l.loadsByWorker {
			g.admitIfEligible(worker, load)
		}
	}
	g.stageRefCount++
	return g
}

// plansOrCommits reports whether a stage lists or moves the user's files, or changes the plan.
func (s *stage) plansOrCommits() bool {
	return s.plan == nil || s.plan.GetReplans() || s.plan.GetCommits()
}

// releaseWorkerGroup deletes a group when its last stage has ended.
func (l *Ledger) releaseWorkerGroup(g *workerGroup) {
	g.stageRefCount--
	if g.stageRefCount > 0 {
		return
	}
	delete(l.workerGroupsByKey, g.key)
	for _, worker := range g.members {
		load := l.loadsByWorker[worker]
		load.workerGroups = removeElement(load.workerGroups, g)
	}
}

// admitIfEligible adds the worker to the group if it meets the group's requirements. A worker can't be admitted until
// it has attached to this leader, because its labels are unknown until then.
func (g *workerGroup) admitIfEligible(worker *workers.Worker, load *workerLoad) {
	if worker.Session != 0 && g.checkRequirements(worker).Kind == placement.OK {
		g.members = append(g.members, worker)
		g.hadMember = true
		g.hadCPUMember = g.hadCPUMember || worker.GPUs == 0
		load.workerGroups = append(load.workerGroups, g)
	}
}

// joinGroups recomputes the groups of a worker that has just attached, because its labels may have changed.
func (l *Ledger) joinGroups(worker *workers.Worker) {
	l.leaveGroups(worker)
	for _, g := range l.workerGroupsByKey {
		g.admitIfEligible(worker, l.loadsByWorker[worker])
	}
}

// leaveGroups removes a worker from its groups, and forgets its idle processes and its claims.
func (l *Ledger) leaveGroups(worker *workers.Worker) {
	load := l.getOrCreateLoad(worker)
	for _, g := range load.workerGroups {
		g.members = removeElement(g.members, worker)
	}
	load.workerGroups = nil
	load.forgetIdleProcesses(func(idleProcess) bool { return true })
	for len(load.claims) > 0 {
		l.releaseClaim(load.claims[0])
	}
}

// availableParallelism counts the batches of a stage that could run at once. The result is at least 1. It caches the
// group's capacity until the set of ready workers changes.
func (l *Ledger) availableParallelism(stage *stage) int {
	if stage.sharesSlots() {
		return stage.concurrencyLimit()
	}

	g := stage.group
	if g.capacityComputedAtVersion != l.fleet.ReadyWorkersVersion {
		g.leaseCapacity = 0
		g.capacityComputedAtVersion = l.fleet.ReadyWorkersVersion
		for _, worker := range g.members {
			if worker.IsReady() {
				g.leaseCapacity += g.maxConcurrentLeases(worker)
			}
		}
	}

	slots := g.leaseCapacity
	for i := range stage.ineligibilities {
		entry := &stage.ineligibilities[i]
		if worker := l.fleet.Get(entry.worker); worker != nil && worker.IsReady() && entry.appliesTo(worker, l.now) {
			slots -= g.maxConcurrentLeases(worker)
		}
	}

	if limit := stage.concurrencyLimit(); limit > 0 {
		slots = min(slots, limit)
	}
	return max(min(slots, l.leaseLimitWithoutUserCode(stage)), 1)
}

// leaseLimitWithoutUserCode returns the limit that Config.MaxLeasesWithoutUserCode sets on a stage's leases.
func (l *Ledger) leaseLimitWithoutUserCode(stage *stage) int {
	if l.cfg.MaxLeasesWithoutUserCode == 0 || stage.runsUserCode() {
		return math.MaxInt
	}
	return l.cfg.MaxLeasesWithoutUserCode
}

// freeWorkerSearch finds workers with a free slot that could take over leased batches, for speculation and recalls. It
// looks only at the group of a batch's stage, so workers that lack the batch's requirements can't affect the result.
// A search is valid within one step.
type freeWorkerSearch struct {
	l       *Ledger
	byGroup map[*workerGroup][]*workers.Worker
	// skippedByStage counts the workers at the front of a stage's list that are taken, or didn't suit one of its batches.
	// They aren't tried for its other batches, so that a search doesn't compare every worker with every lease.
	skippedByStage map[*stage]int
	// taken holds the workers that the caller has found a use for. Each takes over at most one batch per search.
	taken map[*workers.Worker]bool
}

func (l *Ledger) newFreeWorkerSearch() freeWorkerSearch {
	return freeWorkerSearch{l, map[*workerGroup][]*workers.Worker{}, map[*stage]int{}, map[*workers.Worker]bool{}}
}

// freeMembers returns a group's workers that have a free slot, the fastest first.
func (s freeWorkerSearch) freeMembers(g *workerGroup) []*workers.Worker {
	free, isKnown := s.byGroup[g]
	if isKnown {
		return free
	}

	for _, worker := range g.members {
		if a := worker.Availability(); a != workers.Unavailable && a != workers.QueueOnly {
			free = append(free, worker)
		}
	}
	slices.SortFunc(free, func(a, b *workers.Worker) int {
		fastestFirst := cmp.Compare(b.RelativeSpeed, a.RelativeSpeed)
		return cmp.Or(fastestFirst, cmp.Compare(a.Availability(), b.Availability()), cmp.Compare(a.ID, b.ID))
	})
	s.byGroup[g] = free
	return free
}

// findWorker returns the fastest free worker that suits a leased batch, other than the batch's own worker, or nil. It
// ignores the limits of the job and its user, which the batch's lease already counts against.
func (s freeWorkerSearch) findWorker(batch *batch) *workers.Worker {
	free := s.freeMembers(batch.stage.group)
	for i := s.skippedByStage[batch.stage]; i < len(free); i++ {
		switch worker := free[i]; {
		case worker == batch.lease.worker: // it may still suit the stage's other batches
		case !s.taken[worker] && s.l.checkPlacementIgnoringStage(batch, worker).Kind == placement.OK:
			return worker
		case i == s.skippedByStage[batch.stage]:
			s.skippedByStage[batch.stage]++
		}
	}
	return nil
}

// setMembership adds x to the set, or removes it.
func setMembership[T comparable](set map[T]bool, x T, isMember bool) {
	if isMember {
		set[x] = true
	} else {
		delete(set, x)
	}
}

// removeElement removes x from the list, in place.
func removeElement[T comparable](list []T, x T) []T {
	return slices.DeleteFunc(list, func(y T) bool { return y == x })
}
