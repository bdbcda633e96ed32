package ledger

import (
	"slices"
	"time"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// When a pool starts workers, it tries bad hosts last. Workers that already run on a bad host still get other
// jobs' batches, because a host that is bad for one job may be good for another.

const (
	// badFor is how long a pool remembers a bad host after the host's last failure.
	badFor = 10 * time.Minute
	// maxBadHosts limits the bad hosts of a pool. maxJobsOfHost limits the jobs that are remembered for each bad
	// host.
	maxBadHosts, maxJobsOfHost = 100, 100
)

// badHost is a host on which work has failed with an error that no other host has shown.
type badHost struct {
	host, reason string
	until        plan.Time
	doubts       int          // the number of suspicions against the host that have not been refuted
	jobs         []plan.JobID // jobs whose retries avoid the host
}

// list adds a suspected host to the end of its pool's list of bad hosts. The doubt must be open. If the host
// belongs to no pool, list does nothing.
func (l *Ledger) list(d *doubt, reason string) {
	if !d.isOpen() || d.pool == nil {
		return
	}
	d.unlist()
	p := d.pool
	bad := &badHost{host: d.host}
	p.bad = slices.DeleteFunc(p.bad, func(b *badHost) bool { return !l.isBad(b) })
	if i := slices.IndexFunc(p.bad, func(b *badHost) bool { return b.host == d.host }); i >= 0 {
		bad = p.bad[i]
	}
	bad.reason = reason
	bad.until = l.now.Add(badFor)
	bad.doubts++
	p.bad = without(p.bad, bad)
	p.bad = append(p.bad[max(len(p.bad)+1-maxBadHosts, 0):], bad)
	d.listed = bad
}

// unlist stops counting a doubt against its host. The doubt may be nil.
func (d *doubt) unlist() {
	if d != nil && d.listed != nil {
		d.listed.doubts--
		d.listed = nil
	}
}

// badHosts returns a pool's bad hosts in the form that clients see (Pool.bad_hosts).
func (l *Ledger) badHosts(p *pool) (list []*pb.BadHost) {
	for _, b := range p.bad {
		if l.isBad(b) {
			list = append(list, &pb.BadHost{Host: b.host, Reason: b.reason})
		}
	}
	return list
}

func (l *Ledger) isBad(b *badHost) bool { return b.doubts > 0 && l.now < b.until }

// isOneOfSeveral reports whether the cluster may have hosts besides the worker's own host. That is the case if the
// worker belongs to a pool, or if another worker runs on a different host.
func (l *Ledger) isOneOfSeveral(worker *workers.Worker) bool {
	isElsewhere := func(other *workers.Worker) bool {
		hasOtherHost := other.Host != "" && other.Host != worker.Host
		return other.Attached && hasOtherHost || l.isNewHost(other)
	}
	return worker.Host != "" && (l.poolOf(worker) != nil || l.fleet.Some(isElsewhere))
}

// isNewHost reports whether a worker belongs to a host of `run --ssh` and has never attached yet.
func (l *Ledger) isNewHost(worker *workers.Worker) bool {
	return l.cfg.Planner != "" && worker.Session == 0 && worker.State() == pb.WorkerState_WORKER_STATE_UNATTACHED
}

// watchDoubts periodically rechecks the batches of a job that wait for another host. With a pool, each report from
// the pool triggers the same check.
func (l *Ledger) watchDoubts(watched *job) {
	const every = 5 * time.Second
	if watched.watched {
		return
	}
	watched.watched = true
	l.scheduleJob(watched, l.now.Add(every), func(job *job) {
		job.watched = false
		l.watchDoubts(job)
		for _, stage := range job.openStages {
			l.checkStageExcluded(stage)
		}
	})
}

// offersOther reports whether the pool can run a worker on a host other than the given one.
func (p *pool) offersOther(host string) bool {
	return slices.ContainsFunc(p.UsableHosts, func(h string) bool { return h != host })
}

// detour asks a pool to start a worker on a different host, because a batch must avoid the host where it has
// failed.
type detour struct {
	host string // the host to avoid
	// toReplace is an idle worker that the pool should drain to make room for the new worker. It is usually empty.
	toReplace string
}

// detourFor returns the request that a pool start a worker for the batch on a different host. It returns the zero
// value if no such request is needed.
func (l *Ledger) detourFor(p *pool, batch *batch) detour {
	d := l.awaitedDoubt(batch)
	if d == nil || !p.offersOther(d.host) {
		return detour{}
	}
	if idle := l.workerToReplace(p, d.host); idle != "" || d.pool == p {
		return detour{d.host, idle}
	}
	return detour{}
}

// workerToReplace picks an idle worker that a pool can stop, to make room for a worker on another host. It returns
// "" unless the pool is full and all its workers are on the given host.
func (l *Ledger) workerToReplace(p *pool, host string) (idle string) {
	if len(p.workers) < int(p.Max) {
		return ""
	}
	for _, name := range p.workers {
		switch worker := l.fleet.Get(plan.WorkerID(name)); {
		case worker == nil || worker.Draining || worker.Host != host:
			return ""
		case worker.Leases == 0:
			idle = name
		}
	}
	return idle
}
