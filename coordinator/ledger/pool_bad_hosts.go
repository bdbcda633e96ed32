package ledger

import (
	"maps"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A host on which a job has failed may be broken, so the ledger asks the host's pool to prefer other hosts for as long
// as the job runs. Workers that are already on the host still receive other jobs' batches. If the pool is full and has
// no worker elsewhere, the ledger names an idle worker for it to replace. fail_blame.go decides when a host is at
// fault.

// maxBadHosts limits the bad hosts of a job, and of a pool.
const maxBadHosts = 100

// badHost is a host of a pool on which a job has failed.
type badHost struct {
	pool         *pool
	host, reason string
}

// markBadHost makes a worker's pool try its host last, for as long as the job runs.
func (l *Ledger) markBadHost(job *job, worker *workers.Worker, reason string) {
	p := l.workerPool(worker)
	if p == nil || worker.Host == "" {
		return
	}

	job.unmarkBadHost(worker.Host)
	excess := max(len(job.badHosts)+1-maxBadHosts, 0)
	job.badHosts = append(job.badHosts[excess:], badHost{pool: p, host: worker.Host, reason: reason})
}

// unmarkBadHost undoes markBadHost.
func (j *job) unmarkBadHost(host string) {
	j.badHosts = slices.DeleteFunc(j.badHosts, func(b badHost) bool { return b.host == host })
}

// poolBadHosts returns the hosts that a pool should avoid, because a live job has failed there, the disk is full, or
// the host is cordoned.
func (l *Ledger) poolBadHosts(p *pool) (list []*pb.BadHost) {
	add := func(host, reason string) {
		list = slices.DeleteFunc(list, func(b *pb.BadHost) bool { return b.Host == host })
		list = append(list[max(len(list)+1-maxBadHosts, 0):], &pb.BadHost{Host: host, Reason: reason})
	}

	for _, id := range slices.Sorted(maps.Keys(l.jobsWithFailedAttempts)) {
		for _, bad := range l.liveJobs[id].badHosts {
			if bad.pool == p {
				add(bad.host, bad.reason)
			}
		}
	}

	// Name only hosts that the pool knows, because a cluster manager may refuse to exclude any other.
	knownHosts := slices.Clone(p.UsableHosts)
	for _, name := range p.attachedWorkerNames {
		worker := l.fleet.Get(model.WorkerID(name))
		if worker == nil {
			continue
		}
		knownHosts = append(knownHosts, worker.Host)
		if worker.IsDiskFull {
			add(worker.Host, "its disk is full")
		}
	}

	for _, host := range knownHosts {
		if l.state.IsCordoned("", host, nil) {
			add(host, "it is cordoned")
		}
	}
	return list
}

// canStartOnOtherHost reports whether a pool can start its first worker on another host than this one. If it has one
// there already, only that worker counts, because the pool may be unable to start more.
func (l *Ledger) canStartOnOtherHost(p *pool, host string) bool {
	staysElsewhere := func(name string) bool {
		worker := l.fleet.Get(model.WorkerID(name))
		stays := worker != nil && worker.IsAttached && !worker.IsDraining
		return stays && worker.Host != host
	}
	hasOther := slices.ContainsFunc(p.UsableHosts, func(other string) bool { return other != host })
	return host != "" && hasOther && !slices.ContainsFunc(p.attachedWorkerNames, staysElsewhere)
}

// chooseWorkerToReplace picks an idle worker that a pool can stop, to make room for a worker on another host. It
// returns "" unless the pool is full, and the batch avoids the only host of its workers.
func (l *Ledger) chooseWorkerToReplace(p *pool, batch *batch) (idle string) {
	if len(p.attachedWorkerNames) < int(p.Max) || !l.jobsWithFailedAttempts[batch.stage.job.ID] {
		return ""
	}

	for _, name := range p.attachedWorkerNames {
		worker := l.fleet.Get(model.WorkerID(name))
		if worker == nil || worker.IsDraining || l.checkWorkerSuitability(batch, worker).Kind == placement.OK {
			return ""
		}
		if worker.LeaseCount == 0 && idle == "" {
			if !l.canStartOnOtherHost(p, worker.Host) {
				return ""
			}
			idle = name
		}
	}
	return idle
}
