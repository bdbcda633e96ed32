package coordinator

import (
	"context"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/resources"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A pool is a process that starts workers, for example through Slurm. The coordinator never calls a pool. Instead, each
// pool reports its state periodically, and the response tells it how many workers the jobs could use.

// maxPoolReasonBytes limits the length of the reason text in a pool's report, in bytes.
const maxPoolReasonBytes = 1_000

// ReportPool records a pool's state, and returns how many workers the pool should have.
func (s *fleetService) ReportPool(ctx context.Context, r *pb.ReportPoolRequest) (*pb.ReportPoolResponse, error) {
	if err := checkPoolReport(r); err != nil {
		return nil, err
	}
	l, err := s.c.requireLeader(ctx)
	if err != nil {
		return nil, err
	}

	// A stale answer is acceptable: reports are not in the log, and the pool's next report gets a corrected
	// answer.
	return runOnEventLoop(withStaleReadsAllowed(ctx, true), l, func() (*pb.ReportPoolResponse, error) {
		response := l.applyEvent(ledger.PoolReported{Pool: sanitizePoolReport(r.Pool), IsShuttingDown: r.Ends})
		if response.Code == ledger.ResponseLimitReached {
			return nil, rpc.Errorf(api.Full, "the cluster has %d pools, which is the limit; end one of them", ledger.MaxPools)
		}

		orders := l.ledger.PoolResponse(r.Pool.Name)
		if l.isServingCalls(orders.WorkerToReplace) { // the ledger has chosen the worker because it seems idle
			orders.WorkerToReplace = ""
		}
		return orders, nil
	})
}

// sanitizePoolReport returns a copy of a pool's report, with shortened texts and without unknown protobuf fields.
func sanitizePoolReport(p *pb.Pool) *pb.Pool {
	sanitized := &pb.Pool{
		Name:           p.Name,
		Launcher:       protocol.Truncate(p.Launcher, maxNameBytes),
		Min:            p.Min,
		Max:            p.Max,
		Pending:        p.Pending,
		Failing:        p.Failing,
		Capacity:       p.Capacity,
		MemoryCapacity: p.MemoryCapacity,
		Reason:         strings.Join(strings.Fields(protocol.Truncate(p.Reason, maxPoolReasonBytes)), " "),
	}
	for _, host := range p.UsableHosts[:min(len(p.UsableHosts), protocol.MaxReportedUsableHosts)] {
		sanitized.UsableHosts = append(sanitized.UsableHosts, protocol.Truncate(host, protocol.MaxHostNameBytes))
	}
	if k := p.Kind; k != nil {
		sanitized.Kind = &pb.WorkerKind{Labels: k.Labels, Slots: k.Slots, Gpus: k.Gpus}
	}
	return sanitized
}

func checkPoolReport(r *pb.ReportPoolRequest) error {
	p := r.GetPool()
	name := p.GetName()
	switch {
	case name == "" || len(name) > maxNameBytes || strings.ContainsFunc(name, isInvalidNameRune):
		return rpc.InvalidFieldf("pool.name", "the pool's name is %q; it must have 1 to %d bytes, without slashes and spaces", protocol.Truncate(name, maxQuotedNameBytes), maxNameBytes)
	case !r.Ends && p.Max < max(p.Min, 1):
		return rpc.InvalidFieldf("pool.max", "pool %s has --min %d and --max %d; --max must be at least 1, and at least --min", name, p.Min, p.Max)
	}
	return checkWorkerKind("pool.kind", r.Pool.Kind)
}

// checkWorkerKind validates the WorkerKind in a request's field, which may be nil.
func checkWorkerKind(field string, k *pb.WorkerKind) error {
	if k.GetSlots() > maxWorkerSlots || k.GetGpus() > resources.MaxGPUs {
		return rpc.InvalidFieldf(field, "a worker can have at most %d slots and %d GPUs, not %d and %d", maxWorkerSlots, resources.MaxGPUs, k.GetSlots(), k.GetGpus())
	}
	if err := checkLabels(&workpb.Attach{Labels: k.GetLabels()}); err != nil {
		return rpc.InvalidFieldf(field+".labels", "the kind of worker: %v", err)
	}
	return nil
}
