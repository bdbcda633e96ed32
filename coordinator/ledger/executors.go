package ledger

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// A stream's keeper reports how many slots it wants. Each additional slot runs an executor. An executor is a lease
// that processes slices of input sent by the keeper, and ends by itself after a few seconds. It has no output, and
// leaves no fact in the log. Its batch is not in any of the stage's lists, and is never retried: when an executor
// ends, the stream simply gets a new executor.

const (
	// maxStreamSlots bounds the slots that one stream may want.
	maxStreamSlots = 1024
	// executorPause is the minimum time between granting an executor and granting its successor. Without this
	// pause, a worker whose executors end immediately would be granted new executors in a busy loop.
	executorPause = time.Second
)

// executors is the state of a stream's executors.
type executors struct {
	leases   []*lease   // in grant order
	excluded exclusions // workers whose executors have failed
}

// mostExecutors returns the maximum number of executors for a stream. It leaves one slot for the stream's keeper.
func (l *Ledger) mostExecutors(k *stage) int {
	return min(cmp.Or(k.concurrency(), maxStreamSlots), maxStreamSlots, l.coresFor(k)) - 1
}

// executorsWanted returns how many executors a stream should have. It returns 0 while the stream has no keeper.
func (l *Ledger) executorsWanted(k *stage) int {
	if k.stream.GetWantedSlots() <= 1 || k.keeper() == nil {
		return 0
	}
	return min(int(k.stream.WantedSlots)-1, l.mostExecutors(k))
}

// lacksExecutor reports whether a stage should get another executor now.
func (l *Ledger) lacksExecutor(k *stage) bool {
	// Wait until the previous leader's workers have reported. Their executors may already use up the concurrency
	// limit.
	if k.withheld > 0 && k.concurrency() > 0 {
		return false
	}
	return len(k.executors.leases) < l.executorsWanted(k)
}

// newExecutor returns the batch for a stream's next executor. The batch's range serves only to identify the stage.
func (k *stage) newExecutor() *batch {
	return &batch{stage: k, kind: plan.KindExecute, to: 1, excluded: k.executors.excluded}
}

// addExecutor records an executor that was just granted, or was adopted from an earlier leader.
func (l *Ledger) addExecutor(x *lease) {
	k := x.batch.stage
	k.job.lastBatch++
	x.batch.number = k.job.lastBatch
	if k.executors.leases = append(k.executors.leases, x); len(k.executors.leases) == 1 {
		l.executing = append(l.executing, k)
	}
}

// removeExecutor notes the end of an executor.
func (l *Ledger) removeExecutor(x *lease, how ending) {
	k := x.batch.stage
	if k.executors.leases = without(k.executors.leases, x); len(k.executors.leases) == 0 {
		l.executing = without(l.executing, k)
	}
	if x.running {
		k.job.time.Useful += x.slotTime(x.age(l.now))
	}
	if how == crashed {
		l.excludeExecutors(x, exclusion{class: plan.ClassExpired, until: l.now.Add(l.cfg.Fleet.Lease)})
	}
	l.newWork = true
}

// endExecutors revokes all executors of a stage.
func (l *Ledger) endExecutors(k *stage, reason string) {
	for len(k.executors.leases) > 0 {
		l.end(k.executors.leases[0], superseded, reason)
	}
}

// executorReported handles an executor's outcome. A failed executor doesn't use up any of the job's attempts. If
// the job itself is at fault, the keeper fails too, because it runs the same steps.
func (l *Ledger) executorReported(x *lease, o *workpb.Outcome) {
	how, pause := reported, exclusion{class: plan.ClassRetryable, until: x.granted.Add(executorPause)}
	switch {
	case plan.Succeeded(o.Class):
		l.keepProcess(x, o.Loading.AsDuration())
	case o.Class == plan.ClassReturned || o.Class == plan.ClassCancelled:
		how = returned
	case plan.OfWorker(o.Class):
		l.totals.countFailure(o.Class)
		pause = exclusion{class: plan.ClassUnable, until: plan.Never, reason: reasonOf(o.Failure), pool: l.poolOf(x.worker)}
	default:
		l.totals.countFailure(o.Class)
		pause.until = l.now.Add(l.cfg.Fleet.Lease)
	}
	l.excludeExecutors(x, pause)
	x.report = o
	l.end(x, how, "")
}

// excludeExecutors bars an executor's worker from running further executors. An existing exclusion that lasts
// longer is kept.
func (l *Ledger) excludeExecutors(x *lease, e exclusion) {
	list, w := &x.batch.stage.executors.excluded, x.worker
	if old := list.find(w, l.now); e.until <= l.now || old != nil && old.until >= e.until {
		return
	}
	e.worker, e.incarnation = w.Worker, w.Incarnation
	// Clone the list, because batches share it.
	*list = slices.DeleteFunc(slices.Clone(*list), func(old exclusion) bool { return old.until <= l.now })
	list.add(e)
	l.scheduleJob(x.batch.stage.job, e.until, func(*job) { l.newWork = true })
}

// inheritedExecutor returns a batch for an executor that an earlier leader has granted. It returns nil if the
// executor must end.
func (l *Ledger) inheritedExecutor(f plan.Fence, r plan.Range) *batch {
	j := l.jobs[r.Job]
	inherited := f.Log == l.log && f.Term < l.term && l.state.BasisIntact(f)
	if !inherited || j == nil || f.Basis < j.Basis {
		return nil
	}
	k := j.oldest()
	if k.role != roleStream || k.index != r.Stage || len(k.executors.leases) >= l.mostExecutors(k) {
		return nil
	}
	return k.newExecutor()
}

// fairTurns is like turns, but treats streams that need an executor differently. Such a stream is ranked among its
// user's jobs of the same priority by the number of slots that each job currently runs, relative to its weight.
// The stream's past work is ignored, because a stream needs its slots at all times.
func (l *Ledger) fairTurns(w *workers.Worker) iter.Seq[*job] {
	return func(yield func(*job) bool) {
		var streams []*job // streams of one user and priority, sorted by compareRunning
		yieldBefore := func(j *job) bool {
			for ; len(streams) > 0; streams = streams[1:] {
				sameShare := j != nil && j.share == streams[0].share
				if sameShare && (l.lacksExecutor(j.oldest()) || compareRunning(j, streams[0]) < 0) {
					break
				}
				if !yield(streams[0]) {
					return false
				}
			}
			return true
		}
		for j := range l.turns(w) {
			if !yieldBefore(j) {
				return
			}
			if l.lacksExecutor(j.oldest()) {
				i, _ := slices.BinarySearchFunc(streams, j, compareRunning)
				streams = slices.Insert(streams, i, j)
			} else if !yield(j) {
				return
			}
		}
		yieldBefore(nil)
	}
}

// compareRunning orders jobs by their running slots, divided by their weights.
func compareRunning(a, b *job) int {
	return cmp.Compare(float64(a.running)/float64(a.weight), float64(b.running)/float64(b.weight))
}
