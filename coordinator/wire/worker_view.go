package wire

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// WorkerToProto converts the ledger's view of a worker for clients. The argument skew is the ledger's State.ClockSkew.
func WorkerToProto(view placement.WorkerView, skew model.Duration) *pb.Worker {
	w := &pb.Worker{
		Name:         string(view.Worker.ID),
		State:        view.State,
		Reason:       view.StateReason,
		SessionState: view.Session,
		GossipState:  view.GossipState(),
		Slots:        uint32(view.Slots),
		Gpus:         uint32(view.GPUs),
		Running:      uint32(view.RunningLeases),
		Waiting:      uint32(view.QueuedLeases),
		MemoryBytes:  view.MemoryBytes,
		Labels:       view.Labels,
		Zone:         view.Zone,
		Sandbox:      view.SandboxLevel,
		Host:         view.Host,
		Address:      view.RemoteAddress,
		Processors:   view.Processors,
		Incarnation:  view.Incarnation,
		Attached:     timestampOrNil(view.AttachedAt, skew),
		Heard:        timestampOrNil(view.LastMessageAt, skew),
		Until:        timestampOrNil(view.ScheduledShutdownAt, skew),
		Died:         timestampOrNil(view.DiedAt, skew),
		Done:         view.FinishedBatches,
		Failed:       view.FailedAttempts,
		ExcludedJobs: uint32(view.JobsExcludingHostCount),
		Crashes:      view.LastCrash.Count,
	}
	w.DataRootIds = maps.Clone(view.DataRoots)
	maps.DeleteFunc(w.DataRootIds, func(_, identity string) bool { return identity == "" })
	if view.IsAttached {
		w.UsedCores = view.UsedCores
		w.UsedMemoryBytes = view.UsedMemoryBytes
	}
	return w
}

// timestampOrNil converts a time of the ledger to the wall clock, and returns nil for 0.
func timestampOrNil(t model.Time, skew model.Duration) *timestamppb.Timestamp {
	if t == 0 {
		return nil
	}
	return TimeToProto(t.Add(skew))
}

// MatchingWorkers returns the workers that match a filter's state and search text, sorted so that w2 comes before w10.
// It ignores the filter's Skip.
func MatchingWorkers(all []*pb.Worker, filter *pb.WorkerFilter) (matching []*pb.Worker) {
	search := strings.ToLower(filter.GetSearch())
	contains := func(text string) bool { return strings.Contains(strings.ToLower(text), search) }

	for _, w := range all {
		matchesSearch := contains(w.Name) || contains(w.Host) || contains(w.Zone) || search == jobspec.EnumShortName(w.State)
		for name, value := range w.Labels {
			matchesSearch = matchesSearch || contains(name+"="+value)
		}
		matchesState := filter.GetState() == pb.WorkerState_WORKER_STATE_UNSPECIFIED || w.State == filter.GetState()
		if matchesSearch && matchesState {
			matching = append(matching, w)
		}
	}
	slices.SortStableFunc(matching, func(a, b *pb.Worker) int { return compareNaturally(a.Name, b.Name) })
	return matching
}

// compareNaturally compares two names byte by byte, except that it compares runs of digits by their value.
func compareNaturally(a, b string) int {
	const digits = "0123456789"
	for a != "" && b != "" {
		restA, restB := strings.TrimLeft(a, digits), strings.TrimLeft(b, digits)
		if len(restA) == len(a) || len(restB) == len(b) {
			if a[0] != b[0] {
				return cmp.Compare(a[0], b[0])
			}
			a, b = a[1:], b[1:]
			continue
		}

		// The numbers may be too large to parse, but without leading zeros, the longer one is the greater.
		numberA := strings.TrimLeft(a[:len(a)-len(restA)], "0")
		numberB := strings.TrimLeft(b[:len(b)-len(restB)], "0")
		if order := cmp.Or(cmp.Compare(len(numberA), len(numberB)), cmp.Compare(numberA, numberB)); order != 0 {
			return order
		}
		a, b = restA, restB
	}
	return cmp.Compare(len(a), len(b))
}

// CountWorkersByState returns the number of workers in each state that occurs, beginning with the ready ones.
func CountWorkersByState(workers []*pb.Worker) (counts []*pb.WorkerStateCount) {
	byState := make(map[pb.WorkerState]uint32)
	for _, w := range workers {
		byState[w.State]++
	}
	for _, state := range slices.Sorted(maps.Keys(byState)) {
		counts = append(counts, &pb.WorkerStateCount{State: state, Count: byState[state]})
	}
	return counts
}
