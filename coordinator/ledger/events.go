package ledger

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/resources"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Event is an input to the ledger. It is one of the types in this file, passed to [Ledger.Step] by value. The
// ledger keeps the protobuf messages that an event contains, and may modify an outcome before logging it. So the
// shell must check the messages' size limits before the step, and must not modify the messages afterwards.
type Event any

// Events from clients.
type (
	// JobSubmitted reports that a client submitted a job.
	JobSubmitted struct {
		// Key makes the submission idempotent, unless it is empty. If the key is in use, the response names its
		// job, and the shell decides whether that is the same job.
		Key string
		// IsTemporaryKey is set if the client generated Key itself, only so that it can safely repeat its call.
		IsTemporaryKey bool
		Settings       *facts.JobSettings
		// Spec is the job as its user wrote it. Equal jobs have equal bytes.
		Spec     []byte
		PlanOnly bool
		// FirstStepNeeds has the cores and the memory that the job's first step asks for.
		FirstStepNeeds resources.Totals
		// Shape is equal for jobs that can use each other's plan. It is empty if the job needs its own; see job_shapes.go.
		Shape jobspec.Shape
		// Uploads is the encoded list of files that the client will upload, if any. The job gets no
		// lease until they have arrived.
		Uploads []byte
		// RetryFirst is set if an unfinished earlier job should be continued first (see
		// State.FindResumableJobForBookmark). It is the request to retry that job.
		RetryFirst *JobRetried
		// WaitsForJob is set if a SubmissionWaitBegan will follow.
		WaitsForJob bool
	}
	// SubmissionWaitBegan reports that an accepted submission waits for its job, which may have ended or be forgotten.
	// Unless the wait is abandoned, an AnswerWaitingSubmissions follows. User and Key are those of the submission.
	SubmissionWaitBegan struct {
		Job       model.JobID
		User, Key string
	}
	// SubmissionWaitAbandoned reports that an unanswered submission no longer waits for its job.
	SubmissionWaitAbandoned struct{ Job model.JobID }
	// UploadProgressed reports that a client is uploading files of a job.
	UploadProgressed struct{ Job model.JobID }
	// FilesUploaded reports that a client has uploaded all files of a job.
	FilesUploaded struct{ Job model.JobID }
	// JobCancelled reports that a client cancelled a job.
	JobCancelled struct {
		Job    model.JobID
		Reason string
	}
	// JobPaused reports that a client paused or resumed a job.
	JobPaused struct {
		Job    model.JobID
		Paused bool
	}
	// JobUpdated reports that a client changed the limits of a running job.
	JobUpdated struct {
		Job      model.JobID
		Revision *facts.JobRevision
	}
	// JobRemoved reports that a client asked to delete an ended job and its result.
	JobRemoved struct{ Job model.JobID }
	// DeadLettersDropped reports that a client asked to delete a job's dead letters.
	DeadLettersDropped struct{ Job model.JobID }
	// JobRetried reports that a client wants an ended job to continue.
	JobRetried struct {
		Job model.JobID
		// The remaining fields have the same meaning as in facts.JobReopened.
		Revision           *facts.JobRevision
		DiscardFailedRetry bool
		RequestID          string
		RequestHash        uint64
	}
	// ReaderOpened reports that a client began to read a job's result, dead letters or logs.
	ReaderOpened struct{ Job model.JobID }
	// ReaderClosed reports that a client's read of a job's result, dead letters or logs has ended or broken off.
	ReaderClosed struct {
		Job model.JobID
		// HasReadOutcome means that the client was sent the job's current result up to its end, or the job's failure.
		HasReadOutcome bool
	}
	// ResultSent reports that a read-once result was sent to its client up to a position.
	ResultSent struct {
		Job model.JobID
		To  model.Position
	}
	// ResultConsumed reports that a client has received a read-once result up to a position, which is the end of a
	// finished range.
	ResultConsumed struct {
		Job model.JobID
		To  model.Position
	}
)

// Requests that concern a stream's queues; see stream_queues.go. Data is an output with one batch, and Output.Bytes is
// the size of its content.
type (
	// AppendRequested reports that a producer wants to add to a stream's input, or to end it.
	AppendRequested struct {
		Job      model.JobID
		From     int64           // the position that the producer believes it has
		Producer *facts.Producer // the producer's state after the append
		HasData  bool
		Data     *workpb.Output // nil without HasData
		IsLast   bool
	}
	// CommitRequested reports that a stream's driver wants to commit results. Fence and Range identify its lease.
	CommitRequested struct {
		Fence  model.Fence
		Range  model.Range
		Number uint64 // one more than the number of the last commit that the driver knows
		Data   *workpb.Output
		// OffsetsBase is nil if the last commit's base remains.
		OffsetsHead, OffsetsBase []byte
	}
	// ResultsConfirmed reports that a client has saved a stream's results up to a position.
	ResultsConfirmed struct {
		Job      model.JobID
		Position model.Position
	}
)

