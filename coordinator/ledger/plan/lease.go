package plan

import pb "github.com/millrace/millrace/api/millracev1"

// Kind is what a lease asks for.
type Kind = pb.LeaseKind

// Short names for the kinds, which most of the ledger's rules mention.
const (
	KindUnspecified = pb.LeaseKind_LEASE_KIND_UNSPECIFIED
	KindPlan        = pb.LeaseKind_LEASE_KIND_PLAN
	KindProcess     = pb.LeaseKind_LEASE_KIND_PROCESS
	KindMerge       = pb.LeaseKind_LEASE_KIND_MERGE
	KindHalve       = pb.LeaseKind_LEASE_KIND_HALVE
	KindSetAside    = pb.LeaseKind_LEASE_KIND_SET_ASIDE
)

// Range is a batch's positions in one stage of a job. Stage 0 is planning, and stage n is the
// plan's nth stage.
type Range struct {
	Job      JobID
	Stage    int
	From, To Position
}

// Split is a half-open range of one fragment.
type Split struct {
	Fragment int
	From, To int64
}

// Lease is the right to run one attempt at a batch.
type Lease struct {
	Fence Fence
	Kind  Kind
	Range Range
	// Splits of the source, in source order. If the plan has a List, only the first and the last.
	Splits []Split
	// Inputs are the outputs of the stage's unnamed read, or of the same stage for a merge, in source
	// order. Tables has the outputs of each other read.
	Inputs []Output
	Tables [][]Output
	// FleetSlots is set for planning and replanning: the slots that could run the job now.
	FleetSlots int
	// Batch numbers a job's batches, and Attempt a batch's leases. Both start at 1, and are meant
	// for people.
	Batch, Attempt uint32
	Timeout        Duration
	// Slots is how many of its worker's slots the lease takes.
	Slots int
	// MaySkip is how many bad records the job may still set aside.
	MaySkip uint64
	// MayRestart: an outcome with Widenings starts the job again.
	MayRestart bool
	// These fields are set for KindHalve and KindSetAside. Failure is the batch's last error, and
	// Reason its message, or the ledger's own if no worker reported one. Failed counts the
	// failures, and FailedAttempt is the attempt that reported Failure.
	Failure       []byte
	Reason        string
	Failed        uint32
	FailedAttempt uint32
}

// Progress is a worker's report on a running lease.
type Progress struct {
	Fence Fence
	// Records and Bytes count the input read so far.
	Records, Bytes int64
	// Status is the attempt's own status text.
	Status string
}

// HeldLease is a lease in a worker's inventory.
type HeldLease struct {
	Fence   Fence
	Kind    Kind
	Range   Range
	Slots   int
	Started bool
}

// Output is the output of a range, in source order. It belongs to one batch, or to many after
// packing.
type Output struct {
	Kind pb.OutputKind
	// Bytes and Records count what the processors wrote.
	Bytes, Records int64
	// Count is the number of batch outputs in it; 0 if there is none.
	Count int64
	// Object names the store object that holds it. Length is that object's size.
	Object string
	Length int64
	// Data holds a small output inline, until it is packed.
	Data []byte
}

// None reports whether there is no output.
func (o *Output) None() bool { return o.Count == 0 }

// Count is a processor's own counter.
type Count struct {
	Name  string
	Value int64
}

// Counters are the counts of one attempt, or the sum of several.
type Counters struct {
	RecordsIn, BytesIn   int64
	RecordsOut, BytesOut int64
	RecordsSkipped       int64
	// Custom are the processor's own counters, sorted by name.
	Custom []Count
}

// Class is how an attempt ended.
type Class uint8

// The classes, numbered as in proto/, and one of the ledger's own.
const (
	ClassUnspecified   Class = iota // no outcome
	ClassDone                       // all records are in the output
	ClassDoneWithSkips              // done, except for skipped records
	ClassRetryable                  // another attempt may succeed
	ClassFatal                      // another attempt would fail too
	ClassKilledMemory               // used too much memory
	ClassKilledTime                 // ran too long
	ClassKilledSignal               // killed by a signal from outside
	ClassInputGone                  // this worker can't find an input
	ClassReturned                   // returned to the coordinator
	ClassCancelled                  // ended by a revoke
	ClassNoRoom                     // the worker's disk is full
	ClassUnable                     // the worker can run no batch of the stage
	ClassBadData                    // a record fails on every worker
	ClassExpired                    // the worker fell silent or was lost; only the ledger uses it
	Classes
)

// Done reports whether an attempt has an output that may count.
func (c Class) Done() bool { return c == ClassDone || c == ClassDoneWithSkips }

// Outcome is the result of one attempt.
type Outcome struct {
	Fence    Fence
	Kind     Kind
	Range    Range
	Class    Class
	Output   Output
	Counters Counters
	// Failure is the encoded error. The ledger passes it on unchanged.
	Failure []byte
	// Reason is the error's message. Mark is the message without the parts that vary by record, so
	// that equal errors can be recognized.
	Reason, Mark string
	// Widenings are the wider column types that a failed attempt asks for, encoded.
	Widenings []byte
	// Elapsed is how long the processor ran.
	Elapsed Duration
	// Plan is the result of a successful planning lease, or the new later stages of a stage that replans.
	Plan *Plan
	// Cuts are the places to cut the batch at, for KindHalve; none if it is one record.
	Cuts []int64
	// Letters are the records that were set aside.
	Letters Output
	// Last: this is the final batch of a serial stage.
	Last bool
}
