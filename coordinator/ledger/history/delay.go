package history

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// delayTotal is a sum of delays. A delay is the time between the starts of two consecutive batches that read the input.
type delayTotal struct {
	count uint32
	sum   time.Duration
}

func (d delayTotal) plus(other delayTotal) delayTotal {
	return delayTotal{count: d.count + other.count, sum: d.sum + other.sum}
}

func (d delayTotal) mean() time.Duration { return d.sum / time.Duration(max(d.count, 1)) }

// RecordInputBatchStart records that a finite job has started a batch that reads its input.
func (h *History) RecordInputBatchStart(now model.Time) {
	t := &h.liveTimeline
	t.advanceTo(now)
	if h.lastInputBatchAt != 0 {
		delay := delayTotal{count: 1, sum: now.Sub(h.lastInputBatchAt)}
		h.delays = h.delays.plus(delay)
		column := &t.samples[len(t.samples)-1]
		column.delays = column.delays.plus(delay)
	}
	h.lastInputBatchAt = now
}

// ResetMeanDelay makes MeanDelay ignore the batches so far, because the job was updated, paused or resumed.
func (h *History) ResetMeanDelay() {
	h.delays = delayTotal{}
	h.lastInputBatchAt = 0
}

// MeanDelay returns the mean time between the starts of the batches that read the input, and whether it is known.
func (h *History) MeanDelay() (time.Duration, bool) { return h.delays.mean(), h.delays.count > 0 }