// OutputSpilled reports that the shell has written the object that a [SpillOutputs] order asked for.
type OutputSpilled struct {
	Range  model.Range
	Object string
	Data   []byte // the object's content
}

// Events from operators.
type (
	// WorkersCordoned reports that an operator stopped or resumed new leases for workers.
	WorkersCordoned struct {
		Workers  []model.WorkerID
		Groups   []*facts.GroupCordon
		Cordoned bool
	}
	// PoolReported carries a pool's state, or announces that the pool is shutting down.
	PoolReported struct {
		Pool           *pb.Pool
		IsShuttingDown bool
	}
	// PoolScaled reports that an operator requested a new range for a pool. An unknown pool is ignored.
	PoolScaled struct {
		Pool  string
		Range *pb.PoolRange
	}
	// LivenessChanged reports that the leader has gained or lost its standbys or its workers.
	LivenessChanged struct{ state.LeaderLiveness }
	// NameBanned reports that an operator banned a name, or lifted the ban.
	NameBanned struct {
		Name   string
		Banned bool
	}
	// WorkerDrainRequested reports that an operator asked workers to return their queued leases, finish the running
	// ones within a time, and leave. Detached workers are ignored.
	WorkerDrainRequested struct {
		Workers []model.WorkerID
		Timeout model.Duration // model.Forever for no deadline
	}
)

// Events about a worker's connection and liveness.
type (
	// WorkerAttached reports that a worker opened a session, and lists the leases that the worker holds.
	WorkerAttached struct {
		workers.Hello
		// CertificateName is the name in the worker's certificate; empty without TLS.
		CertificateName string
		// Leases are the leases that are running or queued on the worker. A lease that has an entry in Outcomes is
		// not listed here.
		Leases []*workpb.HeldLease
		// Outcomes are the worker's unacknowledged outcomes.
		Outcomes []*workpb.Outcome
	}
	// SessionLost reports that a session broke or fell silent.
	SessionLost struct {
		Worker  model.WorkerID
		Session model.SessionID
	}
	// WorkerPortClosed reports that a worker's session broke, and its address then refused a connection. These two
	// facts prove that the worker is dead.
	WorkerPortClosed struct {
		Worker  model.WorkerID
		Session model.SessionID // the session that broke
	}
	// GossipStateChanged reports that gossip changed the state of a worker's process. The shell reports every change,
	// in order. When it creates a new ledger, it reports all current states.
	GossipStateChanged struct {
		Worker      model.WorkerID
		Incarnation uint64
		State       pb.GossipState
	}
)

// Messages in a worker's session.
type (
	// HeartbeatReceived reports that a worker is alive. The heartbeat renews all leases of the session.
	HeartbeatReceived struct {
		Worker   model.WorkerID
		Session  model.SessionID
		Sequence uint64
		// Progress has an entry for each running lease.
		Progress []*workpb.Progress
		// UsedCores and UsedMemoryBytes are the worker's current use, including the programs that it runs.
		UsedCores       float32
		UsedMemoryBytes int64
		DiskFull        bool // see Heartbeat.disk_full

		RefusesShuffleCopies bool // see Heartbeat.refuses_copies
	}
	// CreditGranted reports that a worker can take more leases. If the worker has no free slot, a lease may be queued
	// there only if its expected duration is less than MaxPrefetchDuration.
	CreditGranted struct {
		Worker              model.WorkerID
		Session             model.SessionID
		Leases              int
		MaxPrefetchDuration model.Duration
		// IsRefund is set if the credit is a refund for grants that were revoked before they were sent.
		IsRefund bool
	}
	// PermitsRequested reports that a worker asks for permits, because its calls are waiting on their step's rate
	// limit.
	PermitsRequested struct {
		Worker  model.WorkerID
		Session model.SessionID
		Job     model.JobID
		Step    uint32 // the step's stage number in the job; see Step.job_stage
		Calls   int
	}
	// OutcomesReported carries the outcomes of attempts that have ended on a worker.
	OutcomesReported struct {
		Worker   model.WorkerID
		Session  model.SessionID
		Outcomes []*workpb.Outcome
	}
	// OutputsMigrated reports that a worker has moved all outputs that it held for a job to the store.
	OutputsMigrated struct {
		Worker  model.WorkerID
		Session model.SessionID
		Job     model.JobID
	}
	// WorkerDrainStarted reports that a worker wants no more leases.
	WorkerDrainStarted struct {
		Worker  model.WorkerID
		Session model.SessionID
	}
)

// StoreFilled reports that the store had no room for a submission.
type StoreFilled struct{}

// Ticked reports that the WakeAt time of a [Decision] has come.
type Ticked struct{}

// WallClockRead carries the leader's wall-clock time. See [Ledger.HasWallClockJumped].
type WallClockRead struct{ WallTime model.Time }
