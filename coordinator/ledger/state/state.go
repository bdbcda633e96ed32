// Package state is what of the ledger must outlive its process: facts change it,
// alike on every replica that reads the same log. It decides whether a fact fits,
// and never what should happen.
package state

import (
	"cmp"
	"iter"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// State is what facts have come to.
type State struct {
	Facts   uint64 // how many those are
	Terms   []Term // the last ones, rising
	LastJob plan.JobID
	Jobs    []*Job // by rising number
	Keys    []*Key // of submissions, by rising job
	// Cordoned workers get no new leases. Workers have been attached, and may come
	// back with leases. Both by name.
	Cordoned, Workers []plan.WorkerID
	// Banned are the names of certificates and tokens that coordinators refuse, sorted.
	Banned []string
	// Certified lists the Workers that have a certificate, sorted by name.
	Certified []WorkerJoined

	jobs map[plan.JobID]*Job
	keys map[keyOf]*Key
}

// Term is where a leader's term began.
type Term struct {
	Number plan.Term
	Facts  uint64 // that there were before it
}

// keptTerms is how many terms are known: an attempt is told nothing of after that many
// new leaders.
const keptTerms = 1000

// New returns a state without any job.
func New() *State {
	return &State{jobs: map[plan.JobID]*Job{}, keys: map[keyOf]*Key{}}
}

// Key makes the submission of a job idempotent. It is its user's own, and outlives its job.
type Key struct {
	Name string
	User string
	Job  plan.JobID
	Sum  uint64    // of what was submitted
	Gone plan.Time // when the job was forgotten; 0 before
}

// keyOf is what tells keys apart.
type keyOf struct{ user, name string }

// Phase is where a job is in its life.
type Phase uint8

// The phases, with the numbers of the contract.
const (
	PhaseNone       Phase = iota // no job
	PhasePlanning                // a worker makes the plan
	PhaseRunning                 // batches run
	PhaseCommitting              // results are moved to where others look for them
	PhaseDone                    // everything is done
	PhaseFailed                  // the job failed
	PhaseCancelled               // the job was cancelled
)

// Over says whether the job has ended.
func (p Phase) Over() bool { return p >= PhaseDone }

// Job is the durable side of a job.
type Job struct {
	ID        plan.JobID
	Key       string
	Settings  plan.Settings
	Spec      []byte
	PlanOnly  bool
	Uploads   []byte // the files that its client uploads
	Uploading bool   // they are not all there yet
	Submitted plan.Time
	Reopened  plan.Time // when it was last retried; 0 for never
	Again     int       // how often it was retried after it was done
	Replanned int       // how often it was retried before any batch had finished
	Widenings []byte    // the wider column types that it has started again with; empty before
	Resumable bool      // it failed or was cancelled, and has kept what a retry needs
	Numbered  uint32    // the highest batch number when it failed, was cancelled or started again
	// EarlierRetries and EarlierBatches are Retries and SourceBatches at the last retry.
	EarlierRetries, EarlierBatches int64
	// Rested is how long the job had ended before.
	Rested    plan.Duration
	Basis     uint64 // the number of facts at the last retry or restart; attempts that rest on fewer don't count
	Phase     Phase
	Paused    bool
	Ended     plan.Time // 0 before the end
	Fault     *Fault    // why it failed, or was cancelled
	Plan      *plan.Plan
	Fragments int       // that the plan was made with
	Stages    stageList `msgpack:"Epochs"` // planning, then those of the plan
	Retries   int64     // attempts that failed, and were or will be tried again
	Skips     [][]byte  // what workers said of the first records that could not be read
	Breaks    [][]byte  // and of the first that a stage could not process
	// Letters are all of them, as a stage is whose positions number them. Broken are those
	// that a stage could not process, and Gone those that were tried again since.
	Letters      Stage
	Broken, Gone cut.Set
	// Before is what the job was before they were, until it is done again.
	Before *Before
	Time   plan.SlotTime // that slots have spent on it
	// Read is up to where the result was read, of one that goes as it is read, and
	// ReadOutputs how many outputs that were.
	Read        plan.Position
	ReadOutputs int64

	layout *cut.Layout
}

// Fault is why a job ended otherwise than done.
type Fault struct {
	Class plan.Class
	// Reason is the ledger's or the client's, Detail a worker's.
	Reason string
	Detail []byte
	// Spent says that its last attempt was the last that it had.
	Spent bool
	// Kind, Range, Batch and Attempt are those of the lease that ended the job, if one did.
	Kind           plan.Kind
	Range          plan.Range
	Batch, Attempt uint32
	// Inputs are what it read of the source: the first of it.
	Inputs []Input
}

// Input is a range of a fragment, with the fragment's payload.
type Input struct {
	Fragment []byte
	From, To int64
}

// Stage is what is done of a stage. Done ranges, what is leased and what is
// nobody's tile its width.
type Stage struct {
	// Width is how many positions it has: those of the source, or 1.
	Width plan.Position
	// HandedOut is up to where leases may have been granted, by whichever leader.
	HandedOut plan.Position
	// Done ranges, each with what it left. Neighbours are one when neither left
	// anything, or both little.
	Done cut.Spans[plan.Output]
	// Apart: each batch's output stays one of its own, since a client reads them as
	// they are made.
	Apart bool
	// Failed are ranges that failed and are not done: they keep their bounds.
	Failed cut.Spans[Failure]
	// Front is up to where everything is done, and Records how many that has.
	Front   plan.Position
	Records int64
	// Bytes of the outputs of Done.
	Bytes int64
	// Most bounds batches, since larger ones used too much memory; 0 is no bound. Largest
	// is how large one was that is done.
	Most, Largest plan.Position

	// Aside are the ranges whose records were set aside, and AsideSum what they count.
	Aside    cut.Set
	AsideSum plan.Counters

	Sum     plan.Counters // of winners
	Batches int64
	Merges  int64
	Elapsed plan.Duration
}

// Failure is what is known of a range that failed.
type Failure struct {
	Spent  uint32       // attempts
	Told   []plan.Fence // those of them whose workers have said so
	Class  plan.Class
	Detail []byte // of the first that said something
}

// Complete says whether every position is done.
func (g *Stage) Complete() bool { return g.Done.Size == g.Width }

// Term returns the highest term that began, 0 before the first.
func (s *State) Term() plan.Term {
	if len(s.Terms) == 0 {
		return 0
	}
	return s.Terms[len(s.Terms)-1].Number
}

// Founded says whether all is true that a lease rests on: its leader granted it when
// that was not durable yet, and what was lost with a leader is not true any more.
func (s *State) Founded(f plan.Fence) bool {
	next, _ := slices.BinarySearchFunc(s.Terms, f.Term+1, func(t Term, n plan.Term) int { return cmp.Compare(t.Number, n) })
	if next == len(s.Terms) {
		return f.Basis <= s.Facts
	}
	return f.Basis <= s.Terms[next].Facts && (next > 0 || len(s.Terms) < keptTerms)
}

// Job returns a job, nil when there is none of that number.
func (s *State) Job(id plan.JobID) *Job { return s.jobs[id] }

// Key returns what is known of the key of a user's submission, nil for nothing. Of jobs that
// were forgotten when keys were everybody's, nobody knows whose they were.
func (s *State) Key(user, name string) *Key {
	if k := s.keys[keyOf{user, name}]; k != nil {
		return k
	}
	if k := s.keys[keyOf{"", name}]; k != nil && k.Gone != 0 {
		return k
	}
	return nil
}

// HasCordoned says whether a worker of that name gets no new leases.
func (s *State) HasCordoned(w plan.WorkerID) bool {
	_, found := slices.BinarySearch(s.Cordoned, w)
	return found
}

// fragmentBytes is about how much memory a fragment takes.
const fragmentBytes = 256

// Planned is about how much memory the job's plan takes, in bytes.
func (j *Job) Planned() int64 {
	if j.Plan == nil {
		return 0
	}
	return int64(len(j.Plan.Payload) + len(j.Plan.Fragments)*fragmentBytes)
}

// Layout is the source as positions; nil before there is a plan, and once nothing
// is left to do.
func (j *Job) Layout() *cut.Layout { return j.layout }

// Current returns the first stage that is not complete and its index. The stage is nil if
// all are complete.
func (j *Job) Current() (int, *Stage) {
	for i, g := range j.Stages {
		if !g.Complete() {
			return i, g
		}
	}
	return len(j.Stages), nil
}

// StagePlan returns what the plan says of a stage; nil for planning.
func (j *Job) StagePlan(stage int) *plan.Stage {
	if stage == 0 {
		return nil
	}
	return &j.Plan.Stages[stage-1]
}

// ResultStage returns the index of the stage whose outputs are the result, 0 when
// there are none that a client can read: they went elsewhere, or the job has no plan.
func (j *Job) ResultStage() int {
	if j.Plan == nil || j.PlanOnly {
		return 0
	}
	last := len(j.Plan.Stages)
	if s := &j.Plan.Stages[last-1]; s.Commits || s.Cut.Serial {
		return 0
	}
	return last
}

// Result returns the stage whose outputs are the result, nil when there is none.
func (j *Job) Result() *Stage {
	if i := j.ResultStage(); i > 0 {
		return j.Stages[i]
	}
	return nil
}

// Checkpoint returns what the last batch of a serial stage has left: who takes the place of
// the job begins with it. It is nil where there is none.
func (j *Job) Checkpoint() *plan.Output {
	if j.Plan == nil || j.PlanOnly || !j.Plan.Stages[0].Cut.Serial {
		return nil
	}
	done := j.Stages[1].Done.List
	if len(done) == 0 || done[len(done)-1].Value.None() {
		return nil
	}
	return &done[len(done)-1].Value
}

// Keeps says what of a job that has ended is still needed: its result, or how far it was,
// and the records that it has set aside.
func (j *Job) Keeps() (result, letters bool) {
	return j.Resumable || j.Phase == PhaseDone && j.ResultStage() > 0 || j.Checkpoint() != nil, len(j.Letters.Done.List) > 0
}

// Objects returns the outputs of a job that lie in the store and are still needed:
// its result, the records that it has set aside, and, before its end, what stages to
// come will read.
func (j *Job) Objects() iter.Seq[plan.Output] {
	return func(yield func(plan.Output) bool) {
		for _, x := range j.Letters.Done.List {
			if x.Value.Object != "" && !yield(x.Value) {
				return
			}
		}
		for i, g := range j.Stages {
			result := i == j.ResultStage()
			dropped := j.Phase.Over() && !j.Resumable && (j.Phase != PhaseDone || !result) && j.Checkpoint() == nil
			if consumed := i+1 < len(j.Stages) && j.Stages[i+1].Complete(); dropped || consumed {
				continue
			}
			for _, x := range g.Done.List {
				if x.Value.Object != "" && (!result || x.To > j.Read) && !yield(x.Value) {
					return
				}
			}
		}
	}
}
