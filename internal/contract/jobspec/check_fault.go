package jobspec

import (
	"cmp"
	"fmt"
	"slices"
	"strings"
)

// Fault is one validation error in a job.
type Fault struct {
	// Path is the field, such as "stages[0].command". It is empty for the job as a whole.
	Path string
	// RequestField is the field of the API request that has caused the fault, such as "steps" in a retry. It is empty
	// if that field is the spec's field at Path.
	RequestField string
	// Problem describes the error: "is 5000".
	Problem string
	// Meant describes a valid value or a fix: "at most 1000".
	Meant string
	// OutOfScope means that the field would have no effect where it is set.
	OutOfScope bool
	// File, Line and Column locate the field in a job file, counted from 1. Line is 0 if the
	// job is not from a file, or if the field's position is unknown.
	File         string
	Line, Column int
}

// String formats the fault: "job.yaml:3:11: priority is 5000: at most 1000".
func (f Fault) String() string {
	var b strings.Builder
	if f.Line > 0 {
		fmt.Fprintf(&b, "%s:%d:%d: ", f.File, f.Line, f.Column)
	} else if f.File != "" {
		b.WriteString(f.File + ": ")
	}
	b.WriteString(cmp.Or(f.Path, "the job"))
	b.WriteString(" ")
	b.WriteString(f.Problem)
	if f.Meant != "" {
		b.WriteString(": " + f.Meant)
	}
	return b.String()
}

// Faults lists the validation errors of a job.
type Faults []Fault

// Error returns one line per fault.
func (f Faults) Error() string {
	lines := make([]string, len(f))
	for i, fault := range f {
		lines[i] = fault.String()
	}
	return strings.Join(lines, "\n")
}

// sortAndDeduplicate orders the faults by position and removes duplicates.
func (f Faults) sortAndDeduplicate() Faults {
	slices.SortStableFunc(f, func(a, b Fault) int {
		return cmp.Or(cmp.Compare(a.Line, b.Line), cmp.Compare(a.Column, b.Column))
	})
	return slices.Compact(f)
}
