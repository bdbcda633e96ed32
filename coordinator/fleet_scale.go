package coordinator

import (
	"context"
	"strings"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
)

// ScalePool validates a new range for a pool, which receives the range in the answer to its next report.
func (s *fleetService) ScalePool(ctx context.Context, r *pb.ScalePoolRequest) (*pb.ScalePoolResponse, error) {
	return runOnEventLoopAsLeader(ctx, s.c, func(l *leader) (*pb.ScalePoolResponse, error) {
		p, err := choosePool(l.ledger.Pools(), r.GetPool())
		if err != nil {
			return nil, err
		}
		p.Requested = requestedPoolRange(p, r)
		if err := checkPoolRange(p, p.Requested); err != nil {
			return nil, err
		}

		l.logger.Info("a pool is scaled", "pool", p.Name, "min", p.Requested.Min, "max", p.Requested.Max)
		l.applyEvent(ledger.PoolScaled{Pool: p.Name, Range: p.Requested})
		return &pb.ScalePoolResponse{Pool: p}, nil
	})
}

// choosePool returns the named pool, or the only pool if the name is empty.
func choosePool(pools []*pb.Pool, name string) (*pb.Pool, error) {
	var names []string
	for _, p := range pools {
		if p.Name == name || name == "" && len(pools) == 1 {
			return p, nil
		}
		names = append(names, p.Name)
	}

	switch {
	case len(pools) == 0:
		return nil, rpc.Errorf(api.NotFound, "no pool has reported to the coordinator, and workers that were started by hand belong to no pool: "+
			"start a pool with millrace up; or use millrace worker and millrace workers drain")
	case name == "":
		return nil, rpc.InvalidFieldf("pool", "the cluster has several pools (%s): choose one with --pool", strings.Join(names, ", "))
	}
	return nil, rpc.Errorf(api.NotFound, "there is no pool %q; the cluster has %s", protocol.Truncate(name, maxQuotedNameBytes), strings.Join(names, ", "))
}

// requestedPoolRange returns a pool's range after the changes in a request.
func requestedPoolRange(p *pb.Pool, r *pb.ScalePoolRequest) *pb.PoolRange {
	// An ssh pool's maximum exceeds its capacity if some hosts failed their check when the pool started.
	size := &pb.PoolRange{Min: p.Min, Max: min(p.Max, p.Capacity)}
	if r.Min != nil {
		size.Min = *r.Min
	}
	if r.Max != nil {
		size.Max = *r.Max
	}
	return size
}

// checkPoolRange returns an error if a pool can't have the given range.
func checkPoolRange(p *pb.Pool, size *pb.PoolRange) error {
	isTooLarge := max(size.Min, size.Max) > p.Capacity
	switch {
	case p.Capacity == 0:
		return rpc.InvalidFieldf("pool", "pool %s doesn't support scaling: restart it with the size that you want", p.Name)
	case size.Max == 0:
		return rpc.InvalidFieldf("max", "pool %s can't be limited to 0 workers: to remove the pool, stop its millrace up", p.Name)
	case isTooLarge && p.Launcher == "ssh":
		return rpc.InvalidFieldf("max", "pool %s runs one worker on each ssh host, so its limit is %d: restart millrace up ssh with more hosts", p.Name, p.Capacity)
	case isTooLarge:
		return rpc.InvalidFieldf("max", "pool %s can have at most %d workers", p.Name, p.Capacity)
	case p.Launcher == "local" && size.Min != size.Max:
		return rpc.InvalidFieldf("min", "pool %s needs a fixed size, because local workers don't leave when they are idle: use millrace workers scale N", p.Name)
	case size.Min > size.Max:
		return rpc.InvalidFieldf("min", "pool %s would have a minimum of %d and a maximum of %d: lower --min, or raise --max", p.Name, size.Min, size.Max)
	}
	return nil
}
