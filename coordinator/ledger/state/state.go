// Package state is the durable part of the ledger. Facts change the state in the same way on every replica that reads
// the log. The package checks that each fact is consistent with the state, and makes no scheduling decisions.
//
// A State contains jobs, and a Job contains stages. A Stage divides its input into positions, and records which ranges
// of positions are done or have failed. Ordinary leases are not part of the state. Start reading at State.Apply.
//
// This package is not part of the public API, and makes no compatibility promise.
package state

import (
	"cmp"
	"iter"
	"slices"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/jobspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// State is the result of all facts so far. A snapshot stores every exported field of State and of the types within
// it: see snapshot.go and snapshot_decode.go.
type State struct {
	FactCount      uint64      // the number of facts applied
	Terms          []TermStart // the latest terms, ascending
	LastJobID      model.JobID
	Jobs           []*Job           // sorted by ID
	SubmissionKeys []*SubmissionKey // submission keys, sorted by job
	// CordonedWorkers lists the workers that get no new leases. KnownWorkers lists the workers that have attached, and
	// may return with leases. Both lists are sorted.
	CordonedWorkers, KnownWorkers []model.WorkerID
	// BannedCredentials lists the names of the certificates and tokens that coordinators refuse. It is sorted.
	BannedCredentials []string
	// WorkerCertificates lists the KnownWorkers that have a certificate, sorted by name.
	WorkerCertificates []WorkerCertificate
	// ClockSkew is how far the wall clock is ahead of the ledger's time, as measured at SkewMeasuredAt.
	ClockSkew      model.Duration
	SkewMeasuredAt model.Time
	LeaderLiveness LeaderLiveness

	jobsByID map[model.JobID]*Job
	keysByID map[submissionKeyID]*SubmissionKey
}

// LeaderLiveness is what the leader records for package election.
type LeaderLiveness struct {
	HasStandby   bool // the cluster has a second coordinator, so the leader writes heartbeats
	LacksWorkers bool // the leader hears no worker; always false without a standby
}

// TermStart marks the start of a leader's term.
type TermStart struct {
	Number      model.Term
	FactsBefore uint64 // the number of facts before the term began
}

// maxRetainedTerms is how many terms are remembered. Leases from older terms are void.
const maxRetainedTerms = 1000

// New returns a state without any job.
func New() *State {
	return &State{jobsByID: map[model.JobID]*Job{}, keysByID: map[submissionKeyID]*SubmissionKey{}}
}

// SubmissionKey makes a job's submission idempotent. A key belongs to one user, and is kept after its job has been
// forgotten.
type SubmissionKey struct {
	Name           string
	User           string
	Job            model.JobID
	JobForgottenAt model.Time // when the job was forgotten; 0 until then
	// IsTemporary means that the user didn't choose the key. The client generated it, so that the client can safely
	// repeat its call.
	IsTemporary bool
	// RequestID and RequestHash are those of the job's first Settings, so no retry changes them. Older logs lack them.
	RequestID   string
	RequestHash uint64
	// JobIdentity and JobSucceeded describe the job after the ledger has forgotten it. JobIdentity stays nil for a
	// temporary key.
	JobIdentity  *workpb.JobIdentity
	JobSucceeded bool
}

// submissionKeyID identifies a key.
type submissionKeyID struct{ user, name string }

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

// HasEnded reports whether the job has ended.
func (p Phase) HasEnded() bool { return p >= PhaseDone }

// Job is the durable state of a job.
type Job struct {
	ID             model.JobID
	SubmissionKey  string
	Settings       *facts.JobSettings
	EncodedSpec    []byte
	PlanOnly       bool
	EncodedUploads []byte // the files that its client uploads
	// AwaitsUploads means that some uploads, or the large fields of the spec, are not in the store yet.
	AwaitsUploads bool

	SubmittedAt           model.Time
	ReopenedAt            model.Time // when it was last retried; 0 for never
	DeadLetterRetryCount  int        // how often it was retried after it was done
	RetryFromScratchCount int        // how often it was retried before any batch had finished
	// TypeWideningFailure is the failure that made the job restart with wider column types, or nil.
	TypeWideningFailure   *pb.Failure
	LastLostShuffleServer string // the last worker whose lost outputs made the job start again; may be empty
	ShuffleLossRestarts   uint32 // how often the job has started again after losing both copies of an output
	// PinnedTableSnapshots has the table snapshots that the job read before it restarted. The new plan reads the same
	// snapshots.
	PinnedTableSnapshots []*workpb.LakeSnapshot
	// IsResumable means that the job failed or was cancelled, and has kept the data that a retry needs.
	IsResumable bool
	// LastBatchNumber is the highest batch number at the time the job failed, was cancelled or restarted. The next run
	// continues from this number.
	LastBatchNumber uint32
	// RetriesBeforeReopen is the value of RetriedAttempts when the job was last reopened.
	RetriesBeforeReopen int64
	// TimeAwaitingRetry is the total time between each end of the job and the retry that followed.
	TimeAwaitingRetry model.Duration
	// PauseClock is the time that the job has spent paused.
	PauseClock PauseClock
	// RequiredFacts is the number of facts in the log at the job's latest retry, restart or new round. Leases with
	// fewer required facts are void.
	RequiredFacts uint64

	Phase           Phase
	IsPaused        bool
	EndedAt         model.Time        // 0 before the end
	Failure         *facts.JobFailure // why it failed, or was cancelled
	Plan            *workpb.Plan
	FragmentCount   int      // the plan's original number of fragments
	Stages          []*Stage // the planning stage, followed by the stages of the plan
	RetriedAttempts int64    // attempts that failed, and were or will be tried again
	// UserVisibleRetries is the number of retries that users see. Unlike RetriedAttempts, it counts each retried call
	// and each lost lease. It doesn't count the last failure of a batch or call that was given up.
	UserVisibleRetries int64

	SkippedRecordReports []*pb.Failure // workers' reports on the first unreadable records
	FailedRecordReports  []*pb.Failure // reports on the first records that made a stage fail
	// DeadLetters holds the job's dead letters. It is a Stage in which each position is one dead letter.
	DeadLetters Stage
	// FailedRecordDeadLetters is the set of dead letters whose records made a stage fail.
	FailedRecordDeadLetters batching.PositionSet
	// RetriedDeadLetters is the set of dead letters that have since been retried.
	RetriedDeadLetters batching.PositionSet
	// OutputCommits lists the commits whose results are in the output. It is set only if a retry may have to repair the
	// output.
	OutputCommits []*workpb.Commit
	// ProgressBeforeRetry holds the job's earlier state while its dead letters are being retried. Otherwise it is nil.
	ProgressBeforeRetry *SavedProgress
	// SuspendedRetry holds the progress of a failed retry of dead letters. The next retry continues from there.
	SuspendedRetry *SavedProgress
	// SupersededBy is the ID of another job whose commit has made a retry of this job stale, or 0.
	SupersededBy model.JobID

	SlotTime model.SlotTime // the slot time that the job has used
	// ResultReadPosition and ResultOutputsRead apply to a result that can be read only once. ResultReadPosition is the
	// position up to which the client has read. ResultOutputsRead is the number of outputs that it has read.
	ResultReadPosition model.Position
	ResultOutputsRead  int64
	// WorkerCrashCount counts how often a worker has crashed while it ran a batch of this job and nothing else. The
	// count is reset when the job is retried, and when a stream writes a checkpoint.
	WorkerCrashCount uint32
	// HasReaders means that a client is currently reading the result, the dead letters or the logs. ReadersChangedAt is
	// when HasReaders last changed, or 0 if it never has.
	HasReaders       bool
	ReadersChangedAt model.Time

	lastDroppedOutputs  []DroppedOutputs
	lastConsumedOutputs []OutputSpan
	planBytes           int64 // the estimated memory use of Plan, in bytes
}

// Stage is the durable progress of a stage. Each position is done, leased or free.
type Stage struct {
	// PositionCount is the number of positions in the stage. Depending on the kind of stage, it is the total extent of
	// the fragments, the number of input records, the number of partitions, or 1.
	PositionCount model.Position
	// ProgressWeight is the stage's estimated part of the job's work, in bytes; 0 for a collecting stage.
	ProgressWeight int64
	// OutputsDropped means that the stage's outputs were deleted after their last reader finished.
	OutputsDropped bool
	// HasLocalOutputs means that some of the stage's outputs were written to the disks of workers instead of the store.
	HasLocalOutputs bool
	// LeaseHighWater is an upper bound for leases: no leader has leased a position beyond it.
	LeaseHighWater model.Position
	// DoneRanges holds the finished ranges with their outputs. Neighbouring ranges are joined if their outputs are
	// small or absent. The value of a range without output is nil.
	DoneRanges batching.Spans[*workpb.Output]
	// KeepsOutputsSeparate means that the stage's outputs must not be joined, because a client or a consumer reads each
	// output as soon as it is made.
	KeepsOutputsSeparate bool
	// InputStillGrowing means that the stage is a consumer in a pipeline whose producer is not complete, so that
	// PositionCount may still increase.
	InputStillGrowing bool
	// InputQueue holds the producer's outputs that a consumer still needs, indexed by the positions of their records.
	InputQueue batching.Spans[*workpb.Output]

	// FailedRanges holds the unfinished ranges that have failed. Such a range is retried with the same bounds.
	FailedRanges batching.Spans[RangeFailure]
	// AtMostOnceStarts records the leases of batches that must not run twice. An entry stays until the batch's outcome
	// is logged.
	AtMostOnceStarts batching.Spans[*facts.RangeStarted]
	// DonePrefixEnd is the position up to which all positions are done. DonePrefixRecords counts the output records
	// before it.
	DonePrefixEnd     model.Position
	DonePrefixRecords int64
	// OutputBytes is the total size of the outputs in DoneRanges.
	OutputBytes int64
	// MaxBatchPositions caps the batch size after a batch ran out of memory; 0 is no cap. LargestBatchPositions is the
	// size of the largest finished batch.
	MaxBatchPositions, LargestBatchPositions model.Position

	// DeadLetteredRanges holds the ranges that were dead-lettered. DeadLetterCounters is the sum of the counters of
	// these ranges.
	DeadLetteredRanges batching.PositionSet
	DeadLetterCounters *pb.Counters
	// ExemptBadRecords counts the items in DeadLetteredRanges that count against no limit; see
	// Job.IsExemptFromBadRecordLimit.
	ExemptBadRecords int64
	// DeadLetterPositions holds the positions in Job.DeadLetters of the dead letters that come from this stage.
	DeadLetterPositions batching.PositionSet

	// Counters adds up the counters of the accepted attempts. Facts modify Counters and DeadLetterCounters in place.
	Counters       *pb.Counters
	BatchCount     int64
	MergeCount     int64
	TotalBatchTime model.Duration
	// BatchCountBeforeRetry is the value of BatchCount at the job's last retry.
	BatchCountBeforeRetry int64
	// PastRoundTotals has the stage's counts from the earlier rounds of an iteration. All other counts in Stage cover
	// only the current round.
	PastRoundTotals StageTotals
}

// OutputSpan is a done range with its output.
type OutputSpan = batching.Span[*workpb.Output]

// The values of RangeFailure.ExtraAttemptState.
const (
	ExtraAttemptGranted = 1 // the item has been granted its extra attempt
	NoAttemptLeft       = 2 // the item may not start again
)

// RangeFailure is the history of a failed range.
type RangeFailure struct {
	AttemptsUsed uint32 // the number of attempts used
	// LoggedFences identifies the attempts whose reports are already logged: each of them used up an attempt, or
	// postponed a retry.
	LoggedFences []model.Fence
	Class        model.OutcomeClass
	// Detail is the first error that came with details. A later error may replace it; see model.ShouldReplaceFailure.
	Detail         *pb.Failure
	NeedsIsolation bool // its worker crashed, so its next attempt runs alone
	// ExtraAttemptState is ExtraAttemptGranted or NoAttemptLeft if the range is one item that has used up its retries,
	// and 0 otherwise.
	ExtraAttemptState uint32
	// HostToAvoid is the host that the range's extra attempt should avoid. It is empty unless that attempt has been
	// granted.
	HostToAvoid string
	// PostponedRetry applies to a range with a single record. It describes the latest retry of that record that a
	// worker has left to a later lease, or is nil.
	PostponedRetry *workpb.PostponedRetry
}

// IsComplete reports whether every position is done.
func (stage *Stage) IsComplete() bool {
	return stage.DoneRanges.PositionCount == stage.PositionCount && !stage.InputStillGrowing
}

// CurrentTerm returns the latest term that has begun, or 0 if no term has begun.
func (s *State) CurrentTerm() model.Term {
	if len(s.Terms) == 0 {
		return 0
	}
	return s.Terms[len(s.Terms)-1].Number
}

// HasRequiredFacts reports whether the facts that a lease depends on are in the log. A leader grants
// leases before their facts are durable, so a failover can lose them.
func (s *State) HasRequiredFacts(f model.Fence) bool {
	// Find the term that followed the lease's term.
	next, _ := slices.BinarySearchFunc(s.Terms, f.Term+1, func(t TermStart, n model.Term) int { return cmp.Compare(t.Number, n) })
	if next == len(s.Terms) {
		return f.RequiredFacts <= s.FactCount
	}

	isTermForgotten := next == 0 && len(s.Terms) >= maxRetainedTerms
	return !isTermForgotten && f.RequiredFacts <= s.Terms[next].FactsBefore
}

// Job returns a job, or nil if it is unknown.
func (s *State) Job(id model.JobID) *Job { return s.jobsByID[id] }

// SubmissionKey returns a user's submission key, or nil.
func (s *State) SubmissionKey(user, name string) *SubmissionKey {
	return s.keysByID[submissionKeyID{user, name}]
}

// IsCordoned reports whether the named worker is cordoned, which means that it gets no new leases.
func (s *State) IsCordoned(w model.WorkerID) bool {
	_, found := slices.BinarySearch(s.CordonedWorkers, w)
	return found
}

// SpecOverflow returns a reference to the object that holds the large fields of the job's submission. It returns nil
// if there is no such object, because EncodedSpec and EncodedUploads hold everything.
func (job *Job) SpecOverflow() *workpb.OverflowObject {
	o := job.Settings.SpecOverflow
	if o == nil {
		return nil
	}
	return &workpb.OverflowObject{
		Object:      output.OverflowName(output.JobPrefix(uint64(job.ID)), o.Sha256),
		ObjectBytes: o.ObjectBytes,
		Sha256:      o.Sha256,
	}
}

// BadRecordLimit returns how many bad records the job may dead-letter.
func (job *Job) BadRecordLimit() jobspec.MaxBad {
	return jobspec.MaxBad{Records: job.Settings.MaxBad.GetMaxRecords(), Share: job.Settings.MaxBad.GetFraction()}
}

// mayStillRun reports whether a batch of the job can still run, because the job is live or a retry can continue it.
// Once this is false, the job no longer needs its uploads or its full plan.
func (job *Job) mayStillRun() bool {
	return !job.Phase.HasEnded() || job.IsResumable || job.CanRetryDeadLetters()
}

// PlanMemoryBytes estimates how much memory the job's plan takes, in bytes.
func (job *Job) PlanMemoryBytes() int64 { return job.planBytes }

// setPlan replaces the job's plan. The plan may be nil. A job that can't run again keeps only the part of the plan
// that is needed for display.
func (job *Job) setPlan(p *workpb.Plan) {
	// A job with failed items keeps its whole plan, from which failedItemBounds computes their indexes.
	if p != nil && !job.mayStillRun() && !job.hasDeadLetteredItems() {
		p = trimPlanForDisplay(p)
	}

	encoded := model.MustMarshal(p)
	// The error can be ignored: the plan was just encoded, and the encoder writes each field only once.
	listBytes, _ := rawproto.EstimateDecodedListBytes(encoded, p.ProtoReflect().Descriptor())
	job.Plan = p
	job.planBytes = int64(len(encoded)) + listBytes
	if list := p.GetFileList(); list.GetLayout() != nil {
		job.planBytes += list.Files * batching.LayoutBytesPerFragment
	}
}

// FirstIncompleteStage returns the index of the first incomplete stage, and that stage. The stage is nil if all stages
// are complete.
func (job *Job) FirstIncompleteStage() (int, *Stage) {
	for i, stage := range job.Stages {
		if !stage.IsComplete() {
			return i, stage
		}
	}
	return len(job.Stages), nil
}

// StagePlan returns a stage's plan, or nil for the planning stage.
func (job *Job) StagePlan(index int) *workpb.StagePlan {
	if index == 0 {
		return nil
	}
	return job.Plan.Stages[index-1]
}

// ResultStageIndex returns the index of the stage whose outputs a client can read. It returns 0 if the job has no plan,
// or writes its results elsewhere. The index can change as long as MayReplan returns true.
func (job *Job) ResultStageIndex() int {
	if job.Plan == nil || job.PlanOnly {
		return 0
	}
	last := len(job.Plan.Stages)
	if s := job.Plan.Stages[last-1]; s.Commits || s.Cut.GetSerial() {
		return 0
	}
	return last
}

// DeliversUnordered reports whether a client gets a stage's outputs in the order in which they finish. This is never
// the case with a LIMIT, which may discard outputs. Nor is it the case for a query, whose order may be part of its
// answer.
func (job *Job) DeliversUnordered(index int) bool {
	if !job.Settings.Unordered || index == 0 || index != job.ResultStageIndex() {
		return false
	}
	s := job.StagePlan(index)
	return model.RunsUserCode(s) && s.PrefixLimit == nil
}

// ResultStage returns the stage whose outputs are the result, nil when there is none.
func (job *Job) ResultStage() *Stage {
	if i := job.ResultStageIndex(); i > 0 {
		return job.Stages[i]
	}
	return nil
}

// LatestCheckpoint returns a stream's latest checkpoint, which is the last output of its stage. It returns nil if there
// is none. A job that replaces this job starts from the checkpoint.
func (job *Job) LatestCheckpoint() *workpb.Output {
	if job.Plan == nil || job.PlanOnly || !job.Plan.Stages[0].Cut.GetSerial() {
		return nil
	}
	done := job.Stages[1].DoneRanges.List
	if len(done) == 0 {
		return nil
	}
	return done[len(done)-1].Value
}

// NeedsResultOrDeadLetters reports which objects an ended job still needs in the store. The first value is true if the
// job needs its result or its progress. The second value is true if it has dead letters.
func (job *Job) NeedsResultOrDeadLetters() (result, deadLetters bool) {
	hasResult := job.Phase == PhaseDone && job.ResultStageIndex() > 0 || job.needsScanOutputs()
	hasProgress := job.IsResumable || job.SuspendedRetry != nil || job.LatestCheckpoint() != nil
	return hasResult || hasProgress, len(job.DeadLetters.DoneRanges.List) > 0
}

// needsScanOutputs reports whether a done job keeps the outputs of its scans. A retry of its dead letters may need to
// read these outputs, or to combine them with new outputs.
func (job *Job) needsScanOutputs() bool {
	if job.Phase != PhaseDone || !job.CanRetryDeadLetters() {
		return false
	}
	return job.RetryCombinesBatches() || job.firstRetryStage(job.Stages) > 1 || job.IsPipelineProducer(1)
}

// needsStageOutputs reports whether the store must still have a stage's outputs.
func (job *Job) needsStageOutputs(index int) bool {
	switch {
	case job.Stages[index].OutputsDropped:
		return false
	case !job.Phase.HasEnded() || job.IsResumable || job.LatestCheckpoint() != nil:
		return true // this job, a retry or a successor may still read the outputs
	case job.Phase == PhaseDone && job.KeepsOutputsForClient(index):
		return true
	}
	return job.needsScanOutputs() && (job.retryMayReuseBatches(index) || index <= job.firstRetryStage(job.Stages))
}

// NeedsUploads reports whether the job's uploads are complete, and a batch may still read them.
func (job *Job) NeedsUploads() bool { return !job.AwaitsUploads && job.mayStillRun() }

// NeededObjects yields the objects in the store that a job still needs: its spec, its file list, its result, its dead
// letters, and the inputs of the stages that may still run. It doesn't yield the job's uploads.
func (job *Job) NeededObjects() iter.Seq[*workpb.Output] {
	return func(yield func(*workpb.Output) bool) {
		// Any job with a plan keeps its spec, because the job can still be shown and replayed.
		needsSpec := job.NeedsUploads() || job.Plan != nil
		if o := job.SpecOverflow(); o != nil && needsSpec && !yield(&workpb.Output{Object: o.Object, ObjectBytes: o.ObjectBytes}) {
			return
		}
		if list := job.Plan.GetFileList(); list != nil && !yield(&workpb.Output{Object: list.Object, ObjectBytes: list.ObjectBytes}) {
			return
		}

		for _, x := range job.DeadLetters.DoneRanges.List {
			if x.Value.GetObject() != "" && !yield(x.Value) {
				return
			}
		}

		for i, stage := range slices.Concat(job.Stages, job.SuspendedRetry.stagesOrNil()) {
			if i < len(job.Stages) && !job.needsStageOutputs(i) {
				continue
			}
			for _, x := range stage.InputQueue.List {
				if x.Value.GetObject() != "" && !yield(x.Value) {
					return
				}
			}
			for _, x := range stage.DoneRanges.List {
				consumed := i == job.ResultStageIndex() && x.To <= job.ResultReadPosition
				isStored := x.Value.GetObject() != "" && x.Value.ShuffleServer == nil
				if isStored && !consumed && !yield(x.Value) {
					return
				}
			}
		}
	}
}

// StoredBytes returns the total size of the job's NeededObjects.
func (job *Job) StoredBytes() (n int64) {
	for o := range job.NeededObjects() {
		n += o.GetObjectBytes()
	}
	return n
}
