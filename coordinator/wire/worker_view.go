package wire

import (
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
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

// MatchingWorkers returns the workers that match a filter's state and search text. It ignores the filter's Skip.
func MatchingWorkers(all []*pb.Worker, filter *pb.WorkerFilter) (matching []*pb.Worker) {
	search := strings.ToLower(filter.GetSearch())
	contains := func(text string) bool { return strings.Contains(strings.ToLower(text), search) }

	for _, w := range all {
		matchesSearch := contains(w.Name) || contains(w.Host) || contains(w.Zone)
		for name, value := range w.Labels {
			matchesSearch = matchesSearch || contains(name+"="+value)
		}
		matchesState := filter.GetState() == pb.WorkerState_WORKER_STATE_UNSPECIFIED || w.State == filter.GetState()
		if matchesSearch && matchesState {
			matching = append(matching, w)
		}
	}
	return matching
}
