package coordinator

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// FleetService lets operators list workers and take them out of service. A cordoned worker receives no new leases, but
// stays attached. A drained worker finishes its batches and then exits. The service's calls about cordons, pools, bans
// and coordinators are in the files for those subjects.

// fleetService implements the calls for operators.
type fleetService struct {
	pb.UnimplementedFleetServiceServer
	c *Coordinator
}

// ListWorkers lists all workers that the coordinator or gossip knows, and the ones that have died recently.
func (s *fleetService) ListWorkers(ctx context.Context, r *pb.ListWorkersRequest) (*pb.ListWorkersResponse, error) {
	if err := checkWorkerKind("kind", r.GetKind()); err != nil {
		return nil, err
	}
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return nil, err
	}

	return runOnEventLoop(withStaleReadsAllowed(ctx, r.GetAllowStale()), l, func() (*pb.ListWorkersResponse, error) {
		list := &pb.ListWorkersResponse{Pools: l.ledger.Pools(), Cordons: l.groupCordonSelectors(), Notes: l.ledger.DataRootNotes()}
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
	timeout, err := parseDrainTimeout(r.GetWithin())
	if err != nil {
		return nil, err
	}
	if err := checkSelector(r.GetWorkers()); err != nil {
		return nil, err
	}

	workers, err := runOnEventLoopAsLeader(ctx, s.c, func(l *leader) ([]*pb.Worker, error) {
		ids, err := selectWorkers(r.GetWorkers(), l.selectableWorkers())
		if err != nil || len(ids) == 0 {
			return nil, err
		}

		logger := l.logger
		if timeout != model.Forever {
			logger = logger.With("within", timeout)
		}
		logger.Info("workers are drained", "workers", ids)
		l.applyEvent(ledger.WorkerDrainRequested{Workers: ids, Timeout: timeout})
		return l.buildWorkerViews(ids), nil
	})
	return &pb.DrainWorkersResponse{Workers: workers}, err
}

// parseDrainTimeout validates the timeout of a drain. By default, a drain has no deadline.
func parseDrainTimeout(d *durationpb.Duration) (time.Duration, error) {
	if d == nil {
		return model.Forever, nil
	}
	if d.CheckValid() != nil || d.AsDuration() < 0 || d.AsDuration() > protocol.MaxDrainTimeout {
		return 0, rpc.InvalidFieldf("within", "the drain timeout is %s; it must be from 0s to %s (--within)", jobspec.FormatDuration(d.AsDuration()), jobspec.FormatDuration(protocol.MaxDrainTimeout))
	}
	return d.AsDuration(), nil
}

// buildWorkerViews returns the current views of those of the given workers that the fleet tracks.
func (l *leader) buildWorkerViews(ids []model.WorkerID) (views []*pb.Worker) {
	for _, id := range ids {
		if v, ok := l.ledger.WorkerView(id, l.now); ok {
			views = append(views, l.buildWorkerView(v))
		}
	}
	return views
}
