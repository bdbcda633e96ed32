// Package plan defines the ledger's data types and their limits: plans, leases and outcomes. It
// decides nothing. Enums and cuts are the types of proto/. The other types are compact values that
// can be compared and stored, and payloads that the ledger doesn't interpret stay encoded.
package plan

import pb "github.com/millrace/millrace/api/millracev1"

// Settings are the job options that the ledger needs besides the plan.
type Settings struct {
	// Priority: a job of higher priority is served first.
	Priority int32
	// Weight is the job's share against jobs of the same priority; 0 means 1.
	Weight float64
	// Delay from submission before the source is cut.
	Delay Duration
	// Deadline from submission after which the job fails; no limit when 0.
	Deadline Duration
	// FinishBy is the target time from which the wanted slots are computed; 0 for none.
	FinishBy Time
	// BatchTimeout is the time after which the worker kills an attempt; no limit when 0.
	BatchTimeout Duration
	// MaxAttempts is a batch's retries + 1. 0 means 4, or no limit in a serial stage.
	MaxAttempts uint32
	// NoRace turns speculative execution off.
	NoRace bool
	// RetryBudget is how many attempts may fail in the whole job; no limit
	// when 0.
	RetryBudget uint64
	// MaxBad is how many bad records the whole job may set aside.
	MaxBad Allowance
	// MaxConcurrency limits the job's active leases; no limit when 0.
	MaxConcurrency uint32
	// User owns the job, and its quota applies. The empty name is a user too. Groups share the job.
	User   string
	Groups []string
	// Once: the result is read once while the job runs, and is deleted as it is read.
	Once bool
	// Restartable: the job has no side effects, so it may start again with wider column types.
	// Rereads: the reader of a Once result can discard the rows that it has read.
	Restartable, Rereads bool
	// Stream: the job follows an input that never ends.
	Stream bool
	// KeepFor is how long the ended job and its result are kept; 0 means the ledger's default.
	KeepFor Duration
	// Labels that a worker must carry to run anything of the job.
	Labels []Label
	// Requires are the processors that planning needs.
	Requires []string
	// Replaces is the job that this one takes over once its first batch is done. Writer is the
	// first job in that chain. Both are 0 for none.
	Replaces, Writer JobID
	// Overflow is set if the large fields of the spec and the list of uploads are in the store.
	Overflow *Overflow
}

// Overflow describes the object that holds most of a large submission.
type Overflow struct {
	Length int64  // of the object, in bytes
	Sum    []byte // its hash
	// Submission is state.Sum of the whole submission.
	Submission uint64
	// StageBytes is the size of the spec's stages. The job's plan repeats them, so they take memory.
	StageBytes int64
}

// Allowance is a number of records, or a share of all.
type Allowance struct {
	Records uint64
	Share   float64 // up to 1; if it is 0, Records applies
}

// Of returns how many records are allowed out of a total.
func (a Allowance) Of(records float64) uint64 {
	if a.Share > 0 {
		return uint64(a.Share * records)
	}
	return a.Records
}

// Label is a worker's label, or one that a job asks of workers.
type Label struct{ Key, Value string }

// Plan is what a job will do.
type Plan struct {
	// Fragments are the pieces of the source. A large plan has a List in their place.
	Fragments []Fragment
	List      *FileList
	Stages    []Stage
	// Original is the planner's stages, once a stage has replaced the later ones.
	Original []Stage
	// Payload is the rest of the plan, which the ledger doesn't interpret.
	Payload []byte
}

// Fragment is an independently readable piece of the source.
type Fragment struct {
	// Unit of its positions.
	Unit pb.Unit
	// Whole: it must be one split.
	Whole bool
	// Extent is how many positions it has; at least 1.
	Extent int64
	// SizeBytes is its size in bytes; 0 if it has none.
	SizeBytes int64
	// Cuts are the inner positions where it may be cut, ascending. Without any, it may be cut
	// anywhere. If rows are cut late, these positions are only preferred.
	Cuts []int64
	// Unindexed is positive only in plans of older workers, which need a record start at each
	// cut. Such a fragment is cut only at its Cuts.
	Unindexed int64
	// Payload is the rest of the fragment, which the ledger doesn't interpret.
	Payload []byte
}

// Stage is one stage as it runs. The first always reads fragments.
type Stage struct {
	Name  string
	Input pb.StageInput
	// Cut may be nil. It is stored by the Go names of its fields.
	Cut *pb.Cut
	// Scan is the fragments of a scanning stage; nil for all.
	Scan *Scan
	// Reads are the edges that the planner named. Plan.Reads adds the default.
	Reads []Read
	// Partitions is the number of positions for pb.StageInput_STAGE_INPUT_PARTITIONS.
	Partitions int
	// Replans: the stage's outcome may replace all later stages.
	Replans bool
	// Requires are the processors that a worker needs.
	Requires []string
	Output   pb.OutputKind
	// Mergeable: neighbouring outputs may be merged into one by a merge lease.
	Mergeable bool
	// PrefixLimit ends a scanning stage once its outputs have this many records, in source order. If
	// it is nil, all its fragments are read.
	PrefixLimit *int64
	// Commits: the stage is a step of moving the results into the output folder.
	Commits bool
	// Payload is the rest of the stage, which the ledger doesn't interpret.
	Payload []byte
}

// Whole reports whether the stage's batches must never be split, even after a failure.
func (s *Stage) Whole() bool { return s.Cut.GetRule() == pb.CutRule_CUT_RULE_ONE || s.Cut.GetSerial() }
