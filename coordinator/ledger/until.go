package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// If a worker's allocation has an end time, the worker gets only batches that are expected to finish before then.
// But the estimate for a batch can be far too high, so that no worker would ever get the batch. Therefore a newly
// started ("fresh") worker, which has the most time left, also tries batches that only might finish.

const (
	// A batch is expected to finish if the worker's time left is at least endMargin times the batch's estimate,
	// plus endSlack.
	endMargin = 1.25
	endSlack  = time.Second
	// freshDivisor defines a fresh worker: a worker is fresh during the first tenth of its lifetime.
	freshDivisor = 10
	// longerDivisor raises the lower bound on a batch's duration by a twentieth, each time that the batch is cut
	// off by the end of its worker.
	longerDivisor = 20
)

// canFinish is like canRun, but also checks that the worker has enough time left.
func (l *Ledger) canFinish(t *batch, w *workers.Worker) why.Reason {
	if r := l.canRun(t, w); r.Kind != why.Nothing || w.Until == 0 {
		return r
	}
	if t.uncut {
		t = new(l.cutFor(t.stage, w, t.from, t.to))
	}
	if l.endsInTime(t, w, 1) || l.mayEndInTime(t, w) {
		return why.Reason{}
	}
	return why.Reason{Kind: why.Ending, For: t.leastTime(w)}
}

// endsInTime reports whether n batches like t, run one after another, are expected to finish before the worker's
// allocation ends.
func (l *Ledger) endsInTime(t *batch, w *workers.Worker, n int) bool {
	if w.Until == 0 {
		return true
	}
	takes := max(t.usualTime(w), t.leastTime(w))
	// Assume at least the mean batch time, because a program's running time may not depend on the size of its
	// file.
	if t.stage.plan.GetCut().GetWholeFiles() {
		takes = max(takes, t.stage.meanBatchTime())
	}
	return float64(n)*endMargin*float64(takes) < float64(w.Until.Sub(l.now)-endSlack)
}

// mayEndInTime reports whether a batch is worth trying on a worker despite a high estimate. The worker must be
// fresh, and the batch must not be known to take too long for it.
func (l *Ledger) mayEndInTime(t *batch, w *workers.Worker) bool {
	left := w.Until.Sub(l.now)
	fresh := w.Life > 0 && left >= w.Life-w.Life/freshDivisor
	return fresh && t.leastTime(w) < left
}

// usualTime returns a batch's expected duration on a worker. Unlike estimate, it is not capped at an hour. It
// returns 0 for a stream, which can stop at any time.
func (t *batch) usualTime(w *workers.Worker) time.Duration {
	const year = 365 * 24 * 3600
	speed := t.stage.pace.withLink(w)
	if speed == 0 || t.kind != plan.KindProcess || t.stage.role == roleStream {
		return 0
	}
	return time.Duration(min(float64(t.to-t.from)/speed, year) * 1e9)
}

// leastTime returns a lower bound on a batch's duration, based on earlier attempts.
func (t *batch) leastTime(w *workers.Worker) time.Duration {
	if t.stage.durable.Batches == 0 {
		return t.stage.takesAtLeast
	}
	return max(t.takesAtLeast, min(t.usualTime(w), t.stage.meanBatchTime()))
}

// noteCutOff records an attempt that was lost because its worker left.
func (l *Ledger) noteCutOff(x *lease, how ending) {
	t, k, w := x.batch, x.batch.stage, x.worker
	leaves := w.Draining || w.Until > 0 && l.now >= w.Until
	interrupted := how == stopped || how == lost || how == expired
	if !leaves || !interrupted || k.role == roleStream {
		return
	}
	ran := max(x.age(w.Heard), 0)
	// Count the wasted time only for this ending. The other endings are failures, whose time is counted elsewhere.
	if how == stopped {
		k.job.time.Retried += x.slotTime(ran)
	}
	k.job.cutOff = why.CutOff{Attempts: k.job.cutOff.Attempts + 1, Longest: max(k.job.cutOff.Longest, ran)}
	t.takesAtLeast = max(t.takesAtLeast, ran)
	if w.Until > 0 {
		t.takesAtLeast += ran / longerDivisor
	}
	k.takesAtLeast = max(k.takesAtLeast, t.takesAtLeast)
}
