package state

import "github.com/millrace/millrace/coordinator/ledger/plan"

// Pauses measures the time that a job is paused.
type Pauses struct {
	// Past is the sum of the pauses that have ended.
	Past plan.Duration
	// Since is the start of the current pause; 0 if there is none.
	Since plan.Time
}

// Until returns the sum of all pauses up to a moment.
func (p Pauses) Until(at plan.Time) plan.Duration {
	if p.Since == 0 {
		return p.Past
	}
	return p.Past + max(at.Sub(p.Since), 0)
}

// worked notes that a batch has finished. Running batches still finish during a pause, so the paused time counts
// from the end of the last batch.
func (p *Pauses) worked(at plan.Time) {
	if p.Since != 0 {
		p.Since = max(p.Since, at)
	}
}

func (j *Job) setPaused(paused bool, at plan.Time) {
	switch {
	case !paused:
		j.Pauses = Pauses{Past: j.Pauses.Until(at)}
	case !j.Paused:
		j.Pauses.Since = at
	}
	j.Paused = paused
}
