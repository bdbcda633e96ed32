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
)

// WorkerTable returns a table with one row for each worker.
func WorkerTable(workers []*pb.Worker) *Table {
	t := &Table{Columns: []Column{
		{Title: "NAME"}, {Title: "STATE"},
		{Title: "SLOTS", Right: true}, {Title: "GPUS", Right: true, Optional: 3}, {Title: "RUNNING", Right: true, Optional: 2}, {Title: "WAITING", Right: true, Optional: 5},
		{Title: "DONE", Right: true, Optional: 4}, {Title: "FAILED", Right: true, Optional: 4},
		{Title: "CRASHES", Right: true, Optional: 3}, {Title: "EXCLUDED", Right: true, Optional: 2},
		{Title: "DIED", Optional: 1}, {Title: "UNTIL", Optional: 4}, {Title: "ZONE", Optional: 6},
		{Title: "LABELS", Optional: 3}, {Title: "VERSION", Optional: 7}, {Title: "WHY", Optional: 1},
	}}
	for _, w := range workers {
		t.Add(w.GetName(), jobspec.ShortName(w.GetState()),
			number(w.GetSlots()), unlessZero(w.GetGpus()), number(w.GetRunning()), number(w.GetWaiting()),
			Grouped(w.GetDone()), Grouped(w.GetFailed()), unlessZero(w.GetCrashes()), unlessZero(w.GetExcludedJobs()),
			died(w), until(w), w.GetZone(), Labels(w.GetLabels()), w.GetVersion(), w.GetReason())
	}
	return t
}

// usageTable is like WorkerTable, but also shows the cores and the memory that the workers use.
func usageTable(workers []*pb.Worker) *Table {
	const after = 2 // the new columns follow the name and the state
	t := WorkerTable(workers)
	t.Columns = slices.Insert(t.Columns, after, Column{Title: "CPU", Right: true, Optional: 3}, Column{Title: "MEMORY", Right: true, Optional: 3})
	for i, w := range workers {
		var cpu, memory string
		if w.GetUsedMemoryBytes() > 0 {
			memory = Size(w.GetUsedMemoryBytes())
		}
		if w.GetUsedCores() > 0 || memory != "" {
			cpu = fmt.Sprintf("%.0f%%", 100*w.GetUsedCores())
		}
		t.Rows[i] = slices.Insert(t.Rows[i], after, cpu, memory)
	}
	return t
}

// died formats the time of a worker's death, if it is dead. The date is needless, because it died within the last hour.
func died(w *pb.Worker) string {
	if w.GetDied() == nil {
		return ""
	}
	return w.GetDied().AsTime().Local().Format(time.TimeOnly)
}

// Living returns the workers that are not dead.
func Living(workers []*pb.Worker) []*pb.Worker {
	return slices.DeleteFunc(slices.Clone(workers), func(w *pb.Worker) bool { return w.GetState() == pb.WorkerState_WORKER_STATE_DEAD })
}

// until formats the end of a worker's allocation, if it has one.
func until(w *pb.Worker) string {
	if w.GetUntil() == nil {
		return ""
	}
	return w.GetUntil().AsTime().Local().Format("Jan 2 15:04")
}

// PoolTable returns a table with one row for each pool, which shows its wanted, attached and pending workers.
func PoolTable(pools []*pb.Pool) *Table {
	t := &Table{Columns: []Column{
		{Title: "POOL"}, {Title: "LAUNCHER", Optional: 2}, {Title: "WANTED", Right: true}, {Title: "ATTACHED", Right: true}, {Title: "PENDING", Right: true},
		{Title: "MIN", Right: true, Optional: 1}, {Title: "MAX", Right: true}, {Title: "LABELS", Optional: 3},
	}}
	for _, p := range pools {
		t.Add(p.GetName(), p.GetLauncher(), number(p.GetWanted()), number(p.GetAttached()), number(p.GetPending()),
			unlessZero(p.GetMin()), number(p.GetMax()), Labels(p.GetKind().GetLabels()))
	}
	return t
}

func number(n uint32) string { return strconv.FormatUint(uint64(n), 10) }

// unlessZero formats a number, or returns "" for 0. A table omits an optional column whose cells are all empty.
func unlessZero(n uint32) string {
	if n == 0 {
		return ""
	}
	return number(n)
}

// Labels formats labels, sorted by name: disk=ssd,gpu=yes.
func Labels(labels map[string]string) string {
	words := make([]string, 0, len(labels))
	for _, name := range slices.Sorted(maps.Keys(labels)) {
		words = append(words, name+"="+labels[name])
	}
	return strings.Join(words, ",")
}
