package state

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/rawproto"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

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
	LastRetriedAt         model.Time // when it was last retried; 0 for never
	DeadLetterRetryCount  int        // how often it was retried after it was done
	RetryFromScratchCount int        // how often it was retried before any batch had finished
	// FailureRequiringWiderTypes is the failure that made the job restart with wider column types, or nil.
	FailureRequiringWiderTypes *pb.Failure
	LastLostShuffleServer      string // the last worker whose lost outputs made the job start again; may be empty
	ShuffleLossRestarts        uint32 // how often the job has started again after losing both copies of an output
	// PinnedTableSnapshots has the table snapshots that the job read before it restarted. The new plan reads the same
	// snapshots.
	PinnedTableSnapshots []*workpb.LakeSnapshot
	// IsResumable means that the job failed or was cancelled, and has kept the data that a retry needs.
	IsResumable bool
	// LastBatchNumber is the highest batch number at the time the job failed, was cancelled or restarted. The next run
	// continues from this number.
	LastBatchNumber uint32
	// RetriedAttemptsAtJobRetry is the value of RetriedAttempts when the job was last retried.
	RetriedAttemptsAtJobRetry int64
	// TimeAwaitingRetry is the total time between each end of the job and the retry that followed.
	TimeAwaitingRetry model.Duration
	// PauseClock is the time that the job has spent paused.
	PauseClock PauseClock
	// LastActiveAt is when the job last finished a batch, was resumed or got a new leader. Outages has the periods
	// between such a time and the start of the next term.
	LastActiveAt model.Time
	Outages      Outages
	// FactCountAtLastReset is the number of facts in the log at the job's latest retry, restart or new round. Leases
	// with fewer required facts are void.
	FactCountAtLastReset uint64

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
	// SpansTerms means that a new term began while the job was live. Leases are not logged, so the job may have repeated
	// work that no counter includes.
	SpansTerms bool
	// Warnings report that the job's workers see different files.
	Warnings []*pb.Note

	UnreadableRecordReports []*pb.Failure // workers' reports on the first unreadable records
	FailedRecordReports     []*pb.Failure // reports on the first records that made a stage fail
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
	// FailedRetryProgress holds the progress of a failed retry of dead letters. The next retry continues from there.
	FailedRetryProgress *SavedProgress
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
	// HasReadingClients means that a client is currently reading the result, the dead letters or the logs.
	// ReadingClientsChangedAt is when HasReadingClients last changed, or 0 if it never has.
	HasReadingClients       bool
	ReadingClientsChangedAt model.Time
	// IsReaderWaitOver means that the job's latest run no longer waits for a reader. See AwaitsReader.
	IsReaderWaitOver bool
	// WasLeftUnread means that nobody had read the job's result when its default retention passed.
	WasLeftUnread bool

	// FactCountAtDriverChange is the number of facts in the log when a stream last got a new driver. Drivers' leases with
	// fewer required facts are void.
	FactCountAtDriverChange uint64
	// StreamInput holds the appended input that no checkpoint covers yet, and StreamResults the unconfirmed results.
	StreamInput, StreamResults StreamQueue
	Producers                  []*facts.Producer // the producers that have appended, sorted by name
	HasInputEnded              bool              // a producer has ended the input

	lastDroppedOutputs  []DroppedOutputs
	lastConsumedOutputs []OutputSpan
	planBytes           int64 // the estimated memory use of Plan, in bytes
}

// LargeSpecFieldsObject returns a reference to the object that holds the large fields of the job's submission. It
// returns nil if there is no such object, because EncodedSpec and EncodedUploads hold everything.
func (job *Job) LargeSpecFieldsObject() *workpb.OverflowObject {
	o := job.Settings.SpecOverflow
	if o == nil {
		return nil
	}
	return &workpb.OverflowObject{
		Object:      jobdata.OverflowName(jobdata.JobPrefix(uint64(job.ID)), o.Sha256),
		ObjectBytes: o.ObjectBytes,
		Sha256:      o.Sha256,
	}
}

// mayStillRun reports whether a batch of the job can still run, because the job is live or a retry can continue it.
// Once this is false, the job no longer needs its uploads or its full plan.
func (job *Job) mayStillRun() bool {
	return !job.Phase.HasEnded() || job.IsResumable || job.CanRetryDeadLetters()
}

// AwaitsReader reports whether a client has yet to read the job's outcome, which is either its whole result or its
// failure. It is false once the job was cancelled, or its default retention has passed. A stream instead awaits its
// reader until it has ended, and all of its results are confirmed.
func (job *Job) AwaitsReader() bool { return job.Settings.AwaitsReader && !job.IsReaderWaitOver }

// HasUnreadResult reports whether the job is done, and no client has read its whole result within its default retention.
func (job *Job) HasUnreadResult() bool {
	return job.Phase == PhaseDone && job.AwaitsReader() || job.WasLeftUnread
}

// PlanMemoryBytes estimates how much memory the job's plan takes, in bytes.
func (job *Job) PlanMemoryBytes() int64 { return job.planBytes }

// setPlan replaces the job's plan. The plan may be nil. A job that can't run again keeps only the part of the plan
// that is needed for display.
func (job *Job) setPlan(p *workpb.Plan) {
	// A job with failed items keeps its whole plan, from which failedItemRangeBounds computes their indexes.
	if p != nil && !job.mayStillRun() && !job.hasDeadLetteredItems() {
		p = trimPlanForDisplay(p)
	}

	encoded := model.MustMarshal(p)
	// The error can be ignored: the plan was just encoded, and the encoder writes each field only once.
	listBytes, _ := rawproto.EstimateRepeatedFieldMemory(encoded, p.ProtoReflect().Descriptor())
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

// DeliversOutputsUnordered reports whether a client gets a stage's outputs in the order in which they finish. This is
// never the case with a LIMIT, which may discard outputs. Nor is it the case for a query, whose order may be part of
// its answer.
func (job *Job) DeliversOutputsUnordered(index int) bool {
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

// RunStartedAt is when a job was submitted, or last retried.
func (job *Job) RunStartedAt() model.Time { return max(job.SubmittedAt, job.LastRetriedAt) }

// ClientVisibleState returns the job's state as clients see it. It can differ from the phase: a job in PhaseDone has a
// result, but may be shown as partial, failed or cancelled.
func (job *Job) ClientVisibleState() pb.JobState {
	switch {
	case job.WasRetryRolledBack() && job.Failure.Class == model.ClassCancelled:
		return pb.JobState_JOB_STATE_CANCELLED
	case job.WasRetryRolledBack():
		return pb.JobState_JOB_STATE_FAILED
	case job.Phase == PhaseDone && (job.HasBadRecords() || job.HasSkippedInput()):
		return pb.JobState_JOB_STATE_PARTIAL
	}
	return pb.JobState(job.Phase)
}
