package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Order is an action that the shell must carry out. It is one of the types in this file, passed by value.
type Order any

// Orders for workers. Each applies only to the session that it names.
type (
	// Attached accepts a worker's new session. Keep lists the worker's leases that continue, and Drop lists the
	// leases that must stop. Acknowledgements and grants follow as separate orders.
	Attached struct {
		Worker           model.WorkerID
		Session          model.SessionID
		Term             model.Term
		Lease, Heartbeat model.Duration
		Keep, Drop       []model.Fence
	}
	// RefuseSession ends a session that the ledger doesn't accept.
	RefuseSession struct {
		Worker  model.WorkerID
		Session model.SessionID
		Kind    workers.RefusalReason
		Reason  string
	}
	// Renewed answers a heartbeat.
	Renewed struct {
		Worker   model.WorkerID
		Session  model.SessionID
		Sequence uint64
	}
	// Grant gives a lease to a worker. It may be sent once the number of durable facts has reached After, which is
	// usually true already. The shell may set the lease's top-level fields and its signature. The messages nested in
	// the lease are shared, and must not be changed.
	Grant struct {
		Worker  model.WorkerID
		Session model.SessionID
		Lease   *workpb.Lease
		After   uint64
	}
	// Revoke ends a lease. With IfWaiting, it applies only if the lease has not started.
	Revoke struct {
		Worker    model.WorkerID
		Session   model.SessionID
		Fence     model.Fence
		IfWaiting bool
		Reason    string
	}
	// Acknowledge lets a worker forget an outcome. If Refused is not empty, the outcome doesn't count and its
	// output is unused.
	Acknowledge struct {
		Worker  model.WorkerID
		Session model.SessionID
		Fence   model.Fence
		Refused string
	}
	// Permit allows a worker to start calls of a rate-limited step immediately.
	Permit struct {
		Worker  model.WorkerID
		Session model.SessionID
		Job     model.JobID
		Step    uint32
		Calls   int
	}
	// Migrate asks a worker to move a job's outputs from its own disk to the store. The worker answers with
	// [Migrated].
	Migrate struct {
		Worker  model.WorkerID
		Session model.SessionID
		Job     model.JobID
		// Reporter is the worker that could not reach Worker.
		Reporter model.WorkerID
	}
	// Repair asks a worker to upload an output whose other copy is lost. It needs no answer, because the worker keeps
	// trying, and the order is repeated in each of its sessions.
	Repair struct {
		Worker  model.WorkerID
		Session model.SessionID
		Object  string
	}
	// DrainWorker asks a worker to finish its running leases within a time, and leave.
	DrainWorker struct {
		Worker  model.WorkerID
		Session model.SessionID
		Within  model.Duration // positive; model.Forever for no deadline
	}
)

// Orders for clients.
type (
	// Changed notifies watchers that a job has changed.
	Changed struct{ Job model.JobID }
	// WorkerChanged reports that a worker's state may have changed.
	WorkerChanged struct{ Worker model.WorkerID }
	// BatchLost reports that a running attempt has ended with its worker, or that its lease has expired.
	BatchLost struct {
		Job            model.JobID
		Batch, Attempt uint32
		Worker         model.WorkerID
		Reason         string
	}
)

// Answer is the ledger's answer to the event of a client or an operator.
type Answer struct {
	Code AnswerCode
	// Job is the job named in the request. For a submission, it is the new job, or the existing job with the same
	// key.
	Job model.JobID
	// Existed is true if a job with the submission's key already existed.
	Existed bool
}

// AnswerCode says what the client can do next.
type AnswerCode uint8

// The codes.
const (
	AnswerOK         AnswerCode = iota // the request succeeded
	AnswerNotFound                     // there is no such job
	AnswerForgotten                    // the key's job was forgotten
	AnswerEnded                        // the job has ended
	AnswerFull                         // a limit is reached: try again later
	AnswerRunning                      // the job has not ended
	AnswerNothing                      // the job has nothing to retry
	AnswerMemoryFull                   // live and kept jobs take too much memory
	AnswerPlacing                      // the job's files are being put in place
	AnswerKept                         // too many jobs set their own keep time
	AnswerStale                        // a later job has written the job's output
	AnswerBusy                         // Answer.Job is live, and uses the same bookmark
)

// Orders for the store, and for workers that keep data of a job.
type (
	// Spill asks the shell to write small outputs to one object. The shell answers with [OutputSpilled].
	Spill struct {
		Range model.Range
		Data  []byte
	}
	// DropStage deletes the outputs of a stage.
	DropStage struct {
		Job   model.JobID
		Stage int
	}
	// DropObjects deletes single objects.
	DropObjects struct{ Objects []string }
	// DropHeld tells a worker to delete outputs that it holds on its disk. If the order is lost, the outputs stay
	// there until their job ends.
	DropHeld struct {
		Worker  model.WorkerID
		Objects []string
	}
	// DropCopy is like DropHeld, for a partner's copy of the output of an attempt that can no longer win.
	DropCopy struct {
		Worker model.WorkerID
		Range  model.Range
		Fence  model.Fence
	}
	// StageEnded announces the end of a stage whose processes stay loaded between batches. Workers then stop those
	// processes.
	StageEnded struct {
		Job   model.JobID
		Stage int
	}
	// JobEnded announces a job's end, so that workers can free the data that they keep for the job.
	JobEnded struct {
		Job   model.JobID
		Phase state.Phase
		// Drop: all outputs of the job can be deleted.
		Drop bool
	}
	// JobForgotten announces that an ended job and its result are no longer kept.
	JobForgotten struct{ Job model.JobID }
)
