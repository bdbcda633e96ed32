package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// A worker whose allocation has an end time gets only batches that are expected to finish before then. However, an
// estimate from a batch's size can be far too high, and no worker has more time left than a fresh worker. So a
// fresh worker also tries batches that only might finish.

const (
	// A batch is expected to finish if the worker's time left is at least endMargin times the batch's estimate,
	// plus endSlack.
	endMargin = 1.25
	endSlack  = time.Second
	// freshDivisor makes a worker fresh for the first tenth of its life.
	freshDivisor = 10
	// longerDivisor raises a batch's minimum duration by a twentieth each time that the batch is cut off.
	longerDivisor = 20
)

// canFinish is like canRun, but also checks that the worker has enough time left.
func (l *Ledger) canFinish(t *task, w *workers.Worker) why.Reason {
	if r := l.canRun(t, w); r.Kind != why.Nothing || w.Until == 0 {
		return r
	}
	if t.uncut {
		t = new(l.cutFor(t.work, w, t.from, t.to))
	}
	if l.endsInTime(t, w, 1) || l.mayEndInTime(t, w) {
		return why.Reason{}
	}
	return why.Reason{Kind: why.Ending, For: t.leastTime(w)}
}

// endsInTime reports whether n batches like t, one after another, should finish on a worker.
func (l *Ledger) endsInTime(t *task, w *workers.Worker, n int) bool {
	if w.Until == 0 {
		return true
	}
	takes := max(t.usualTime(w), t.leastTime(w))
	if t.work.plan.GetCut().GetWholeFiles() { // a program's time may not depend on its file's size
		takes = max(takes, t.work.meanBatchTime())
	}
	return float64(n)*endMargin*float64(takes) < float64(w.Until.Sub(l.now)-endSlack)
}

// mayEndInTime reports whether a worker is fresh, and a batch is not known to be too long for it.
func (l *Ledger) mayEndInTime(t *task, w *workers.Worker) bool {
	left := w.Until.Sub(l.now)
	fresh := w.Life > 0 && left >= w.Life-w.Life/freshDivisor
	return fresh && t.leastTime(w) < left
}

// usualTime is estimate without its cap of an hour. It is 0 for a stream, which can stop at any time.
func (t *task) usualTime(w *workers.Worker) time.Duration {
	const year = 365 * 24 * 3600
	speed := t.work.pace.withLink(w)
	if speed == 0 || t.kind != plan.KindProcess || t.work.role == roleStream {
		return 0
	}
	return time.Duration(min(float64(t.to-t.from)/speed, year) * 1e9)
}

// leastTime returns a lower bound on a batch's duration, based on earlier attempts.
func (t *task) leastTime(w *workers.Worker) time.Duration {
	if t.work.durable.Batches == 0 {
		return t.work.takesAtLeast
	}
	return max(t.takesAtLeast, min(t.usualTime(w), t.work.meanBatchTime()))
}

// noteCutOff records an attempt that was lost because its worker left.
func (l *Ledger) noteCutOff(x *lease, how ending) {
	t, k, w := x.task, x.task.work, x.worker
	leaves := w.Draining || w.Until > 0 && l.now >= w.Until
	interrupted := how == stopped || how == lost || how == expired
	if !leaves || !interrupted || k.role == roleStream {
		return
	}
	ran := max(x.age(w.Heard), 0)
	if how == stopped { // the other endings count as failures
		k.job.time.Retried += x.slotTime(ran)
	}
	k.job.cutOff = why.CutOff{Attempts: k.job.cutOff.Attempts + 1, Longest: max(k.job.cutOff.Longest, ran)}
	t.takesAtLeast = max(t.takesAtLeast, ran)
	if w.Until > 0 {
		t.takesAtLeast += ran / longerDivisor
	}
	k.takesAtLeast = max(k.takesAtLeast, t.takesAtLeast)
}
