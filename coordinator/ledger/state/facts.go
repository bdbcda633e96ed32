package state

import "github.com/millrace/millrace/coordinator/ledger/plan"

// Fact is a durable state change. Facts are used by pointer, and stored by their field names, so
// fields may be added but not renamed.
type Fact interface{ fact() }

// TermBegan: a leader began its term.
type TermBegan struct{ Term plan.Term }

// WorkerJoined: a worker may hold leases from now on, and the next leader must wait for it.
type WorkerJoined struct {
	Worker plan.WorkerID
	// Certificate is the name in the worker's certificate; empty without TLS.
	Certificate string
}

// WorkerForgotten: a worker is not expected back.
type WorkerForgotten struct{ Worker plan.WorkerID }

// CordonSet: workers get no new leases, or get them again.
type CordonSet struct {
	Workers  []plan.WorkerID
	Cordoned bool
}

// BanSet: an operator banned a name, or lifted the ban.
type BanSet struct {
	Name   string
	Banned bool
}

// JobAdded: a job was submitted. Its number is the next one.
type JobAdded struct {
	At       plan.Time
	Key      string
	Settings plan.Settings
	Spec     []byte
	PlanOnly bool
	Uploads  []byte
}

// FilesUploaded: all of the job's uploads have arrived.
type FilesUploaded struct{ Job plan.JobID }

// PauseSet: the job was paused or resumed.
type PauseSet struct {
	Job    plan.JobID
	Paused bool
}

// HandedOut: leases of a stage may be granted up to a position.
type HandedOut struct{ Range plan.Range } // only its end is used

// RangeDone: an attempt won its batch, or merged neighbouring outputs.
type RangeDone struct {
	At       plan.Time
	Kind     plan.Kind
	Range    plan.Range
	Output   plan.Output
	Counters plan.Counters
	Elapsed  plan.Duration
	// Skips is the worker's report on the first records that it set aside. Letters holds all of
	// them.
	Skips   []byte
	Letters plan.Output
	// Time is the job's slot time since it was last logged.
	Time plan.SlotTime
	// Plan is the result of a planning lease, or the new later stages of a stage that replans.
	Plan *plan.Plan
	// Last: the stage ends with it.
	Last bool
}

// RangeFailed: an attempt failed.
type RangeFailed struct {
	Fence  plan.Fence // of the attempt, if its worker reported the failure
	Range  plan.Range
	Class  plan.Class
	Detail []byte
	// Spends: the batch has spent an attempt.
	Spends bool
}

// RangeSplit: a failed range was split into several batches.
type RangeSplit struct {
	Range plan.Range
	Cuts  []plan.Position
}

// JobReopened: an ended job is retried. Spec replaces the spec of a job whose files were
// committed, and names another output folder.
type JobReopened struct {
	At   plan.Time
	Job  plan.JobID
	Spec []byte
}

// JobRestarted: a job starts again with wider column types. Its plan and outputs are discarded.
type JobRestarted struct {
	Job       plan.JobID
	Widenings []byte
	Time      plan.SlotTime
	// Numbered is the highest batch number so far. The new run continues after it.
	Numbered uint32
}

// LettersDropped: the job's dead letters were deleted.
type LettersDropped struct{ Job plan.JobID }

// RangePacked: the outputs of a done range were moved into an object.
type RangePacked struct {
	Range  plan.Range
	Object string
}

// fragmentIndexed occurs only in the logs of older versions, and changes nothing.
type fragmentIndexed struct{}

// ResultRead: the client has the result up to the end of a range.
type ResultRead struct{ Range plan.Range }

// JobEnded: the job failed or was cancelled. A successful job ends with its last RangeDone.
type JobEnded struct {
	At    plan.Time
	Job   plan.JobID
	Phase Phase
	Fault Fault
	Time  plan.SlotTime
	// Resumable: the job keeps its uploads and the outputs of its finished batches.
	Resumable bool
	// Numbered is the highest batch number so far. A retry continues after it.
	Numbered uint32
}

// JobForgotten: an ended job and its result are no longer kept.
type JobForgotten struct {
	At  plan.Time
	Job plan.JobID
}

// KeysDropped: the keys of jobs that were forgotten before a time are free.
type KeysDropped struct{ Before plan.Time }

func (*TermBegan) fact()       {}
func (*WorkerJoined) fact()    {}
func (*WorkerForgotten) fact() {}
func (*CordonSet) fact()       {}
func (*BanSet) fact()          {}
func (*JobAdded) fact()        {}
func (*FilesUploaded) fact()   {}
func (*PauseSet) fact()        {}
func (*HandedOut) fact()       {}
func (*RangeDone) fact()       {}
func (*RangeFailed) fact()     {}
func (*RangeSplit) fact()      {}
func (*LettersDropped) fact()  {}
func (*JobReopened) fact()     {}
func (*JobRestarted) fact()    {}
func (*RangePacked) fact()     {}
func (*fragmentIndexed) fact() {}
func (*ResultRead) fact()      {}
func (*JobEnded) fact()        {}
func (*JobForgotten) fact()    {}
func (*KeysDropped) fact()     {}
