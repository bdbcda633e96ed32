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

// HoldGrant records that a grant of the last step has not been sent. The caller must drop the grant if the ledger
// revokes the lease, and must otherwise call ReleaseGrant before it sends the grant.
func (l *Ledger) HoldGrant(g Grant) {
	if lease := l.leases[model.FenceFromProto(g.Lease.Fence)]; lease != nil {
		lease.heldFor = g.Session
	}
}

// ReleaseGrant records that a held grant may reach its worker from now on.
func (l *Ledger) ReleaseGrant(g Grant) {
	if lease := l.leases[model.FenceFromProto(g.Lease.Fence)]; lease != nil {
		lease.heldFor = 0
	}
}

func (ls *lease) isUnsent() bool { return ls.heldFor != 0 }

// withdrawUnsent ends a worker's unsent leases, because the worker is draining or has lost its session. If their
// grants were released later, they might reach nobody, and yet would have to count as started.
func (l *Ledger) withdrawUnsent(worker *workers.Worker) {
	l.endAll(worker, (*lease).isUnsent, func(lease *lease) { l.end(lease, returned, "") })
}
