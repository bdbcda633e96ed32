// Package state is the durable part of the ledger. Facts change it in the same way on every replica
// that reads the log. It checks whether a fact fits, and makes no scheduling decisions.
//
// This package is not part of the public API, and makes no compatibility promise.
package state

import (
	"cmp"
	"iter"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	facts "github.com/millrace/millrace/internal/factsv1"
	"github.com/millrace/millrace/internal/jobspec"
	"github.com/millrace/millrace/internal/protolist"
	"github.com/millrace/millrace/internal/store/output"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// State is the result of all facts so far. A snapshot stores every exported field of State and of the types within
// it: see snapshot.go and restore.go.
type State struct {
	Facts   uint64 // the number of facts applied
	Terms   []Term // the latest terms, ascending
	LastJob plan.JobID
	Jobs    []*Job // sorted by ID
	Keys    []*Key // submission keys, sorted by job
	// Cordoned lists the workers that get no new leases. Workers lists the workers that have attached, and may
	// return with leases. Both lists are sorted.
	Cordoned, Workers []plan.WorkerID
	// Banned are the names of certificates and tokens that coordinators refuse, sorted.
	Banned []string
	// Certified lists the Workers that have a certificate, sorted by name.
	Certified []Certified
	// Skew is how far the wall clock is ahead of the ledger's time, as measured at SkewedAt.
	Skew     plan.Duration
	SkewedAt plan.Time

	jobs map[plan.JobID]*Job
	keys map[keyOf]*Key
}

// Term marks the start of a leader's term.
type Term struct {
	Number plan.Term
	Facts  uint64 // the number of facts before it
}

// keptTerms is how many terms are remembered. Leases from older terms are void.
const keptTerms = 1000

// New returns a state without any job.
func New() *State {
	return &State{jobs: map[plan.JobID]*Job{}, keys: map[keyOf]*Key{}}
}

// Key makes a submission idempotent. It belongs to one user, and outlives its job.
type Key struct {
	Name string
	User string
	Job  plan.JobID
	Gone plan.Time // when the job was forgotten; 0 until then
	// Temporary: the client generated the key itself, only so that it can safely repeat its call.
	Temporary bool
	// Identity and Complete describe the job once it is forgotten. A temporary key keeps no identity.
	Identity *workpb.JobIdentity
	Complete bool
}

// keyOf identifies a key.
type keyOf struct{ user, name string }

// Phase is where a job is in its life.
type Phase uint8

// The phases, numbered as in proto/.
const (
	PhaseNone       Phase = iota // no job
	PhasePlanning                // a worker makes the plan
	PhaseRunning                 // batches run
	PhaseCommitting              // results are moved into the output folder
	PhaseDone                    // everything is done
	PhaseFailed                  // the job failed
	PhaseCancelled               // the job was cancelled
)

// Over reports whether the job has ended.
func (p Phase) Over() bool { return p >= PhaseDone }

// Job is the durable state of a job.
type Job struct {
	ID          plan.JobID
	Key         string
	Settings    *facts.Settings
	Spec        []byte
	PlanOnly    bool
	Uploads     []byte // the files that its client uploads
	Uploading   bool   // some uploads, or the overflow, are not in the store yet
	Submitted   plan.Time
	Reopened    plan.Time   // when it was last retried; 0 for never
	Again       int         // how often it was retried after it was done
	Replanned   int         // how often it was retried before any batch had finished
	RestartedBy *pb.Failure // the failure that asked for wider column types; nil without a restart
	LostHolder  string      // the worker whose lost outputs made the job start again; may be empty
	// RestartedAt has the table snapshots that the plan used before a restart. The next plan uses the same
	// snapshots.
	RestartedAt []*workpb.LakeSnapshot
	Resumable   bool   // it failed or was cancelled, and has kept what a retry needs
	Numbered    uint32 // the highest batch number when it failed, was cancelled or started again
	// EarlierRetries is the value of Retries when the job was last reopened.
	EarlierRetries int64
	// Rested is the total time that the job has spent ended, waiting for a retry.
	Rested plan.Duration
	// Pauses is the time that the job has spent paused.
	Pauses    Pauses
	Basis     uint64 // the number of facts at the last retry, restart or round; leases with a lower basis are void
	Phase     Phase
	Paused    bool
	Ended     plan.Time    // 0 before the end
	Fault     *facts.Fault // why it failed, or was cancelled
	Plan      *workpb.Plan
	Fragments int           // the plan's original number of fragments
	Stages    []*Stage      // planning, then those of the plan
	Retries   int64         // attempts that failed, and were or will be tried again
	Repeats   int64         // like Retries, for display: counts each call, but not an item's last failure
	Skips     []*pb.Failure // workers' reports on the first unreadable records
	Breaks    []*pb.Failure // reports on the first records that failed a stage
	// Letters holds the dead letters, numbered by position. Broken marks the letters whose records made a stage
	// fail. Gone marks the letters that have since been retried.
	Letters      Stage
	Broken, Gone cut.Set
	// Commits lists the commits whose results are in the output. It is set only if a retry may have to repair the
	// output.
	Commits []*workpb.Commit
	// Before is set while dead letters are being retried.
	Before *Before
	// Suspended is the progress of a retry of dead letters that has failed. The next retry continues it.
	Suspended *Before
	// SupersededBy is a job whose result makes a retry of this one stale; 0 for none.
	SupersededBy plan.JobID
	Time         plan.SlotTime // the slot time spent on it
	// Read is the position up to which a read-once result was read. ReadOutputs counts those
	// outputs.
	Read        plan.Position
	ReadOutputs int64
	// Crashes counts the crashes of workers on which a batch of the job ran alone. A retry of the job
	// resets it, and so does a stream's checkpoint.
	Crashes uint32
	// Reading: a client is currently reading the result, the dead letters or the logs. LastRead is when Reading
	// last changed; 0 for never.
	Reading  bool
	LastRead plan.Time

	released  []Release
	spent     []Span
	planBytes int64 // see Planned
}

// Stage is the durable progress of a stage. Each position is done, leased or free.
type Stage struct {
	// Width is the number of positions: the total extent of the stage's fragments, the number of its partitions,
	// or 1.
	Width plan.Position
	// Weight is the stage's estimated part of the job's work, in bytes; 0 for a collecting stage.
	Weight int64
	// Dropped: the outputs were deleted after their last reader.
	Dropped bool
	// Held: some of its outputs were written to the disks of workers.
	Held bool
	// HandedOut is the position up to which any leader may have granted leases.
	HandedOut plan.Position
	// Done holds the finished ranges with their outputs. Neighbours with no or small outputs are
	// joined. A range without an output has nil.
	Done cut.Spans[*workpb.Output]
	// Apart: outputs are not joined, because a client or a consumer reads them as they are made.
	Apart bool
	// Growing: the stage's producer is incomplete, so Width may rise. Queue holds the producer's outputs that the
	// stage still needs, by the positions of their records.
	Growing bool
	Queue   cut.Spans[*workpb.Output]
	// Failed holds the unfinished ranges that have failed. They keep their bounds.
	Failed cut.Spans[Failure]
	// Started holds the leases of batches that may run only once, until their outcome is logged.
	Started cut.Spans[*facts.RangeStarted]
	// Front is the end of the finished prefix. Records counts the output records of that prefix.
	Front   plan.Position
	Records int64
	// Bytes is the total size of the outputs in Done.
	Bytes int64
	// Most caps the batch size after a batch ran out of memory; 0 is no cap. Largest is the size of
	// the largest finished batch.
	Most, Largest plan.Position

	// Aside holds the ranges that were set aside, and AsideSum their counters.
	Aside    cut.Set
	AsideSum *pb.Counters
	// Letters marks the job's dead letters that come from this stage.
	Letters cut.Set

	Sum     *pb.Counters // the sum over winning attempts; facts change Sum and AsideSum in place
	Batches int64
	Merges  int64
	Elapsed plan.Duration
	// EarlierBatches is the value of Batches at the job's last retry.
	EarlierBatches int64
	// PastRounds has the counts of an iteration's earlier rounds. The other counts cover only the current round.
	PastRounds Counts
}

// Span is a done range with its output.
type Span = cut.Span[*workpb.Output]

// Failure is the history of a failed range.
type Failure struct {
	Spent    uint32       // the number of attempts used
	Reported []plan.Fence // reported attempts that were spent or postponed a retry
	Class    plan.Class
	Detail   *pb.Failure // the first error that had any detail, unless plan.Replaces applies
	Isolated bool        // its worker crashed, so its next attempt runs alone
	Calls    uint32      // attempts in which every call for its only record failed
	// Postponed is the latest retry that its only record has waited for, or nil.
	Postponed *workpb.PostponedRetry
}

// Complete reports whether every position is done.
func (g *Stage) Complete() bool { return g.Done.Size == g.Width && !g.Growing }

// Term returns the highest term that began, 0 before the first.
func (s *State) Term() plan.Term {
	if len(s.Terms) == 0 {
		return 0
	}
	return s.Terms[len(s.Terms)-1].Number
}

// BasisIntact reports whether the facts that a lease depends on are in the log. A leader grants
// leases before their facts are durable, so a failover can lose them.
func (s *State) BasisIntact(f plan.Fence) bool {
	next, _ := slices.BinarySearchFunc(s.Terms, f.Term+1, func(t Term, n plan.Term) int { return cmp.Compare(t.Number, n) })
	if next == len(s.Terms) {
		return f.Basis <= s.Facts
	}
	return f.Basis <= s.Terms[next].Facts && (next > 0 || len(s.Terms) < keptTerms)
}

// Job returns a job, or nil if it is unknown.
func (s *State) Job(id plan.JobID) *Job { return s.jobs[id] }

// Key returns a user's submission key, or nil.
func (s *State) Key(user, name string) *Key { return s.keys[keyOf{user, name}] }

// HasCordoned reports whether a worker of that name gets no new leases.
func (s *State) HasCordoned(w plan.WorkerID) bool {
	_, found := slices.BinarySearch(s.Cordoned, w)
	return found
}

// StoredSpec names the object with the large fields of the job's submission. It is nil if Spec and
// Uploads are complete.
func (j *Job) StoredSpec() *workpb.Overflow {
	o := j.Settings.Overflow
	if o == nil {
		return nil
	}
	return &workpb.Overflow{Object: output.OverflowName(output.JobPrefix(uint64(j.ID)), o.Sha256), ObjectBytes: o.ObjectBytes, Sha256: o.Sha256}
}

// MaxBad returns how many bad records the job may set aside.
func (j *Job) MaxBad() jobspec.MaxBad {
	return jobspec.MaxBad{Records: j.Settings.MaxBad.GetRecords(), Share: j.Settings.MaxBad.GetShare()}
}

// mayRun reports whether a batch of the job can still run: the job is live, or a retry can continue
// it. Only then does it need its uploads and its whole plan.
func (j *Job) mayRun() bool { return !j.Phase.Over() || j.Resumable || j.Retriable() }

// Planned is about how much memory the job's plan takes, in bytes.
func (j *Job) Planned() int64 { return j.planBytes }

// setPlan replaces the job's plan. The plan may be nil. A job that can't run again keeps only the part of the plan
// that is needed for display.
func (j *Job) setPlan(p *workpb.Plan) {
	if p != nil && !j.mayRun() {
		p = forDisplay(p)
	}
	encoded := plan.Marshal(p)
	lists, _ := protolist.Bytes(encoded, p.ProtoReflect().Descriptor()) // the encoder writes each field once
	j.Plan, j.planBytes = p, int64(len(encoded))+lists
	if list := p.GetFileList(); list.GetLayout() != nil {
		j.planBytes += list.Files * cut.BytesPerFragment
	}
}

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

// StagePlan returns a stage's plan, or nil for the planning stage.
func (j *Job) StagePlan(stage int) *workpb.StagePlan {
	if stage == 0 {
		return nil
	}
	return j.Plan.Stages[stage-1]
}

// ResultStage returns the index of the stage whose outputs a client can read. It is 0 if the job
// has no plan, or writes its results elsewhere. It can change while MayReplan holds.
func (j *Job) ResultStage() int {
	if j.Plan == nil || j.PlanOnly {
		return 0
	}
	last := len(j.Plan.Stages)
	if s := j.Plan.Stages[last-1]; s.Commits || s.Cut.GetSerial() {
		return 0
	}
	return last
}

// Unordered reports whether a client gets a stage's outputs as soon as they are done. A LIMIT may discard
// outputs, and a query's order may be part of its answer.
func (j *Job) Unordered(stage int) bool {
	if !j.Settings.Unordered || stage == 0 || stage != j.ResultStage() {
		return false
	}
	s := j.StagePlan(stage)
	return plan.RunsUsersCode(s) && s.PrefixLimit == nil
}

// Result returns the stage whose outputs are the result, nil when there is none.
func (j *Job) Result() *Stage {
	if i := j.ResultStage(); i > 0 {
		return j.Stages[i]
	}
	return nil
}

// Checkpoint returns the last output of a serial stage, or nil. A job that replaces this one starts
// from it.
func (j *Job) Checkpoint() *workpb.Output {
	if j.Plan == nil || j.PlanOnly || !j.Plan.Stages[0].Cut.GetSerial() {
		return nil
	}
	done := j.Stages[1].Done.List
	if len(done) == 0 {
		return nil
	}
	return done[len(done)-1].Value
}

// Keeps reports what an ended job still needs in the store: its result or progress, and its dead
// letters.
func (j *Job) Keeps() (result, letters bool) {
	done := j.Phase == PhaseDone && j.ResultStage() > 0 || j.keepsScans()
	return j.Resumable || j.Suspended != nil || done || j.Checkpoint() != nil, len(j.Letters.Done.List) > 0
}

// keepsScans reports whether a done job keeps the outputs of its scans. A retry of its dead letters may need to
// read these outputs, or to combine them with new outputs.
func (j *Job) keepsScans() bool {
	if j.Phase != PhaseDone || !j.Retriable() {
		return false
	}
	return j.Combines() || j.retryFrom(j.Stages) > 1 || j.Feeds(1)
}

// keepsOutputs reports whether the store must still have a stage's outputs.
func (j *Job) keepsOutputs(stage int) bool {
	switch {
	case j.Stages[stage].Dropped:
		return false
	case !j.Phase.Over() || j.Resumable || j.Checkpoint() != nil: // the job, a retry or a successor continues from them
		return true
	case j.Phase == PhaseDone && j.AwaitsClient(stage):
		return true
	}
	return j.keepsScans() && (j.continues(stage) || stage <= j.retryFrom(j.Stages))
}

// NeedsUploads reports whether the job's uploads are complete, and a batch may still read them.
func (j *Job) NeedsUploads() bool { return !j.Uploading && j.mayRun() }

// Objects yields the objects in the store that a job still needs, except its uploads: its spec, its
// file list, its result, its dead letters, and the inputs of the stages that may still run.
func (j *Job) Objects() iter.Seq[*workpb.Output] {
	return func(yield func(*workpb.Output) bool) {
		needsSpec := j.NeedsUploads() || j.Plan != nil // a job with a plan can be shown and replayed
		if o := j.StoredSpec(); o != nil && needsSpec && !yield(&workpb.Output{Object: o.Object, ObjectBytes: o.ObjectBytes}) {
			return
		}
		if list := j.Plan.GetFileList(); list != nil && !yield(&workpb.Output{Object: list.Object, ObjectBytes: list.ObjectBytes}) {
			return
		}
		for _, x := range j.Letters.Done.List {
			if x.Value.GetObject() != "" && !yield(x.Value) {
				return
			}
		}
		for i, g := range slices.Concat(j.Stages, j.Suspended.stages()) {
			if i < len(j.Stages) && !j.keepsOutputs(i) {
				continue
			}
			for _, x := range g.Queue.List {
				if x.Value.GetObject() != "" && !yield(x.Value) {
					return
				}
			}
			for _, x := range g.Done.List {
				consumed := i == j.ResultStage() && x.To <= j.Read
				isStored := x.Value.GetObject() != "" && x.Value.Holder == nil
				if isStored && !consumed && !yield(x.Value) {
					return
				}
			}
		}
	}
}
