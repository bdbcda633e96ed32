package api

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

// Fault is one validation error in a job. Path names the field, Problem describes the error, and Meant describes a
// valid value or a fix. If the job comes from a file, File, Line and Column locate the field.
type Fault = jobspec.Fault

// Faults is the error for a job that is invalid.
type Faults = jobspec.Faults

// ParseJob parses and validates a job file in YAML or JSON. The error has the type Faults, and uses name as the
// file's name.
func ParseJob(data []byte, name string) (*pb.JobSpec, error) { return jobspec.ParseJob(data, name) }

// Check returns the faults that can be found without reading any input. A job without faults can be submitted.
func Check(spec *pb.JobSpec) Faults { return jobspec.CheckSubmitted(spec) }
