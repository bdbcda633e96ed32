package state

import "github.com/millrace/millrace/coordinator/ledger/model"

// PauseClock measures the time that a job is paused.
type PauseClock struct {
	// EndedPausesTotal is the sum of the pauses that have ended, and of earlier runs' waits for the job's start time.
	EndedPausesTotal model.Duration
	// PausedAt is the start of the current pause; 0 if there is none.
	PausedAt model.Time
}

// HeldTimeUntil returns for how long the job has been paused or has waited for its start time, up to the given time.
// It counts no period twice, and none in which the job had ended.
func (job *Job) HeldTimeUntil(at model.Time) model.Duration {
	startWait := max(min(job.StartsAt(), at).Sub(job.RunStartedAt()), 0)
	return startWait + job.pausedTimeUntil(at)
}

// pausedTimeUntil returns the total of the job's PauseClock. A pause counts only from the job's start time.
func (job *Job) pausedTimeUntil(at model.Time) model.Duration {
	p := job.PauseClock
	if p.PausedAt == 0 {
		return p.EndedPausesTotal
	}
	return p.EndedPausesTotal + max(at.Sub(max(p.PausedAt, job.StartsAt())), 0)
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
		job.PauseClock = PauseClock{EndedPausesTotal: job.pausedTimeUntil(at)}
		job.LastActiveAt = at
	case !job.IsPaused:
		job.PauseClock.PausedAt = at
	}
	job.IsPaused = paused
}
