package ledger

import (
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/factsv1"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Event is an input to the ledger. [Ledger.Step] takes the types in this file, by value. The ledger keeps the
// messages that an event contains, and may change an outcome before logging it. So the shell must check the
// messages' limits beforehand, and must not change the messages afterwards.
type Event any

// Events from clients.
type (
	// JobSubmitted: a client submitted a job.
	JobSubmitted struct {
		// Key makes the submission idempotent, unless it is empty. The same key with another Spec
		// is refused.
		Key string
		// TemporaryKey: the client generated Key itself, only so that it can safely repeat its call.
		TemporaryKey bool
		Settings     *facts.Settings
		// Spec is the job as its user wrote it. Equal jobs have equal bytes.
		Spec     []byte
		PlanOnly bool
		// Uploads is the encoded list of files that the client will upload, if any. The job gets no
		// lease until they have arrived.
		Uploads []byte
		// Continues is the retry of the job that State.ToContinue returns. It may be nil.
		Continues *JobRetried
	}
	// FileArriving: a client is uploading files of a job.
	FileArriving struct{ Job plan.JobID }
	// FilesUploaded: a client has uploaded all files of a job.
	FilesUploaded struct{ Job plan.JobID }
	// JobCancelled: a client cancelled a job.
	JobCancelled struct {
		Job    plan.JobID
		Reason string
	}
	// JobPaused: a client paused or resumed a job.
	JobPaused struct {
		Job    plan.JobID
		Paused bool
	}
	// JobRemoved: a client asked to delete an ended job and its result.
	JobRemoved struct{ Job plan.JobID }
	// LettersDropped: a client asked to delete a job's dead letters.
	LettersDropped struct{ Job plan.JobID }
	// JobRetried: a client wants an ended job to continue.
	JobRetried struct {
		Job plan.JobID
		// The other fields are as in facts.JobReopened.
		Revision           *facts.Revision
		DiscardFailedRetry bool
	}
	// ReaderOpened: a client began to read a job's result, dead letters or logs.
	ReaderOpened struct{ Job plan.JobID }
	// ReaderClosed: such a read has ended or broken off.
	ReaderClosed struct{ Job plan.JobID }
	// ResultSent: a read-once result was sent to its client up to a position.
	ResultSent struct {
		Job plan.JobID
		To  plan.Position
	}
	// ResultConsumed: a client has received a read-once result up to the end of a done range.
	ResultConsumed struct {
		Job plan.JobID
		To  plan.Position
	}
)

// OutputPacked: the store has the object that a [Pack] order asked for.
type OutputPacked struct {
	Range  plan.Range
	Object string
	Data   []byte // the object's content
}

// Events from operators.
type (
	// WorkersCordoned: an operator stopped or resumed new leases for workers.
	WorkersCordoned struct {
		Workers  []plan.WorkerID
		Cordoned bool
	}
	// PoolReported: a pool sent its state, or said that it ends.
	PoolReported struct {
		Pool *pb.Pool
		Ends bool
	}
	// NameBanned: an operator banned a name, or lifted the ban.
	NameBanned struct {
		Name   string
		Banned bool
	}
	// WorkersDrained: an operator asked workers to return their waiting leases, finish the running
	// ones within a time, and leave. Detached workers are ignored.
	WorkersDrained struct {
		Workers []plan.WorkerID
		Within  plan.Duration
	}
)

// Events about a worker's connection and liveness.
type (
	// WorkerAttached: a worker opened a session and reported its leases.
	WorkerAttached struct {
		workers.Hello
		// Certificate is the name in the worker's certificate; empty without TLS.
		Certificate string
		// Leases are running or waiting on the worker. They exclude those of Outcomes.
		Leases []*workpb.HeldLease
		// Outcomes are the worker's unacknowledged outcomes.
		Outcomes []*workpb.Outcome
	}
	// SessionLost: a session broke or fell silent.
	SessionLost struct {
		Worker  plan.WorkerID
		Session plan.SessionID
	}
	// WorkerPortClosed: a worker's session broke, and its address then refused a connection.
	// Together, the two show that it is dead.
	WorkerPortClosed struct {
		Worker  plan.WorkerID
		Session plan.SessionID // the session that broke
	}
	// Gossiped: gossip changed its opinion of a worker's process. The shell reports every change in
	// order, and all current opinions to a new ledger.
	Gossiped struct {
		Worker      plan.WorkerID
		Incarnation uint64
		Opinion     pb.GossipOpinion
	}
)

// Messages in a worker's session.
type (
	// Heartbeat: a worker is alive. It renews all leases of the session.
	Heartbeat struct {
		Worker   plan.WorkerID
		Session  plan.SessionID
		Sequence uint64
		// Progress has an entry for each running lease.
		Progress []*workpb.Progress
		// UsedCores and UsedMemory, in bytes, include the worker's programs.
		UsedCores  float32
		UsedMemory int64
	}
	// CreditGranted: a worker can take more leases. A lease that has to wait for a slot there must
	// be shorter than Ahead.
	CreditGranted struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Leases  int
		Ahead   plan.Duration
		// Unsent: this is a refund for grants that were revoked before they were sent.
		Unsent bool
	}
	// PermitsAsked: a worker asks for permits, because its calls are waiting on their step's rate limit.
	PermitsAsked struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Job     plan.JobID
		Step    uint32 // as in Step.job_stage
		Calls   int
	}
	// OutcomesReported: a worker reported how attempts ended.
	OutcomesReported struct {
		Worker   plan.WorkerID
		Session  plan.SessionID
		Outcomes []*workpb.Outcome
	}
	// HandedOver: a worker holds no more outputs of a job.
	HandedOver struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Job     plan.JobID
	}
	// WorkerDraining: a worker wants no more leases.
	WorkerDraining struct {
		Worker  plan.WorkerID
		Session plan.SessionID
	}
)

// Ticked: the Wake time of a [Decision] has come.
type Ticked struct{}

// ClockRead: the shell reports the leader's wall-clock time. See [Ledger.WallClockMoved].
type ClockRead struct{ Wall plan.Time }
