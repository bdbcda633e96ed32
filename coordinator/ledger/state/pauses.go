package state

import "github.com/millrace/millrace/coordinator/ledger/model"

// Pauses measures the time that a job is paused.
type Pauses struct {
	// Past is the sum of the pauses that have ended.
	Past model.Duration
	// Since is the start of the current pause; 0 if there is none.
	Since model.Time
}

// Until returns the total time that the job has been paused, up to the given time.
func (p Pauses) Until(at model.Time) model.Duration {
	if p.Since == 0 {
		return p.Past
	}
	return p.Past + max(at.Sub(p.Since), 0)
}

// worked notes that a batch has finished. Batches that were already running continue after the job is paused, so
// the pause is measured from the end of the last such batch.
func (p *Pauses) worked(at model.Time) {
	if p.Since != 0 {
		p.Since = max(p.Since, at)
	}
}

func (job *Job) setPaused(paused bool, at model.Time) {
	switch {
	case !paused:
		job.Pauses = Pauses{Past: job.Pauses.Until(at)}
	case !job.Paused:
		job.Pauses.Since = at
	}
	job.Paused = paused
}
