package state

import "github.com/millrace/millrace/coordinator/ledger/model"

// Outages sums the periods in which a job may have lacked a coordinator. It is only for display.
type Outages struct {
	Time  model.Duration
	Count int64
}

// Add adds one period.
func (o *Outages) Add(length model.Duration) {
	o.Time += length
	o.Count++
}

// IdleTime estimates for how long the outages have kept a job from working. Workers finish their batches without a
// coordinator, so one batch's time in each outage was work. A quick failover thus costs a job with long batches nothing.
func (o Outages) IdleTime(batchTime model.Duration) model.Duration {
	return max(o.Time-model.Duration(o.Count)*batchTime, 0)
}

// StartsAt returns when the job may list and read its input.
func (job *Job) StartsAt() model.Time {
	return job.SubmittedAt.Add(job.Settings.GetStartAfter().AsDuration())
}

// recordOutageUntil is called when a term begins. The log doesn't say when the previous leader stopped, so the outage is
// measured from the job's last activity.
func (job *Job) recordOutageUntil(at model.Time) {
	lastActiveAt := max(job.LastActiveAt, job.RunStartedAt(), job.StartsAt())
	isActivityUnknown := job.LastActiveAt == 0 && job.Plan != nil // the snapshot is from an earlier version
	if at > lastActiveAt && !job.IsPaused && !isActivityUnknown {
		job.Outages.Add(at.Sub(lastActiveAt))
	}
	job.LastActiveAt = max(job.LastActiveAt, at)
}
