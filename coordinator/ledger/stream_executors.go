package ledger

import (
	"cmp"
	"iter"
	"slices"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A stream's driver reports how many slots it wants. Each additional slot runs an executor. An executor is a lease
// that processes bundles of input sent by the driver, and ends by itself after a few seconds. It has no output, and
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
	leases          []*lease        // in grant order
	ineligibilities ineligibilities // workers whose executors have failed
}

// mostExecutors returns the maximum number of executors for a stream. It leaves one slot for the stream's driver.
func (l *Ledger) mostExecutors(stage *stage) int {
	return min(cmp.Or(stage.concurrency(), maxStreamSlots), maxStreamSlots, l.coresFor(stage)) - 1
}

// executorsWanted returns how many executors a stream should have. It returns 0 while the stream has no driver.
func (l *Ledger) executorsWanted(stage *stage) int {
	if stage.stream.GetWantedSlots() <= 1 || stage.driver() == nil {
		return 0
	}
	return min(int(stage.stream.WantedSlots)-1, l.mostExecutors(stage))
}

// lacksExecutor reports whether a stage should get another executor now.
func (l *Ledger) lacksExecutor(stage *stage) bool {
	// Wait until the previous leader's workers have reported. Their executors may already use up the concurrency
	// limit.
	if stage.withheld > 0 && stage.concurrency() > 0 {
		return false
	}
	return len(stage.executors.leases) < l.executorsWanted(stage)
}

// newExecutor returns the batch for a stream's next executor. The batch's range serves only to identify the stage.
func (s *stage) newExecutor() *batch {
	return &batch{stage: s, kind: model.KindExecute, to: 1, ineligibilities: s.executors.ineligibilities}
}

// addExecutor records an executor that was just granted, or was adopted from an earlier leader.
func (l *Ledger) addExecutor(lease *lease) {
	stage := lease.batch.stage
	stage.job.lastBatch++
	lease.batch.number = stage.job.lastBatch
	stage.executors.leases = append(stage.executors.leases, lease)
	if len(stage.executors.leases) == 1 {
		l.executing = append(l.executing, stage)
	}
}

// removeExecutor notes the end of an executor.
func (l *Ledger) removeExecutor(lease *lease, how ending) {
	stage := lease.batch.stage
	stage.executors.leases = without(stage.executors.leases, lease)
	if len(stage.executors.leases) == 0 {
		l.executing = without(l.executing, stage)
	}
	if lease.running {
		stage.job.time.Useful += lease.slotTime(lease.age(l.now))
	}
	if how == crashed {
		l.pauseExecutors(lease, ineligibility{class: model.ClassExpired, until: l.now.Add(l.cfg.Fleet.LeaseDuration)})
	}
	l.newWork = true
}

// endExecutors revokes all executors of a stage.
func (l *Ledger) endExecutors(stage *stage, reason string) {
	for len(stage.executors.leases) > 0 {
		l.end(stage.executors.leases[0], superseded, reason)
	}
}

// executorReported handles an executor's outcome. A failed executor doesn't use up any of the job's attempts. If
// the job itself is at fault, the driver fails too, because it runs the same steps.
func (l *Ledger) executorReported(lease *lease, o *workpb.Outcome) {
	how := reported
	pause := ineligibility{class: model.ClassRetryable, until: lease.granted.Add(executorPause)}
	switch {
	case model.IsSuccess(o.Class):
		l.keepProcess(lease, o.Loading.AsDuration())
	case o.Class == model.ClassReturned || o.Class == model.ClassCancelled:
		how = returned
	case model.IsWorkerSpecificFailure(o.Class):
		l.totals.countFailure(o.Class)
		pause = ineligibility{class: model.ClassIneligible, until: model.Never, reason: reasonOf(o.Failure), pool: l.poolOf(lease.worker)}
	default:
		l.totals.countFailure(o.Class)
		pause.until = l.now.Add(l.cfg.Fleet.LeaseDuration)
	}
	l.pauseExecutors(lease, pause)
	lease.report = o
	l.end(lease, how, "")
}

// pauseExecutors keeps an executor's worker from running further executors. An existing pause that lasts
// longer is kept.
func (l *Ledger) pauseExecutors(lease *lease, e ineligibility) {
	list := &lease.batch.stage.executors.ineligibilities
	worker := lease.worker
	if old := list.find(worker, l.now); e.until <= l.now || old != nil && old.until >= e.until {
		return
	}
	e.worker = worker.ID
	e.incarnation = worker.Incarnation
	// Clone the list, because batches share it.
	*list = slices.DeleteFunc(slices.Clone(*list), func(old ineligibility) bool { return old.until <= l.now })
	list.add(e)
	l.scheduleJob(lease.batch.stage.job, e.until, func(*job) { l.newWork = true })
}

// inheritedExecutor returns a batch for an executor that an earlier leader has granted. It returns nil if the
// executor must end.
func (l *Ledger) inheritedExecutor(f model.Fence, r model.Range) *batch {
	job := l.jobs[r.Job]
	inherited := f.LogID == l.log && f.Term < l.term && l.state.HasRequiredFacts(f)
	if !inherited || job == nil || f.RequiredFacts < job.RequiredFacts {
		return nil
	}
	stage := job.oldest()
	if stage.role != roleStream || stage.index != r.Stage || len(stage.executors.leases) >= l.mostExecutors(stage) {
		return nil
	}
	return stage.newExecutor()
}

// fairTurns is like turns, but treats streams that need an executor differently. Such a stream is ranked among its
// user's jobs of the same priority by the number of slots that each job currently runs, relative to its weight.
// The stream's past work is ignored, because a stream needs its slots at all times.
func (l *Ledger) fairTurns(worker *workers.Worker) iter.Seq[*job] {
	return func(yield func(*job) bool) {
		var streams []*job // streams of one user and priority, sorted by compareRunning
		yieldBefore := func(job *job) bool {
			for ; len(streams) > 0; streams = streams[1:] {
				sameShare := job != nil && job.share == streams[0].share
				if sameShare && (l.lacksExecutor(job.oldest()) || compareRunning(job, streams[0]) < 0) {
					break
				}
				if !yield(streams[0]) {
					return false
				}
			}
			return true
		}
		for job := range l.turns(worker) {
			if !yieldBefore(job) {
				return
			}
			if l.lacksExecutor(job.oldest()) {
				i, _ := slices.BinarySearchFunc(streams, job, compareRunning)
				streams = slices.Insert(streams, i, job)
			} else if !yield(job) {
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
