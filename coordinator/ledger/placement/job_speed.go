package placement

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// A live job's speed is measured over a recent period, so that it follows a change of the job's limits or of the
// cluster. The period covers at least minSpeedPeriod and minBatchesPerSpeedPeriod consecutive batches, because batches
// tend to finish together, and a shorter period would show those waves.
const (
	minSpeedPeriod           = 10 * time.Second
	minBatchesPerSpeedPeriod = 10
)

// SpeedMeter measures a finite job's recent speed. It keeps two marks that are one period apart, and measures from the
// older one. Until that mark exists, it measures from the job's start.
type SpeedMeter struct{ older, newer *ProgressMark }

// Reset makes the meter ignore all progress before a mark.
func (m *SpeedMeter) Reset(mark *ProgressMark) { *m = SpeedMeter{older: mark, newer: mark} }

// Record advances the meter's period if that is due.
func (m *SpeedMeter) Record(v *JobView, running map[int]RunningWork) {
	s := &v.Stats
	period := max(minSpeedPeriod, minBatchesPerSpeedPeriod*max(s.MeanBatchTime, s.batchDelay))
	switch {
	case s.Items.stage > 0 && s.Items.Done == 0: // a later stage has taken over the count
		m.Reset(v.MarkProgress(running))
	case !m.newer.precedes(s):
		*m = SpeedMeter{newer: v.MarkProgress(running)}
	case s.WorkingTime-m.newer.workingTime >= period:
		*m = SpeedMeter{older: m.newer, newer: v.MarkProgress(running)}
	}
}

// precedes reports whether a job's counts continue those of a mark, which may be nil. They don't after a restart.
func (mark *ProgressMark) precedes(s *JobStats) bool {
	return mark != nil && mark.items.stage == s.Items.stage && mark.items.Done <= s.Items.Done && mark.bytes <= s.Counters.BytesIn
}

// MeasureSpeed sets the job's speed. With an empty meter, that is its mean speed.
func (s *JobStats) MeasureSpeed(m SpeedMeter) {
	since := &ProgressMark{}
	if m.older.precedes(s) {
		since = m.older
	}
	if seconds := s.pacedTimeSince(since).Seconds(); seconds > 0 {
		s.Items.PerSecond = float64(s.Items.Done-since.items.Done) / seconds
		s.BytesPerSecond = float64(s.Counters.BytesIn-since.bytes) / seconds
	}
}

// pacedTimeSince returns the working time that the progress since a mark stands for. Each batch stands for at least the
// job's delay, even if that is still running. Otherwise a job with quick batches an hour apart would seem almost done
// after its first batch.
func (s *JobStats) pacedTimeSince(mark *ProgressMark) model.Duration {
	return max(s.WorkingTime-mark.workingTime, scaleDuration(s.batchDelay, float64(s.delayedBatches-mark.delayedBatches)))
}
