package api

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/jobspec"
)

// Fault is one validation error in a job. It has the Path of the field, the Problem, and what is Meant. In a job
// file, it also has the File, Line and Column.
type Fault = jobspec.Fault

// Faults is the error for a job that is invalid.
type Faults = jobspec.Faults

// ParseJob reads and checks a job file in YAML or JSON. Its error is Faults, which show the file's name.
func ParseJob(data []byte, name string) (*pb.JobSpec, error) { return jobspec.ParseJob(data, name) }

// Check returns the faults that show without reading any input. A job without faults can be submitted.
func Check(spec *pb.JobSpec) Faults { return jobspec.CheckSubmitted(spec) }
