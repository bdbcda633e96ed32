// Package history is the state of `millrace run --incremental`: the files that earlier runs have committed,
// and the job that is under way. It decides which files are new, and what each step of a job changes. It
// does no I/O: package journal stores its entries, and package runner acts on them.
//
// A job takes four entries. Each is stored before the work that it announces, so the next run can repeat
// that work after a crash:
//
//	Begin    the job runs, and stages its output
//	Commit   the input files count as done; the output is put in place
//	End      the staged output and the job's progress are deleted
//	Clear    nothing is left to do
//
// A job that is given up has no Commit.
package history

import (
	"cmp"
	"slices"
)

// MaxKept is how many jobs stay in the store because their bad records can be retried.
const MaxKept = 1000

// File is one version of an input file.
type File struct {
	// Path is absolute, or a URL.
	Path    string
	Version string
}

// Phase is how far the current job has come.
type Phase int

// The phases follow the entries Clear, Begin, Commit and End. End leads to Placed or Failed.
const (
	Idle Phase = iota
	Running
	Committed
	Placed
	Failed
)

// Job is a job over some files, or a retry of its bad records.
type Job struct {
	// Name is unique, and is part of the names of the output files.
	Name string
	// Retries is the name of the job whose bad records this one retries, if any.
	Retries string
	// Sink is the encoded destination of the output.
	Sink []byte
	// Overwrites means that the job replaces all earlier output, and the list of files.
	Overwrites bool
}

// Original returns the name under which the store has the job's input and progress.
func (j Job) Original() string { return cmp.Or(j.Retries, j.Name) }

// Definition is what all runs must have in common, so that their outputs fit together.
type Definition struct {
	// Stages and Sink are hashes.
	Stages, Sink string
	// InputFolder is the folder that `{dir}` in an output name starts from. It is empty without such names.
	InputFolder string
}

// State is all but the list of files. It is small, so each entry has all of it.
type State struct {
	Definition Definition
	// Columns is the encoded columns that earlier runs have found in the input.
	Columns []byte
	Phase   Phase
	Job     Job
	// Kept names the jobs whose bad records can be retried, oldest first.
	Kept []string
	// Obsolete names the jobs to delete from the store once the current job has ended.
	Obsolete []string
	// Incomplete means that committed output was lost. Only a job that overwrites can follow.
	Incomplete bool
}

// Output is a job's staged output.
type Output struct {
	// Plan and List are encoded. The plan has the staging area's marker, and the commit list the final names.
	Plan, List []byte
	// Repair says whether a retry's output adds to the job's earlier outputs, or replaces them, as in a JobContext.
	Repair int32
	// Number counts the job's earlier outputs.
	Number int
}

// Entry is one change of the history.
type Entry struct {
	State State
	// Files are added to the list. If Full is set, they replace it, and no earlier entry is needed.
	Files []File
	Full  bool
	// Output is set in a Commit.
	Output Output
}

// History is the sum of all entries. The zero value is empty.
type History struct {
	State
	// Output is what remains to be put in place, in the phase Committed.
	Output   Output
	versions map[string]string // by path
}

// Apply adds an entry.
func (h *History) Apply(e Entry) {
	if e.Full || h.versions == nil {
		h.versions = make(map[string]string, len(e.Files))
	}
	for _, f := range e.Files {
		h.versions[f.Path] = f.Version
	}
	h.State, h.Output = e.State, e.Output
}

// MayReplace reports whether the current job may replace a file's output. A retry must leave that of a later
// version alone: a bucket may still serve the earlier one.
func (h *History) MayReplace(f File) bool {
	committed, known := h.versions[f.Path]
	return known && (h.Job.Retries == "" || committed == f.Version)
}

// Compact returns a full entry that has the same effect as all entries so far, followed by e.
func (h *History) Compact(e Entry) Entry {
	if e.Full {
		return e
	}
	files := make([]File, 0, len(h.versions)+len(e.Files))
	for path, version := range h.versions {
		files = append(files, File{path, version})
	}
	e.Files, e.Full = append(files, e.Files...), true
	return e
}

// Begin returns the entry that starts a job.
func (s State) Begin(job Job) Entry {
	s.Phase, s.Job = Running, job
	return Entry{State: s}
}

// Result is what a job that is done adds to the history.
type Result struct {
	Files      []File
	Definition Definition
	Columns    []byte
	Output     Output
	// Retriable means that the job has bad records that can be retried.
	Retriable bool
}

// Commit returns the entry that commits the current job.
func (s State) Commit(r Result) Entry {
	s.Phase = Committed
	if s.Job.Overwrites {
		s.Obsolete, s.Kept, s.Incomplete = s.Kept, nil, false
	}
	e := Entry{Output: r.Output, Full: s.Job.Overwrites}
	if s.Job.Retries == "" {
		e.Files, s.Definition, s.Columns = r.Files, r.Definition, r.Columns
		s.Kept = append(slices.Clip(s.Kept), s.Job.Name)
	}
	if !r.Retriable {
		s.drop(s.Job.Original())
	}
	if len(s.Kept) > MaxKept {
		s.drop(s.Kept[0])
	}
	e.State = s
	return e
}

// drop makes a job obsolete. It copies the lists, which the history still uses.
func (s *State) drop(name string) {
	s.Kept = slices.DeleteFunc(slices.Clone(s.Kept), func(kept string) bool { return kept == name })
	s.Obsolete = append(slices.Clip(s.Obsolete), name)
}

// End returns the entry that follows when the output is in place, or when a retry has failed.
func (s State) End() Entry {
	if s.Phase == Committed {
		s.Phase = Placed
	} else {
		s.Phase = Failed
	}
	return Entry{State: s}
}

// GiveUp returns the entry that ends the current job without its output.
func (s State) GiveUp() Entry {
	s.Incomplete = s.Incomplete || s.Phase == Committed
	s.drop(s.Job.Original())
	s.Phase = Failed
	return Entry{State: s}
}

// Clear returns the entry that follows the cleanup after a job.
func (s State) Clear() Entry {
	s.Phase, s.Job, s.Obsolete = Idle, Job{}, nil
	return Entry{State: s}
}

// Redefine returns the entry that accepts a changed definition. No job may be under way.
func (s State) Redefine(d Definition) Entry {
	s.Definition = d
	return Entry{State: s}
}
