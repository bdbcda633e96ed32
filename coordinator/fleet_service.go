package coordinator

import (
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/needs"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// Limits of operators' requests.
const (
	maxSelectorNames  = 10_000
	maxSuggestedNames = 8
)

// fleetService implements the calls for operators.
type fleetService struct {
	pb.UnimplementedFleetServiceServer
	c *Coordinator
}

// ListWorkers lists all workers that the coordinator or gossip knows, and the ones that have died recently.
func (s *fleetService) ListWorkers(ctx context.Context, r *pb.ListWorkersRequest) (*pb.ListWorkersResponse, error) {
	if err := checkWorkerKind(r.GetKind()); err != nil {
		return nil, err
	}
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return nil, err
	}
	return callLoop(withAllowStale(ctx, r.GetAllowStale()), l, func() (*pb.ListWorkersResponse, error) {
		list := &pb.ListWorkersResponse{Pools: l.ledger.Pools()}
		for _, v := range l.ledger.WorkerViewsIncludingDead(l.now) {
			list.Workers = append(list.Workers, l.buildWorkerView(v))
		}
		slots, count := l.ledger.WantedSlotsAndWorkers(r.GetKind(), l.now)
		list.WantedSlots = uint32(slots)
		list.WantedWorkers = uint32(count)
		return list, nil
	})
}

// DrainWorkers makes workers finish their batches and exit.
func (s *fleetService) DrainWorkers(ctx context.Context, r *pb.DrainWorkersRequest) (*pb.DrainWorkersResponse, error) {
	within, err := parseDrainTimeout(r.GetWithin())
	if err != nil {
		return nil, err
	}
	workers, err := s.applyToWorkers(ctx, r.GetWorkers(), func(l *leader, ids []model.WorkerID) error {
		logger := l.logger
		if within != model.Forever {
			logger = logger.With("within", within)
		}
		logger.Info("workers are drained", "workers", ids)
		l.applyEvent(ledger.WorkerDrainRequested{Workers: ids, Timeout: within})
		return nil
	})
	return &pb.DrainWorkersResponse{Workers: workers}, err
}

// parseDrainTimeout validates the timeout of a drain. By default, a drain has no deadline.
func parseDrainTimeout(d *durationpb.Duration) (time.Duration, error) {
	if d == nil {
		return model.Forever, nil
	}
	if d.CheckValid() != nil || d.AsDuration() < 0 || d.AsDuration() > protocol.MaxDrain {
		return 0, rpc.Errorf(api.Invalid, "the drain timeout is %s; it must be from 0s to %s (--within)", jobspec.FormatDuration(d.AsDuration()), jobspec.FormatDuration(protocol.MaxDrain))
	}
	return d.AsDuration(), nil
}

// CordonWorkers stops granting new leases to the selected workers.
func (s *fleetService) CordonWorkers(ctx context.Context, r *pb.CordonWorkersRequest) (*pb.CordonWorkersResponse, error) {
	workers, err := s.setCordoned(ctx, r.GetWorkers(), true)
	return &pb.CordonWorkersResponse{Workers: workers}, err
}

// UncordonWorkers gives workers leases again.
func (s *fleetService) UncordonWorkers(ctx context.Context, r *pb.UncordonWorkersRequest) (*pb.UncordonWorkersResponse, error) {
	workers, err := s.setCordoned(ctx, r.GetWorkers(), false)
	return &pb.UncordonWorkersResponse{Workers: workers}, err
}

func (s *fleetService) setCordoned(ctx context.Context, selector *pb.WorkerSelector, cordoned bool) ([]*pb.Worker, error) {
	return s.applyToWorkers(ctx, selector, func(l *leader, ids []model.WorkerID) error {
		l.logger.Info("workers are cordoned or uncordoned", "workers", ids, "cordoned", cordoned)
		if l.applyEvent(ledger.WorkersCordoned{Workers: ids, Cordoned: cordoned}).Code == ledger.ResponseLimitReached {
			return rpc.Errorf(api.Full, "too many workers are cordoned; uncordon the ones that no longer exist")
		}
		return nil
	})
}

