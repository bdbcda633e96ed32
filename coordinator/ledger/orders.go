package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Order is an action that the shell must carry out. It is one of the types in this file, passed by value.
type Order any

// Orders for workers. Each applies only to the session that it names.
type (
	// AcceptSession accepts a worker's new session. LeasesToKeep lists the worker's leases that continue, and
	// LeasesToDrop lists the leases that must stop. Acknowledgements and grants follow as separate orders.
	AcceptSession struct {
		Worker                           model.WorkerID
		Session                          model.SessionID
		Term                             model.Term
		LeaseDuration, HeartbeatInterval model.Duration
		LeasesToKeep, LeasesToDrop       []model.Fence
	}
	// RefuseSession ends a session that the ledger doesn't accept.
	RefuseSession struct {
		Worker  model.WorkerID
		Session model.SessionID
		Kind    workers.RefusalReason
		Reason  string
	}
	// AcknowledgeHeartbeat answers a heartbeat.
	AcknowledgeHeartbeat struct {
		Worker   model.WorkerID
		Session  model.SessionID
		Sequence uint64
	}
	// Grant gives a lease to a worker. It may be sent once the number of durable facts has reached AfterDurableFacts,
	// which is usually true already. The shell may set the lease's top-level fields and its signature. The messages
	// nested in the lease are shared, and must not be changed.
	Grant struct {
		Worker            model.WorkerID
		Session           model.SessionID
		Lease             *workpb.Lease
		AfterDurableFacts uint64
	}
	// Revoke ends a lease. With OnlyIfQueued, it applies only if the lease has not started.
	Revoke struct {
		Worker       model.WorkerID
		Session      model.SessionID
		Fence        model.Fence
		OnlyIfQueued bool
		Reason       string
	}
	// AcknowledgeOutcome lets a worker forget an outcome. If RefusalReason is not empty, the outcome doesn't count and
	// its output is unused.
	AcknowledgeOutcome struct {
		Worker        model.WorkerID
		Session       model.SessionID
		Fence         model.Fence
		RefusalReason string
	}
	// PermitCalls allows a worker to start calls of a rate-limited step immediately.
	PermitCalls struct {
		Worker  model.WorkerID
		Session model.SessionID
		Job     model.JobID
		Step    uint32
		Calls   int
	}
	// MigrateOutputs asks a worker to move a job's outputs from its own disk to the store. The worker answers with
	// [OutputsMigrated].
	MigrateOutputs struct {
		Worker  model.WorkerID
		Session model.SessionID
		Job     model.JobID
		// ReportedBy is the worker that could not reach Worker.
		ReportedBy model.WorkerID
	}
	// RepairOutput asks a worker to upload an output whose other copy is lost. It needs no answer, because the worker
	// keeps trying, and the order is repeated in each of its sessions.
	RepairOutput struct {
		Worker  model.WorkerID
		Session model.SessionID
		Object  string
	}
	// DrainWorker asks a worker to finish its running leases within a time, and leave.
	DrainWorker struct {
		Worker  model.WorkerID
		Session model.SessionID
		Timeout model.Duration // positive; model.Forever for no deadline
	}
)

// Orders for clients.
type (
	// NotifyJobChanged notifies watchers that a job has changed.
	NotifyJobChanged struct{ Job model.JobID }
	// AnswerWaitingSubmissions ends the wait of all submissions that wait for a job. Like a Response, the shell builds
	// the answer at once, and sends it when a new log entry is durable. Result is nil unless the answer includes it.
	AnswerWaitingSubmissions struct {
		Job    model.JobID
		Result *facts.ResultHeld
	}
	// WakeQueueReaders reports that one of a stream's queues has grown. The new bytes may not be durable yet.
	WakeQueueReaders struct{ Job model.JobID }
	// NotifyWorkerChanged reports that a worker's state may have changed.
	NotifyWorkerChanged struct{ Worker model.WorkerID }
	// ReportLostBatch reports that a running attempt has ended with its worker, or that its lease has expired.
	ReportLostBatch struct {
		Job            model.JobID
		Batch, Attempt uint32
		Worker         model.WorkerID
		Reason         string
	}
)

// Orders for the store, and for workers that keep data of a job.
type (
	// SpillOutputs asks the shell to write small outputs to one object. The shell answers with [OutputSpilled].
	SpillOutputs struct {
		Range model.Range
		Data  []byte
	}
	// DropStageOutputs deletes the outputs of a stage.
	DropStageOutputs struct {
		Job   model.JobID
		Stage int
	}
	// DropObjects deletes single objects.
	DropObjects struct{ Objects []string }
	// DropLocalOutputs tells a worker to delete outputs that it holds on its disk. If the order is lost, the outputs
	// stay there until their job ends.
	DropLocalOutputs struct {
		Worker  model.WorkerID
		Objects []string
	}
	// DropShuffleCopy is like DropLocalOutputs, for a partner's copy of the output of an attempt that can no longer
	// win.
	DropShuffleCopy struct {
		Worker model.WorkerID
		Range  model.Range
		Fence  model.Fence
	}
	// AnnounceStageEnded announces the end of a stage whose processes stay loaded between batches. Workers then stop
	// those processes.
	AnnounceStageEnded struct {
		Job   model.JobID
		Stage int
	}
	// AnnounceJobEnded announces a job's end, so that workers can free the data that they keep for the job.
	AnnounceJobEnded struct {
		Job   model.JobID
		Phase state.Phase
		// DropOutputs is set if all outputs of the job can be deleted.
		DropOutputs bool
	}
	// AnnounceJobForgotten announces that an ended job and its result are no longer kept.
	AnnounceJobForgotten struct{ Job model.JobID }
)

// Response is the ledger's answer to the event of a client or an operator.
type Response struct {
	Code ResponseCode
	// Job is the job named in the request. For a submission, it is the new job, or the existing job with the same key.
	Job model.JobID
	// AlreadyExisted is true if a job with the submission's key already existed, or if an append or a commit has
	// already taken effect.
	AlreadyExisted bool
}

// IsNewlyAccepted reports whether the request is neither refused nor a repetition.
func (r *Response) IsNewlyAccepted() bool { return r.Code == ResponseOK && !r.AlreadyExisted }

// ResponseCode says what the client can do next.
type ResponseCode uint8

// The response codes.
const (
	ResponseOK                ResponseCode = iota // the request succeeded
	ResponseJobNotFound                           // there is no such job
	ResponseJobForgotten                          // the key's job was forgotten
	ResponseJobEnded                              // the job has ended
	ResponseLimitReached                          // a limit is reached: try again later
	ResponseJobRunning                            // the job has not ended
	ResponseNothingToRetry                        // the job has nothing to retry
	ResponseMemoryFull                            // live and kept jobs take too much memory
	ResponseMovingFiles                           // the job's files are being put in place
	ResponseTooManyPinnedJobs                     // too many jobs are exempt from pruning
	ResponseJobSuperseded                         // a later job has written the job's output
	ResponseBookmarkInUse                         // Response.Job is live, and uses the same bookmark
	ResponseTakesNoAppends                        // the job has another source
	ResponseInputEnded                            // a producer has ended the stream's input
	ResponseWrongPosition                         // the position is not the producer's, or is not in the stream's results
	ResponseTooManyProducers                      // the stream has MaxProducers already
	ResponseQueueFull                             // the stream's queue is full: try again later
	ResponseDriverReplaced                        // the stream has another driver, or has ended
	ResponseHeldResultsFull                       // the held results fill their memory: try again in a moment
)
