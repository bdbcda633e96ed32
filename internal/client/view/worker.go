package view

import (
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// MaxSmallFleet is the largest number of workers that can be read at a glance. A longer list begins with totals.
const MaxSmallFleet = 10

// FormatWorkerTotals formats the number of workers in each state, as in "96 ready, 4 suspected".
func FormatWorkerTotals(counts []*pb.WorkerStateCount) string {
	var totals []string
	for _, c := range counts {
		totals = append(totals, FormatInt(int64(c.GetCount()))+" "+jobspec.EnumShortName(c.GetState()))
	}
	return strings.Join(totals, ", ")
}

// TroubledWorkersFirst returns the workers that are not ready, followed by the ready ones. Each group keeps its order.
func TroubledWorkersFirst(workers []*pb.Worker) []*pb.Worker {
	var troubled, ready []*pb.Worker
	for _, w := range workers {
		if w.GetState() == pb.WorkerState_WORKER_STATE_READY {
			ready = append(ready, w)
		} else {
			troubled = append(troubled, w)
		}
	}
	return append(troubled, ready...)
}

// WorkerTable returns a table with one row for each worker.
func WorkerTable(workers []*pb.Worker) *Table {
	t := &Table{Columns: []Column{
		{Title: "NAME"}, {Title: "STATE"},
		{Title: "SLOTS", AlignRight: true}, {Title: "GPUS", AlignRight: true, OmitRank: 3},
		{Title: "RUNNING", AlignRight: true, OmitRank: 2}, {Title: "WAITING", AlignRight: true, OmitRank: 5},
		{Title: "DONE", AlignRight: true, OmitRank: 4}, {Title: "FAILED", AlignRight: true, OmitRank: 4},
		{Title: "CRASHES", AlignRight: true, OmitRank: 3}, {Title: "EXCLUDED", AlignRight: true, OmitRank: 2},
		{Title: "DIED", OmitRank: 1}, {Title: "UNTIL", OmitRank: 4}, {Title: "SANDBOX", OmitRank: 4}, {Title: "ZONE", OmitRank: 6},
		{Title: "FUNCTIONS", OmitRank: 2}, {Title: "LABELS", OmitRank: 3}, {Title: "VERSION", OmitRank: 7}, {Title: "WHY", OmitRank: 1},
	}}

	// Omit the sandbox's column unless some worker has a sandbox.
	showsSandbox := slices.ContainsFunc(workers, func(w *pb.Worker) bool { return w.GetSandbox() != "" && w.GetSandbox() != "none" })
	for _, w := range workers {
		sandbox := ""
		if showsSandbox {
			sandbox = w.GetSandbox()
		}
		t.AddRow(w.GetName(), jobspec.EnumShortName(w.GetState()),
			formatUint(w.GetSlots()), formatUnlessZero(w.GetGpus()), formatUint(w.GetRunning()), formatUint(w.GetWaiting()),
			FormatInt(w.GetDone()), FormatInt(w.GetFailed()), formatUnlessZero(w.GetCrashes()), formatUnlessZero(w.GetExcludedJobs()),
			formatDeathTime(w), formatAllocationEnd(w), sandbox, w.GetZone(),
			FormatFunctions(w), FormatLabels(w.GetLabels()), w.GetVersion(), w.GetReason())
	}
	return t
}

// workerUsageTable is like WorkerTable, but also shows the cores and the memory that the workers use.
func workerUsageTable(workers []*pb.Worker) *Table {
	const after = 2 // the new columns follow the name and the state
	t := WorkerTable(workers)
	t.Columns = slices.Insert(t.Columns, after,
		Column{Title: "CPU", AlignRight: true, OmitRank: 3},
		Column{Title: "MEMORY", AlignRight: true, OmitRank: 3})
	for i, w := range workers {
		var cpu, memory string
		if w.GetUsedMemoryBytes() > 0 {
			memory = FormatBytes(w.GetUsedMemoryBytes())
		}
		if w.GetUsedCores() > 0 || memory != "" {
			cpu = fmt.Sprintf("%.0f%%", 100*w.GetUsedCores())
		}
		t.Rows[i] = slices.Insert(t.Rows[i], after, cpu, memory)
	}
	return t
}

// formatDeathTime formats the time of a worker's death, if it is dead. It omits the date, because only workers that
// died within the last hour are listed.
func formatDeathTime(w *pb.Worker) string {
	if w.GetDied() == nil {
		return ""
	}
	return w.GetDied().AsTime().Local().Format(time.TimeOnly)
}

// LiveWorkers returns the workers that are not dead.
func LiveWorkers(workers []*pb.Worker) []*pb.Worker {
	return slices.DeleteFunc(slices.Clone(workers), func(w *pb.Worker) bool { return w.GetState() == pb.WorkerState_WORKER_STATE_DEAD })
}

// formatAllocationEnd formats the end of a worker's allocation, if it has one.
func formatAllocationEnd(w *pb.Worker) string {
	if w.GetUntil() == nil {
		return ""
	}
	return w.GetUntil().AsTime().Local().Format("Jan 2 15:04")
}

// PoolTable returns a table with one row for each pool, which shows its wanted, attached and pending workers.
func PoolTable(pools []*pb.Pool) *Table {
	t := &Table{Columns: []Column{
		{Title: "POOL"}, {Title: "LAUNCHER", OmitRank: 2},
		{Title: "WANTED", AlignRight: true}, {Title: "ATTACHED", AlignRight: true}, {Title: "PENDING", AlignRight: true},
		{Title: "MIN", AlignRight: true, OmitRank: 1}, {Title: "MAX", AlignRight: true}, {Title: "LABELS", OmitRank: 3},
	}}
	for _, p := range pools {
		t.AddRow(p.GetName(), p.GetLauncher(), formatUint(p.GetWanted()), formatUint(p.GetAttached()), formatUint(p.GetPending()),
			formatUnlessZero(p.GetMin()), formatUint(p.GetMax()), FormatLabels(p.GetKind().GetLabels()))
	}
	return t
}

func formatUint(n uint32) string { return strconv.FormatUint(uint64(n), 10) }

// formatUnlessZero formats a number, or returns "" for 0. A table omits an optional column whose cells are all empty.
func formatUnlessZero(n uint32) string {
	if n == 0 {
		return ""
	}
	return formatUint(n)
}

// FormatFunctions formats the names of a worker's functions, in sorted order: embed,rank.
func FormatFunctions(w *pb.Worker) string {
	names := protocol.FunctionNames(w.GetProcessors())
	slices.Sort(names)
	return Sanitize(strings.Join(names, ","))
}

// FormatLabels formats labels, sorted by name: disk=ssd,gpu=yes.
func FormatLabels(labels map[string]string) string {
	words := make([]string, 0, len(labels))
	for _, name := range slices.Sorted(maps.Keys(labels)) {
		words = append(words, name+"="+labels[name])
	}
	return strings.Join(words, ",")
}
