package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// The dispatcher may hold a grant until the log has been written. The worker can't have started such a lease, so if
// the lease ends meanwhile, its batch is treated as returned and uses no attempt. The ledger then always revokes the
// lease, which makes the dispatcher drop the grant.
//
// Only this leader knows which grants it holds. After a failover, a logged start whose worker is gone still counts,
// because the previous leader may have sent the grant.

// MarkGrantUnsent records that a grant of the last step has not been sent. The caller must drop the grant if the ledger
// revokes the lease, and must otherwise call MarkGrantSent before it sends the grant.
func (l *Ledger) MarkGrantUnsent(g Grant) {
	if lease := l.leasesByFence[model.FenceFromProto(g.Lease.Fence)]; lease != nil {
		lease.unsentGrantSession = g.Session
	}
}

// MarkGrantSent records that a held grant may reach its worker from now on.
func (l *Ledger) MarkGrantSent(g Grant) {
	if lease := l.leasesByFence[model.FenceFromProto(g.Lease.Fence)]; lease != nil {
		lease.unsentGrantSession = 0
	}
}

func (ls *lease) isGrantUnsent() bool { return ls.unsentGrantSession != 0 }

// withdrawUnsentGrants ends a worker's unsent leases, because the worker is draining or has lost its session. If their
// grants were released later, they might reach nobody, and yet would have to count as started.
func (l *Ledger) withdrawUnsentGrants(worker *workers.Worker) {
	l.endMatchingLeases(worker, (*lease).isGrantUnsent, func(lease *lease) { l.endLease(lease, endReturned, "") })
}
