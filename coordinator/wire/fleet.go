package wire

import (
	"cmp"
	"strings"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
)

// Worker converts the ledger's view of a worker for clients. The argument skew is the ledger's State.ClockSkew.
func Worker(v placement.WorkerView, skew model.Duration) *pb.Worker {
	w := &pb.Worker{
		Name:         string(v.Worker.ID),
		State:        v.State,
		Reason:       v.StateReason,
		SessionState: v.Session,
		GossipState:  v.GossipState(),
		Slots:        uint32(v.Slots),
		Gpus:         uint32(v.GPUs),
		Running:      uint32(v.RunningLeases),
		Waiting:      uint32(v.QueuedLeases),
		MemoryBytes:  v.MemoryBytes,
		Labels:       v.Labels,
		Zone:         v.Zone,
		Host:         v.Host,
		Address:      v.RemoteAddress,
		Processors:   v.Processors,
		Incarnation:  v.Incarnation,
		Attached:     timestampOrNil(v.AttachedAt, skew),
		Heard:        timestampOrNil(v.LastMessageAt, skew),
		Until:        timestampOrNil(v.AllocationEndsAt, skew),
		Died:         timestampOrNil(v.DiedAt, skew),
		Done:         v.FinishedBatches,
		Failed:       v.FailedAttempts,
		ExcludedJobs: uint32(v.ExcludedJobCount),
		Crashes:      v.LastCrash.Count,
	}
	if v.IsAttached {
		w.UsedCores = v.UsedCores
		w.UsedMemoryBytes = v.UsedMemoryBytes
	}
	return w
}

// timestampOrNil converts a time of the ledger to the wall clock, and returns nil for 0.
func timestampOrNil(t model.Time, skew model.Duration) *timestamppb.Timestamp {
	if t == 0 {
		return nil
	}
	return Timestamp(t.Add(skew))
}

// MatchingWorkers returns the workers that match a filter's state and search text. It ignores the filter's Skip.
func MatchingWorkers(all []*pb.Worker, filter *pb.WorkerFilter) (matching []*pb.Worker) {
	search := strings.ToLower(filter.GetSearch())
	contains := func(text string) bool { return strings.Contains(strings.ToLower(text), search) }
	for _, w := range all {
		found := contains(w.Name) || contains(w.Host) || contains(w.Zone)
		for name, value := range w.Labels {
			found = found || contains(name+"="+value)
		}
		if found && w.State == cmp.Or(filter.GetState(), w.State) {
			matching = append(matching, w)
		}
	}
	return matching
}
