package state

import "github.com/millrace/millrace/coordinator/ledger/model"

// PauseClock measures the time that a job is paused.
type PauseClock struct {
	// EndedPausesTotal is the sum of the pauses that have ended.
	EndedPausesTotal model.Duration
	// PausedAt is the start of the current pause; 0 if there is none.
	PausedAt model.Time
}

// TotalUntil returns the total time that the job has been paused, up to the given time.
func (p PauseClock) TotalUntil(at model.Time) model.Duration {
	if p.PausedAt == 0 {
		return p.EndedPausesTotal
	}
	return p.EndedPausesTotal + max(at.Sub(p.PausedAt), 0)
}

// advancePauseStartTo records that a batch has finished. Batches that were already running continue after the job is
// paused, so the pause is measured from the end of the last such batch.
func (p *PauseClock) advancePauseStartTo(at model.Time) {
	if p.PausedAt != 0 {
		p.PausedAt = max(p.PausedAt, at)
	}
}

func (job *Job) setPaused(paused bool, at model.Time) {
	switch {
	case !paused:
		job.PauseClock = PauseClock{EndedPausesTotal: job.PauseClock.TotalUntil(at)}
		job.LastActiveAt = at
	case !job.IsPaused:
		job.PauseClock.PausedAt = at
	}
	job.IsPaused = paused
}