// applyToWorkers applies an operator's request to the selected workers, and returns their new views.
func (s *fleetService) applyToWorkers(
	ctx context.Context, selector *pb.WorkerSelector, apply func(*leader, []model.WorkerID) error,
) ([]*pb.Worker, error) {
	if err := checkSelector(selector); err != nil {
		return nil, err
	}
	return callLoopAsLeader(ctx, s.c, func(l *leader) (views []*pb.Worker, err error) {
		ids, err := selectWorkers(selector, l.selectableWorkers())
		if len(ids) > 0 {
			err = apply(l, ids)
		}
		for _, id := range ids {
			if v, ok := l.ledger.WorkerView(id, l.now); ok {
				views = append(views, l.buildWorkerView(v))
			}
		}
		return views, err
	})
}

// selectableWorkers returns the workers that can take an operator's order. A dead worker is left out unless it is cordoned,
// because a cordon outlives its worker.
func (l *leader) selectableWorkers() []placement.WorkerView {
	return slices.DeleteFunc(l.ledger.WorkerViews(l.now), func(v placement.WorkerView) bool {
		_, dead := l.ledger.DeadWorkerView(v.Worker.ID, l.now)
		return dead && !v.IsCordoned
	})
}

// checkSelector validates a selector.
func checkSelector(selector *pb.WorkerSelector) error {
	switch {
	case len(selector.GetNames()) == 0 && len(selector.GetLabels()) == 0:
		return rpc.Errorf(api.Invalid, "the request names no worker: give names, or labels that they carry")
	case len(selector.GetNames()) > maxSelectorNames:
		return rpc.Errorf(api.Invalid, "the request names %d workers; at most %d are allowed", len(selector.GetNames()), maxSelectorNames)
	case len(selector.GetLabels()) > jobspec.MaxLabels:
		return rpc.Errorf(api.Invalid, "the request names %d labels; at most %d are allowed", len(selector.GetLabels()), jobspec.MaxLabels)
	}
	return nil
}

// selectWorkers returns the workers that match a selector, sorted by name. A name that matches no worker is treated as
// a host name, and selects all workers on that host.
func selectWorkers(selector *pb.WorkerSelector, workers []placement.WorkerView) ([]model.WorkerID, error) {
	named := make(map[model.WorkerID]bool)
	for _, name := range selector.GetNames() {
		named[model.WorkerID(name)] = true
	}
	hosts := maps.Clone(named)
	for _, v := range workers {
		delete(hosts, v.Worker.ID)
	}
	// Absent workers have an empty host name, which must not match any selector.
	delete(hosts, "")
	var ids []model.WorkerID
	for _, v := range workers {
		if host := model.WorkerID(v.Host); named[v.Worker.ID] || hosts[host] || matchesLabels(v.Labels, selector.GetLabels()) {
			ids = append(ids, v.Worker.ID)
			delete(named, v.Worker.ID)
			if hosts[host] {
				delete(named, host)
			}
		}
	}
	for _, name := range selector.GetNames() {
		if named[model.WorkerID(name)] {
			return nil, rpc.Errorf(api.NotFound, "there is no worker %q, or it is dead; %s", protocol.Clip(name, maxQuotedNameBytes), suggestWorkerNames(name, workers))
		}
	}
	return ids, nil
}

// matchesLabels reports whether the map has contains every entry of the map labels. It returns false if labels is empty.
func matchesLabels(workerLabels, labels map[string]string) bool {
	return len(labels) > 0 && needs.Includes(workerLabels, labels)
}

// suggestWorkerNames returns a suggestion for a mistyped worker name. It lists the workers whose names share the longest
// prefix with that name.
func suggestWorkerNames(name string, workers []placement.WorkerView) string {
	if len(workers) == 0 {
		return "none is known"
	}
	names := make([]string, len(workers))
	for i, v := range workers {
		names[i] = string(v.Worker.ID)
	}
	slices.SortStableFunc(names, func(a, b string) int { return commonPrefixLength(name, b) - commonPrefixLength(name, a) })
	if len(names) > maxSuggestedNames {
		return "similar names are " + strings.Join(names[:maxSuggestedNames], ", ")
	}
	return "known are " + strings.Join(names, ", ")
}

// commonPrefixLength returns the length of the common prefix of two strings.
func commonPrefixLength(a, b string) int {
	n := 0
	for n < min(len(a), len(b)) && a[n] == b[n] {
		n++
	}
	return n
}
