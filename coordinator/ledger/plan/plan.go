// Package plan is the vocabulary of the ledger: what a job will do, what a
// worker is asked to do for it, and what came of that, with the limits of each.
// It decides nothing. Payloads that only others understand pass through as bytes.
package plan

// Settings is what the ledger must know of a job, beside its plan.
type Settings struct {
	// Priority: a job of higher priority is served first.
	Priority int32
	// Weight is the job's share against jobs of the same priority; 0 means 1.
	Weight float64
	// Delay from submission before the source is cut.
	Delay Duration
	// Deadline from submission after which the job fails; no limit when 0.
	Deadline Duration
	// FinishBy is when the job should be done: that many workers are wanted. 0 for no time.
	FinishBy Time
	// BatchTimeout kills an attempt; no limit when 0. The worker does it.
	BatchTimeout Duration
	// MaxAttempts at one batch (retries + 1); 0 means 4, and no end in a serial stage.
	MaxAttempts uint32
	// NoRace: a batch that is slow gets no second lease beside the first.
	NoRace bool
	// RetryBudget is how many attempts may fail in the whole job; no limit
	// when 0.
	RetryBudget uint64
	// MaxBad is how many bad records the whole job may set aside.
	MaxBad Allowance
	// MaxConcurrency is how many leases may be out at a time; no limit when 0.
	MaxConcurrency uint32
	// User whose job it is; quotas are counted by it. Empty is a user, too. Groups share it.
	User   string
	Groups []string
	// Once: the result is read once, while the job runs, and goes as it is read.
	Once bool
	// Restartable: the job has no side effects, so it may start again with wider column types.
	// Rereads: the reader of a Once result can discard the rows that it has read.
	Restartable, Rereads bool
	// Stream: the job follows an input that never ends.
	Stream bool
	// KeepFor is how long the job, and its result, is kept once it has ended;
	// 0 means the ledger's own time.
	KeepFor Duration
	// Labels that a worker must carry to run anything of the job.
	Labels []Label
	// Requires are the processors that planning needs.
	Requires []string
	// Replaces is the job whose place this one takes, once its first batch is done; Writer is
	// the first of all that were replaced so. Both are 0 for none.
	Replaces, Writer JobID
}

// Allowance is a number of records, or a share of all.
type Allowance struct {
	Records uint64
	Share   float64 // up to 1; Records counts when it is 0
}

// Of returns how many records are allowed of so many.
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
	Fragments []Fragment
	Stages    []Stage
	// Payload is the rest of the plan, for others.
	Payload []byte
}

// Unit is what a fragment's positions count.
type Unit uint8

// The units, with the numbers of the contract.
const (
	UnitUnspecified Unit = iota // counted as bytes
	UnitBytes                   // bytes of a text file
	UnitRows                    // rows of a columnar file
	UnitRecords                 // records of an inline source or a range
)

// Fragment is an independently readable piece of the source.
type Fragment struct {
	// Unit of its positions.
	Unit Unit
	// Whole: it must be one split.
	Whole bool
	// Extent is how many positions it has; at least 1.
	Extent int64
	// SizeBytes is its size in bytes; 0 where it has none.
	SizeBytes int64
	// Cuts are the only inner positions where it may be cut, rising; it may
	// be cut anywhere when there are none.
	Cuts []int64
	// Unindexed is positive only in plans of older workers, which need a record start at each
	// cut. Such a fragment is cut only at its Cuts.
	Unindexed int64
	// Payload is the rest of the fragment, for others.
	Payload []byte
}

// StageInput is what a stage reads.
type StageInput uint8

// The inputs, with the numbers of the contract.
const (
	InputUnspecified StageInput = iota // read as the source
	InputSource                        // the source's fragments
	InputCollect                       // all outputs of the stage before, in one batch
)

// Stage is one stage as it runs. Only the first reads the source.
type Stage struct {
	Name  string
	Input StageInput
	Cut   Cut
	// Requires are the processors that a worker needs.
	Requires []string
	Output   OutputKind
	// Mergeable: neighbouring outputs may be merged into one by a merge lease.
	Mergeable bool
	// PrefixLimit is how many records the outputs of the first stage must have
	// together, in source order: the rest of the source is left out then. All
	// of it is needed when nil.
	PrefixLimit *int64
	// Commits: the stage moves the results to where others look for them.
	Commits bool
	// Payload is the rest of the stage, for others.
	Payload []byte
}

// Cut is how the source is cut into batches.
type Cut struct {
	Rule CutRule
	// Size is the batches, records or bytes that a fixed rule asks for.
	Size int64
	// MaxFiles in one batch of whole files; no limit but the ledger's own
	// when 0.
	MaxFiles uint32
	// WholeFiles: fragments are never cut.
	WholeFiles bool
	// Seen: what is made of a batch depends on its bounds.
	Seen bool
	// Serial: each batch begins when the one before is done, and gets its output.
	Serial bool
}

// Whole says whether no batch can be taken apart, whatever becomes of it.
func (c *Cut) Whole() bool { return c.Rule == CutOne || c.Serial }

// CutRule is the rule of a cut.
type CutRule uint8

// The rules, with the numbers of the contract.
const (
	CutUnspecified CutRule = iota // late
	CutLate                       // by measured speed, smaller toward the end
	CutOne                        // everything in one batch
	CutBatches                    // a number of batches
	CutRecords                    // records a batch, at the fragments' cuts
	CutBytes                      // about so many bytes a batch
)

// OutputKind is what an output is.
type OutputKind uint8

// The kinds, with the numbers of the contract.
const (
	OutputNone   OutputKind = iota // no outputs
	OutputBytes                    // bytes as a processor wrote them
	OutputArrow                    // record batches
	OutputSorted                   // record batches of key and value, sorted by key
)
