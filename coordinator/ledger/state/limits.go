package state

import (
	"fmt"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

// StepLimits returns the limits of the whole job, followed by the limits of its steps. The entry for the whole job
// doesn't include the number of retries; use MaxAttempts for that.
func (job *Job) StepLimits() jobspec.LimitsByStep {
	return append(jobspec.NewLimitsByStep(&pb.JobSpec{Limits: job.Settings.Limits}), job.Settings.StepLimits...)
}

// MaxAttempts returns the maximum number of attempts for a batch with the given limits. The result has the same
// meaning as Settings.max_attempts, including for 0. A stream ignores the given limits, and always uses the job's
// setting.
func (job *Job) MaxAttempts(limits *pb.StepLimits) uint32 {
	if limits.Retries == nil || job.Settings.IsStream {
		return job.Settings.MaxAttempts
	}
	return limits.GetRetries() + 1
}

// applyJobRevised applies an update. Nothing that an update may change is part of the plan.
func (job *Job) applyJobRevised(r *facts.JobRevision) error {
	if r.GetSettings() == nil {
		return fmt.Errorf("job %d is revised without settings", job.ID)
	}
	job.Settings = r.Settings
	job.EncodedSpec = r.Spec
	job.EncodedUploads = r.Uploads
	return nil
}
