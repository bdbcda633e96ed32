package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// Order is something for the shell to do. The types are returned by value.
type Order any

// Orders for workers. Each applies only to the session that it names.
type (
	// Attached answers an attach. Keep lists the worker's leases that continue, and Drop lists the
	// leases that must stop. Acknowledgements and grants follow.
	Attached struct {
		Worker           plan.WorkerID
		Session          plan.SessionID
		Term             plan.Term
		Lease, Heartbeat plan.Duration
		Keep, Drop       []plan.Fence
	}
	// RefuseSession ends a session that the ledger doesn't accept.
	RefuseSession struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Kind    workers.Refusal
		Reason  string
	}
	// Renewed answers a heartbeat.
	Renewed struct {
		Worker   plan.WorkerID
		Session  plan.SessionID
		Sequence uint64
	}
	// Grant gives a lease to a worker once the number of durable facts reaches After, which is usually true
	// already. The shell may set the lease's top-level fields and its seal. The messages nested in the lease are
	// shared, and must not be changed.
	Grant struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Lease   *workpb.Lease
		After   uint64
	}
	// Revoke ends a lease. With IfWaiting, it applies only if the lease has not started.
	Revoke struct {
		Worker    plan.WorkerID
		Session   plan.SessionID
		Fence     plan.Fence
		IfWaiting bool
		Reason    string
	}
	// Acknowledge lets a worker forget an outcome. If Refused is not empty, the outcome doesn't count and its
	// output is unused.
	Acknowledge struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Fence   plan.Fence
		Refused string
	}
	// Permit lets a worker start calls of a job's step now.
	Permit struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Job     plan.JobID
		Step    uint32
		Calls   int
	}
	// HandOver asks a worker to move the outputs that it holds for a job to the store. It answers
	// with [HandedOver].
	HandOver struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Job     plan.JobID
		// Reader is the worker that could not fetch an output.
		Reader plan.WorkerID
	}
	// DrainWorker asks a worker to finish its running leases within a time, and leave.
	DrainWorker struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Within  plan.Duration
	}
)

// Orders for clients.
type (
	// Changed notifies watchers that a job has changed.
	Changed struct{ Job plan.JobID }
	// WorkerChanged reports that a worker's state may have changed.
	WorkerChanged struct{ Worker plan.WorkerID }
)

// Answer is the ledger's answer to the event of a client or an operator.
type Answer struct {
	Code AnswerCode
	// Job is the job that the request names, or that a submission has added or found.
	Job plan.JobID
	// Existed: the submission's key was known.
	Existed bool
	// Differences lists the options in which a submission differs from the existing job with the same key.
	Differences []string
}

// AnswerCode says what the client can do next.
type AnswerCode uint8

// The codes.
const (
	AnswerOK        AnswerCode = iota // the request succeeded
	AnswerNotFound                    // there is no such job
	AnswerKeyTaken                    // the key belongs to another job
	AnswerForgotten                   // the key's job was forgotten
	AnswerEnded                       // the job has ended
	AnswerFull                        // a limit is reached: try again later
	AnswerRunning                     // the job has not ended
	AnswerNothing                     // the job has nothing to retry
	AnswerHeavy                       // live and kept jobs take too much memory
	AnswerPlacing                     // the job's files are being put in place
	AnswerKept                        // too many jobs set their own keep time
	AnswerStale                       // a later job has written the job's output
	AnswerBusy                        // Answer.Job is live, and uses the same bookmark
)

// Orders for the store, and for workers that keep data of a job.
type (
	// Pack asks the shell to write small outputs to one object. It answers with [OutputPacked].
	Pack struct {
		Range plan.Range
		Data  []byte
	}
	// DropStage deletes the outputs of a stage.
	DropStage struct {
		Job   plan.JobID
		Stage int
	}
	// DropObjects deletes single objects.
	DropObjects struct{ Objects []string }
	// DropHeld deletes objects on their holder. If the order is lost, they stay until their job ends.
	DropHeld struct {
		Worker  plan.WorkerID
		Objects []string
	}
	// StageEnded announces the end of a stage that has warm processes. Workers then stop those processes.
	StageEnded struct {
		Job   plan.JobID
		Stage int
	}
	// JobEnded announces a job's end. Workers can free what they keep for it.
	JobEnded struct {
		Job   plan.JobID
		Phase state.Phase
		// Drop: all outputs of the job can be deleted.
		Drop bool
	}
	// JobForgotten announces that an ended job and its result are no longer kept.
	JobForgotten struct{ Job plan.JobID }
)
