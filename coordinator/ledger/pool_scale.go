package ledger

import (
	"cmp"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A pool owns its range, which is its minimum and maximum size, so scaling a pool records no fact. The ledger repeats
// an operator's request in every response to the pool until a report shows the new range, and a later leader learns the
// range from the pool's reports. A failover can lose only a request that the pool has not adopted yet, in which case
// the client is still waiting and sends the request again.

// handlePoolScaled remembers the range that a pool should adopt.
func (l *Ledger) handlePoolScaled(e PoolScaled) {
	if p := l.poolByName(e.Pool); p != nil {
		p.Requested = model.ShallowCopy(e.Range)
	}
}

// excessWorkers selects the workers that a pool must drain to get down to its maximum, not counting those that are
// already draining. It first selects the workers that cannot take batches, because a pool that kept only those could
// run nothing, and then the workers with the fewest leases.
func (l *Ledger) excessWorkers(p *pool) (names []string) {
	if p.Requested != nil || len(p.attachedWorkerNames) <= int(p.Max) { // a request may be about to raise the maximum
		return nil
	}

	var staying []*workers.Worker
	for _, name := range p.attachedWorkerNames {
		if worker := l.fleet.Get(model.WorkerID(name)); worker != nil && !worker.IsDraining {
			staying = append(staying, worker)
		}
	}

	usefulness := func(worker *workers.Worker) int {
		if !worker.IsReady() || worker.IsDiskFull {
			return -1
		}
		return worker.LeaseCount
	}
	slices.SortStableFunc(staying, func(a, b *workers.Worker) int { return cmp.Compare(usefulness(a), usefulness(b)) })

	for _, worker := range staying[:max(len(staying)-int(p.Max), 0)] {
		names = append(names, string(worker.ID))
	}
	return names
}
