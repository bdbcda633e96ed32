package state

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

// StepLimits returns the limits of the job and of its steps. The job's entry has no retries: see MaxAttempts.
func (j *Job) StepLimits() jobspec.StepLimits {
	return append(jobspec.AllLimits(&pb.JobSpec{Limits: j.Settings.Limits}), j.Settings.StepLimits...)
}

// MaxAttempts returns the value of Settings.max_attempts for batches with these limits. A stream's batches ignore
// the limits of its steps.
func (j *Job) MaxAttempts(limits *pb.StepLimits) uint32 {
	if limits.Retries == nil || j.Settings.Stream {
		return j.Settings.MaxAttempts
	}
	return limits.GetRetries() + 1
}
