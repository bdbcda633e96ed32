package ledger

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Event is something that happened. [Ledger.Step] takes these types, by value.
type Event any

// What clients want.
type (
	// JobSubmitted: a client wants a job.
	JobSubmitted struct {
		Request plan.RequestID
		// Key makes the submission idempotent; none when empty. The same key with
		// another Spec is refused.
		Key      string
		Settings plan.Settings
		// Spec is the job as its user wrote it, encoded alike for equal jobs.
		Spec     []byte
		PlanOnly bool
		// Uploads are the files that its client will upload, encoded likewise; none when
		// empty. Nothing of the job is leased before they are there.
		Uploads []byte
	}
	// FileArriving: a client is uploading files of a job.
	FileArriving struct{ Job plan.JobID }
	// FilesUploaded: a client has uploaded all files of a job.
	FilesUploaded struct {
		Request plan.RequestID
		Job     plan.JobID
	}
	// JobCancelled: a client wants no more of a job.
	JobCancelled struct {
		Request plan.RequestID
		Job     plan.JobID
		Reason  string
	}
	// JobPaused: a client wants no new leases of a job, or wants them again.
	JobPaused struct {
		Request plan.RequestID
		Job     plan.JobID
		Paused  bool
	}
	// JobRemoved: a client wants an ended job forgotten, with its result.
	JobRemoved struct {
		Request plan.RequestID
		Job     plan.JobID
	}
	// LettersDropped: a client wants the records forgotten that a job has set aside.
	LettersDropped struct {
		Request plan.RequestID
		Job     plan.JobID
	}
	// JobRetried: a client wants an ended job to continue. Spec names another output
	// folder for a job whose files were committed.
	JobRetried struct {
		Request plan.RequestID
		Job     plan.JobID
		Spec    []byte
	}
	// ResultSent: a result that goes as it is read is on its way to its client up to a
	// position.
	ResultSent struct {
		Job plan.JobID
		To  plan.Position
	}
	// ResultConsumed: a client has a result that goes as it is read up to a
	// position: the end of a done range.
	ResultConsumed struct {
		Job plan.JobID
		To  plan.Position
	}
)

// OutputPacked: small outputs lie in an object now, as a [Pack] has asked for.
type OutputPacked struct {
	Range  plan.Range
	Object string
	Data   []byte // that it has
}

// What operators want.
type (
	// WorkersCordoned: workers get no new leases, or get them again.
	WorkersCordoned struct {
		Request  plan.RequestID
		Workers  []plan.WorkerID
		Cordoned bool
	}
	// NameBanned: an operator banned a name, or lifted the ban.
	NameBanned struct {
		Name   string
		Banned bool
	}
	// WorkersDrained: workers finish what they run within a time, return what
	// waits, and leave. Those that are not attached are left out.
	WorkersDrained struct {
		Workers []plan.WorkerID
		Within  plan.Duration
	}
)

// What becomes of workers.
type (
	// WorkerAttached: a worker opened a session and told what it holds.
	WorkerAttached struct {
		workers.Hello
		// Certificate is the name in the worker's certificate; empty without TLS.
		Certificate string
		// Leases that it holds, running or waiting; not those of Outcomes.
		Leases []plan.HeldLease
		// Outcomes that nobody has acknowledged.
		Outcomes []plan.Outcome
	}
	// SessionLost: a session broke or fell silent.
	SessionLost struct {
		Worker  plan.WorkerID
		Session plan.SessionID
	}
	// WorkerRefused: after a worker's session broke, its address refused a
	// connection: the second witness of its death.
	WorkerRefused struct {
		Worker  plan.WorkerID
		Session plan.SessionID // the one that broke
	}
	// Gossiped: gossip has changed its opinion of a worker's process. The shell
	// tells every change, in order, and the present opinion of everybody when the
	// ledger is new.
	Gossiped struct {
		Worker      plan.WorkerID
		Incarnation uint64
		Opinion     workers.Opinion
	}
)

// What workers say in a session.
type (
	// Heartbeat: a worker lives. It renews all leases of the session.
	Heartbeat struct {
		Worker   plan.WorkerID
		Session  plan.SessionID
		Sequence uint64
		// Progress is that of the leases that run.
		Progress []plan.Progress
	}
	// CreditGranted: a worker is ready to take so many leases more. Those that
	// must wait for a slot there are to be shorter than Ahead.
	CreditGranted struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Leases  int
		Ahead   plan.Duration
		// Unsent: they were granted, and taken back before the worker knew.
		Unsent bool
	}
	// OutcomeReported: a worker says what became of an attempt.
	OutcomeReported struct {
		Worker  plan.WorkerID
		Session plan.SessionID
		Outcome plan.Outcome
	}
	// WorkerDraining: a worker wants no more leases.
	WorkerDraining struct {
		Worker  plan.WorkerID
		Session plan.SessionID
	}
)

// Ticked: time has passed, as [Decision] has asked for.
type Ticked struct{}

// What time brings.
type (
	workerDue  struct{ worker *workers.Worker } // something about it may have changed
	taskDue    struct{ task *task }             // it may be tried again
	jobDue     struct{ job plan.JobID }         // it may go on, or must have ended
	uploadDue  struct{ job plan.JobID }         // its client may be gone
	hopeDue    struct{ job plan.JobID }         // it may have waited for a worker in vain
	awaitedDue struct{}                         // nobody is waited for any more
	expiryDue  struct{}                         // an ended job may be forgotten
)
