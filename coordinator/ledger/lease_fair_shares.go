package ledger

import (
	"cmp"
	"container/heap"
	"iter"
	"maps"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A free slot goes to the jobs with the highest priority. Within a priority, it goes to the user who runs the
// fewest slots. Among that user's jobs, it goes to the job that has had the least work so far, relative to its
// weight.

// user is the owner of one or more live jobs.
type user struct {
	name     string
	firstJob model.JobID // breaks ties between users
	quota    int         // the maximum number of slots; 0 for no limit
	slots    int         // the slots of all the user's leases
	running  int         // the slots of the user's leases, not counting queued leases
	jobs     int
	shares   map[int32]*share // by priority

	load   float64 // the moving average of the running slots
	loadAt model.Time
}

// share groups one user's jobs of one priority. Slots are divided fairly among shares.
type share struct {
	user     *user
	priority int32
	queues   []*queue // the non-empty queues of the share's jobs
	clock    float64  // the virtual time of the job served last

	since     model.Time // when the share's jobs began to wait
	preemptAt model.Time // the earliest time of the next preemption for this share
	owed      bool       // leases were preempted for this share, which has had no lease since
}

// queue holds those jobs of a share that have a batch for one particular group of workers. The jobs are ordered by
// virtual time.
type queue struct {
	heapOf[*job]
	share *share
	group *group
}

// shareFor returns the share to which a new job belongs. It creates the share and the user's entry if necessary.
func (l *Ledger) shareFor(job *job) *share {
	name := job.Settings.User
	priority := job.Settings.Priority
	u := l.users[name]
	if u == nil {
		quota, own := l.cfg.Quotas[name]
		if !own {
			quota = l.cfg.DefaultQuota
		}
		u = &user{name: name, firstJob: job.ID, quota: quota, shares: map[int32]*share{}}
		l.users[name] = u
	}
	if u.shares[priority] == nil {
		u.shares[priority] = &share{user: u, priority: priority}
	}
	return u.shares[priority]
}

// loadWindow is the time constant for the moving average of a user's running slots.
const loadWindow = 10 * time.Second

// loadNow is the user's recent average of running slots.
func (u *user) loadNow(now model.Time) float64 {
	running := float64(u.running)
	return running + (u.load-running)*math.Exp(-float64(now.Sub(u.loadAt))/float64(loadWindow))
}

// run raises or lowers the user's count of running slots.
func (u *user) run(slots int, now model.Time) {
	u.load = u.loadNow(now)
	u.loadAt = now
	u.running += slots
}

// fillSlots marks a worker's leases as running once they have a slot.
func (l *Ledger) fillSlots(worker *workers.Worker) {
	taken := 0
	for _, lease := range l.loads[worker].leases {
		if taken >= worker.Slots {
			return
		}
		taken += lease.slots
		if !lease.running {
			lease.running = true
			lease.began = l.now
			l.historyBegin(lease)
			lease.batch.stage.job.running += lease.slots
			lease.batch.stage.job.user.run(lease.slots, l.now)
		}
	}
}

// servedBefore reports whether job a is offered a slot before job b. It is a total order.
func (l *Ledger) servedBefore(a, b *job) bool {
	switch {
	case a.share == b.share:
		return a.virtualTime < b.virtualTime || a.virtualTime == b.virtualTime && a.ID < b.ID
	case a.share.priority != b.share.priority:
		return a.share.priority > b.share.priority
	case a.user.running != b.user.running:
		return a.user.running < b.user.running
	}
	return cmp.Or(cmp.Compare(a.user.loadNow(l.now), b.user.loadNow(l.now)), cmp.Compare(a.user.firstJob, b.user.firstJob)) < 0
}

// turns yields the queued jobs that a worker can serve, in the order defined by servedBefore. The caller must stop
// iterating after it grants a lease.
func (l *Ledger) turns(worker *workers.Worker) iter.Seq[*job] {
	return func(yield func(*job) bool) {
		next := &l.candidates
		for _, p := range l.loads[worker].groups {
			for _, q := range p.queues {
				if !q.share.user.full() {
					heap.Push(next, q.list[0])
				}
			}
		}
		for next.Len() > 0 && yield(next.list[0]) {
			job := heap.Pop(next).(*job)
			for child := 2*job.index + 1; child <= 2*job.index+2 && child < job.queue.Len(); child++ {
				heap.Push(next, job.queue.list[child])
			}
		}
		clear(next.list)
		next.list = next.list[:0]
	}
}

// servable reports whether the share has a queued job for which a suitable worker exists.
func (s *share) servable() bool {
	return slices.ContainsFunc(s.queues, func(q *queue) bool { return len(q.group.members) > 0 })
}

// hasDemand reports whether any queued job could use a free slot.
func (l *Ledger) hasDemand() bool {
	return slices.ContainsFunc(l.waiting, func(s *share) bool { return !s.user.full() && s.servable() })
}

// hasCPUDemand is like hasDemand, for a free slot on a worker without GPUs.
func (l *Ledger) hasCPUDemand() bool {
	suitsCPUWorker := func(q *queue) bool { return q.group.hadCPUMember }
	return slices.ContainsFunc(l.waiting, func(s *share) bool { return !s.user.full() && slices.ContainsFunc(s.queues, suitsCPUWorker) })
}

// clockFor returns the virtual time that a job gets when it joins a queue. Normally this is the virtual time of
// the job that was served last. If a queued job with the same labels has a lower virtual time, that lower time is
// used.
func (s *share) clockFor(g *group) float64 {
	clock := s.clock
	for _, q := range s.queues {
		if len(q.group.labels) > 0 && maps.Equal(q.group.labels, g.labels) {
			clock = min(clock, q.list[0].virtualTime)
		}
	}
	return clock
}

func (l *Ledger) enqueue(queued *job, p *group) {
	s := queued.share
	if len(s.queues) == 0 {
		l.waiting = append(l.waiting, s)
	}
	if !s.servable() {
		l.startWait(s)
	}
	queued.virtualTime = max(queued.virtualTime, s.clockFor(p))
	queued.waitingSince = l.now
	if i := slices.IndexFunc(s.queues, func(q *queue) bool { return q.group == p }); i >= 0 {
		queued.queue = s.queues[i]
	} else {
		queued.queue = &queue{heapOf[*job]{less: l.candidates.less, moved: func(job *job, i int) { job.index = i }}, s, p}
		s.queues = append(s.queues, queued.queue)
		p.queues = append(p.queues, queued.queue)
	}
	queued.index = queued.queue.Len()
	heap.Push(queued.queue, queued)
	l.newWork = true
}

// startWait restarts the share's waiting period. If the share still has no slot when the period ends, another
// user's slot is preempted for it.
func (l *Ledger) startWait(s *share) {
	s.since = l.now
	s.preemptAt = l.now.Add(l.cfg.PreemptAfter)
	s.owed = false
}

func (l *Ledger) dequeue(job *job) {
	s := job.share
	q := job.queue
	heap.Remove(q, job.index)
	job.queue = nil
	if q.Len() == 0 {
		s.queues = without(s.queues, q)
		q.group.queues = without(q.group.queues, q)
	}
	if len(s.queues) == 0 {
		l.waiting = without(l.waiting, s)
	}
}

// charge adds work, in nanoseconds, to a job's virtual time. The cost may be negative. A stream is not charged.
// Its virtual time follows the share's clock instead, which keeps the stream near the front of its queue. See
// fairTurns.
func (j *job) charge(cost int64) {
	if j.oldest().role == roleStream {
		j.virtualTime = j.share.clock
	} else {
		j.virtualTime += float64(cost) / float64(j.weight)
	}
	if j.queue != nil {
		heap.Fix(j.queue, j.index)
	}
}
