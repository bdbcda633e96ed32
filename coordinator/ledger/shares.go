package ledger

import (
	"cmp"
	"math"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A free slot goes to the highest priority, then to the user who runs the fewest slots, then to
// that user's job with the least work so far by weight.

// user is the owner of one or more jobs.
type user struct {
	name    string
	quota   int // bounds slots; no limit when 0
	slots   int // of all leases
	running int // of the leases that don't wait at their worker
	jobs    []*job
	queues  map[int32]*queue // by priority

	load   float64 // the moving average of running
	loadAt plan.Time
}

// queue holds a user's jobs of one priority that have something to lease.
type queue struct {
	user     *user
	priority int32
	jobs     []*job  // by virtual time
	clock    float64 // the virtual time of the job served last

	since     plan.Time // when it was last empty
	preemptAt plan.Time // when a slot may next be taken for it
	owed      bool      // a slot was taken for it, and it has had no lease since
}

func (l *Ledger) userOf(name string) *user {
	u := l.users[name]
	if u == nil {
		quota, own := l.cfg.Quotas[name]
		if !own {
			quota = l.cfg.DefaultQuota
		}
		u = &user{name: name, quota: quota, queues: map[int32]*queue{}}
		l.users[name] = u
	}
	return u
}

func (u *user) queueFor(priority int32) *queue {
	if u.queues[priority] == nil {
		u.queues[priority] = &queue{user: u, priority: priority}
	}
	return u.queues[priority]
}

// loadWindow is the time constant of a user's load.
const loadWindow = 10 * time.Second

// loadNow is the number of slots that the user has run lately, on average.
func (u *user) loadNow(now plan.Time) float64 {
	running := float64(u.running)
	return running + (u.load-running)*math.Exp(-float64(now.Sub(u.loadAt))/float64(loadWindow))
}

// run raises or lowers the user's count of running slots.
func (u *user) run(slots int, now plan.Time) {
	u.load, u.loadAt = u.loadNow(now), now
	u.running += slots
}

// fillSlots marks the leases of a worker as running that have a slot by now.
func (l *Ledger) fillSlots(w *workers.Worker) {
	taken := 0
	for _, x := range l.hands[w].leases {
		if taken >= w.Slots {
			return
		}
		if taken += x.slots; !x.running {
			x.running, x.began = true, l.now
			x.task.work.job.user.run(x.slots, l.now)
		}
	}
}

// turns yields the queued jobs in the order in which they are offered a slot. The caller must
// stop after it grants a lease.
func (l *Ledger) turns(yield func(*job) bool) {
	slices.SortFunc(l.queues, func(a, b *queue) int {
		if c := cmp.Or(cmp.Compare(b.priority, a.priority), cmp.Compare(a.user.running, b.user.running)); c != 0 {
			return c
		}
		return cmp.Or(cmp.Compare(a.user.loadNow(l.now), b.user.loadNow(l.now)), cmp.Compare(a.jobs[0].ID, b.jobs[0].ID))
	})
	for _, q := range l.queues {
		for _, j := range q.jobs {
			if !yield(j) {
				return
			}
		}
	}
}

// clockFor is the virtual time at which a job joins the queue: that of the job served last, or
// that of the jobs with the same labels if they are behind.
func (q *queue) clockFor(j *job) float64 {
	clock := q.clock
	if len(j.Settings.Labels) == 0 {
		return clock
	}
	for _, o := range q.jobs {
		if slices.Equal(o.Settings.Labels, j.Settings.Labels) {
			clock = min(clock, o.spent)
		}
	}
	return clock
}

func (q *queue) rank(j *job) int {
	i, _ := slices.BinarySearchFunc(q.jobs, j, func(a, b *job) int {
		return cmp.Or(cmp.Compare(a.spent, b.spent), cmp.Compare(a.ID, b.ID))
	})
	return i
}

func (q *queue) insert(j *job) { q.jobs = slices.Insert(q.jobs, q.rank(j), j) }

func (q *queue) remove(j *job) {
	i := q.rank(j)
	q.jobs = slices.Delete(q.jobs, i, i+1)
}

func (l *Ledger) enqueue(j *job) {
	q := j.queue
	if len(q.jobs) == 0 {
		q.since, q.preemptAt, q.owed = l.now, l.now.Add(l.cfg.PreemptAfter), false
		l.queues = append(l.queues, q)
	}
	q.insert(j)
	j.queued = true
}

func (l *Ledger) dequeue(j *job) {
	j.queue.remove(j)
	j.queued = false
	if len(j.queue.jobs) == 0 {
		l.queues = slices.DeleteFunc(l.queues, func(q *queue) bool { return q == j.queue })
	}
}

// charge adds nanoseconds of work to a job's virtual time, or takes some off.
func (j *job) charge(cost int64) {
	if j.queued {
		j.queue.remove(j)
		defer j.queue.insert(j)
	}
	j.spent += float64(cost) / float64(j.weight)
}
