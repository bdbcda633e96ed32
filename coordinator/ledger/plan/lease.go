package plan

// Kind is what a lease asks for.
type Kind uint8

// The kinds, with the numbers of the contract.
const (
	KindUnspecified Kind = iota // not a lease
	KindPlan                    // make the job's plan
	KindProcess                 // run a stage's steps
	KindMerge                   // merge neighbouring outputs of a stage into one
	_                           // reserved
	KindHalve                   // find where a batch of the source may be cut, for what breaks it
	KindSetAside                // put a batch's records among the dead letters
)

// Range is where a batch is: positions of one stage of a job. Stage
// 0 is planning, and stage n the nth of the plan.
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
	// Splits of the source, in source order.
	Splits []Split
	// Inputs that are outputs of the stage before, or of the same one for a merge,
	// in source order.
	Inputs []Output
	// Batch numbers the batches of a job, and Attempt the leases of one, from 1;
	// for people.
	Batch, Attempt uint32
	Timeout        Duration
	// Slots of its worker that it takes.
	Slots int
	// MaySkip is how many bad records the job may still set aside.
	MaySkip uint64
	// MayRestart: an outcome with Widenings starts the job again.
	MayRestart bool
	// Failure is what was said when the batch failed last, and Reason the ledger's own
	// words where nobody was left to say anything, for KindHalve and KindSetAside; Failed
	// is how often it did, and FailedAttempt which attempt it was.
	Failure       []byte
	Reason        string
	Failed        uint32
	FailedAttempt uint32
}

// Progress is how far a lease is that runs.
type Progress struct {
	Fence Fence
	// Records and Bytes that it has read.
	Records, Bytes int64
	// Status is what it says of itself.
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

// Output is what attempts have left of a range, in source order: that of one
// batch, or, once packed, of many.
type Output struct {
	Kind OutputKind
	// Bytes and Records of what processors wrote.
	Bytes, Records int64
	// Count is how many batches' outputs it is; 0 when there is none.
	Count int64
	// Object of the store that holds it, Length bytes long.
	Object string
	Length int64
	// Data is the output itself, where it is small and in no object yet.
	Data []byte
}

// None says whether there is no output.
func (o *Output) None() bool { return o.Count == 0 }

// Count is a processor's own counter.
type Count struct {
	Name  string
	Value int64
}

// Counters is what an attempt counted, or a sum of that.
type Counters struct {
	RecordsIn, BytesIn   int64
	RecordsOut, BytesOut int64
	RecordsSkipped       int64
	// Custom are the processor's own, by rising name.
	Custom []Count
}

// Class is how an attempt ended.
type Class uint8

// The classes, with the numbers of the contract, and one of the ledger's own.
const (
	ClassUnspecified   Class = iota // no outcome
	ClassDone                       // all records are in the output
	ClassDoneWithSkips              // done, but for skipped records
	ClassRetryable                  // another attempt may succeed
	ClassFatal                      // another attempt would fail alike
	ClassKilledMemory               // used too much memory
	ClassKilledTime                 // ran too long
	ClassKilledSignal               // died by somebody's signal
	ClassInputGone                  // an input is not there, as this worker sees it
	ClassReturned                   // given back
	ClassCancelled                  // ended by a revoke
	ClassNoRoom                     // the worker's disk is full
	ClassUnable                     // the worker can run no batch of the stage
	ClassBadData                    // a record can't be processed, by whoever tries
	ClassExpired                    // the worker fell silent, or was lost; only the ledger says so
	Classes
)

// Done says whether an attempt has an output that may count.
func (c Class) Done() bool { return c == ClassDone || c == ClassDoneWithSkips }

// Outcome is what became of one attempt.
type Outcome struct {
	Fence    Fence
	Kind     Kind
	Range    Range
	Class    Class
	Output   Output
	Counters Counters
	// Failure is what went wrong, for others; kept as it is.
	Failure []byte
	// Reason is what Failure says, for people, and Mark the same for failures that are
	// alike: without what differs from record to record.
	Reason, Mark string
	// Widenings are the wider column types that a failed attempt asks for, encoded.
	Widenings []byte
	// Elapsed is how long the processor ran.
	Elapsed Duration
	// Plan, for a planning lease that is done.
	Plan *Plan
	// Cuts are the places to cut the batch at, for KindHalve; none if it is one record.
	Cuts []int64
	// Letters are the records that were set aside.
	Letters Output
	// Last: of a serial stage, no batch follows.
	Last bool
}
