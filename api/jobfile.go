package api

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// Fault is one validation error in a job. Its field Path names the invalid field of the job, Problem describes the
// error, and Meant suggests a valid value or a fix. If the job comes from a file, the fields File, Line and Column
// give the error's position.
type Fault = jobspec.Fault

// Faults is the error for a job that is invalid.
type Faults = jobspec.Faults

// ParseJob parses and validates a job file in YAML or JSON. The argument name is the file name to show in errors.
// The error has the type Faults.
func ParseJob(data []byte, name string) (*pb.JobSpec, error) { return jobspec.ParseJob(data, name) }

// Check validates a job without reading any of its input, and returns the errors that it finds. If there are none,
// the job can be submitted.
func Check(spec *pb.JobSpec) Faults { return jobspec.CheckSubmitted(spec) }
