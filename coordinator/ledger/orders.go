package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Order is something for the shell to do. The types are returned by value.
type Order any

// To workers. A worker is meant with the session that it had.
type (
	// Attached answers an attach: the leases of the inventory that go on, and
	// those that must stop. Acknowledgements and grants follow.
	Attached struct {
		Worker           plan.WorkerID
		Session          plan.SessionID
		Term             plan.Term
		Lease, Heartbeat plan.Duration
		Keep, Drop       []plan.Fence
	}
	// RefuseSession ends a session that is not taken up.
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
	// Grant gives a lease to a worker, as soon as the first After facts are durable.
	// That is nearly always so already.
	Grant struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Lease   *plan.Lease
		After   uint64
	}
	// Revoke ends a lease, or asks for one back that has not started.
	Revoke struct {
		Worker    plan.WorkerID
		Session   plan.SessionID
		Fence     plan.Fence
		IfWaiting bool
		Reason    string
	}
	// Acknowledge tells a worker that it can forget an outcome: it is taken, or,
	// with a reason, refused, and then its output is of no use.
	Acknowledge struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Fence   plan.Fence
		Refused string
	}
	// DrainWorker tells a worker to drain: running leases may take so long.
	DrainWorker struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Within  plan.Duration
	}
)

// To clients.
type (
	// Answer answers a client's request.
	Answer struct {
		Request plan.RequestID
		Code    AnswerCode
		Job     plan.JobID
		// Existed: the submission's key was known.
		Existed bool
	}
	// Changed tells watchers that a job is not as it was.
	Changed struct{ Job plan.JobID }
	// WorkerChanged tells that a worker is not as it was.
	WorkerChanged struct{ Worker plan.WorkerID }
)

// AnswerCode says what the client can do next.
type AnswerCode uint8

// The codes.
const (
	AnswerOK        AnswerCode = iota // it is done
	AnswerNotFound                    // there is no such job
	AnswerKeyTaken                    // the key belongs to another job
	AnswerForgotten                   // the job of that key was forgotten
	AnswerEnded                       // the job has ended
	AnswerFull                        // there are too many: try again later
	AnswerRunning                     // the job has not ended
	AnswerNothing                     // there is nothing of the kind
	AnswerHeavy                       // the jobs that are kept take too much memory
	AnswerPlacing                     // the job's files are being put in place
	AnswerKept                        // too many jobs have a keep time of their own
)

// To the store, and to all who keep something of a job.
type (
	// Pack asks for small outputs to be put into an object: the answer is
	// [OutputPacked].
	Pack struct {
		Range plan.Range
		Data  []byte
	}
	// DropStage says that the outputs of a stage are not needed any more.
	DropStage struct {
		Job   plan.JobID
		Stage int
	}
	// DropObjects says the same of single ones.
	DropObjects struct{ Objects []string }
	// JobEnded tells that a job has ended: workers can let go of what they keep for
	// it.
	JobEnded struct {
		Job   plan.JobID
		Phase state.Phase
		// Drop: nothing is needed of its outputs.
		Drop bool
	}
	// JobForgotten tells that an ended job is kept no longer, nor is its result.
	JobForgotten struct{ Job plan.JobID }
)
