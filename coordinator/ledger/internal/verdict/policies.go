package verdict

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
)

// Policy describes how the ledger treats one class of failure.
type Policy struct {
	FailsJob          bool                 // the job fails at once
	UsesAttempt       bool                 // the batch uses an attempt
	IsDeterministic   bool                 // a retry would fail too, so the batch loses all its remaining attempts
	MayBisect         bool                 // the batch may be bisected
	MayBeOutage       bool                 // an outage can cause this failure, so the breaker counts it
	IneligibilityKind placement.ReasonKind // how Explain describes a worker's ineligibility of this class
	// HostBlameReason is the reason for which a pool tries the host last. It is empty if the host can't be the cause.
	HostBlameReason string
}

// PolicyByClass has the policy for each class of failure.
var PolicyByClass = map[model.OutcomeClass]Policy{
	// The attempt has not failed.
	model.ClassUnspecified: {},
	model.ClassReturned:    {},
	model.ClassCancelled:   {},

	// No retry can help.
	model.ClassFatal: {FailsJob: true},

	// The batch's data may be the cause, so bisection can isolate a bad record.
	model.ClassRetryable: {
		UsesAttempt: true, MayBisect: true, MayBeOutage: true,
		IneligibilityKind: placement.AlreadyFailedBatch,
		HostBlameReason:   "a batch failed there",
	},
	model.ClassBadData:      {UsesAttempt: true, IsDeterministic: true, MayBisect: true, MayBeOutage: true},
	model.ClassKilledMemory: {UsesAttempt: true, MayBisect: true, HostBlameReason: "a batch ran out of memory there"},
	model.ClassKilledTime:   {UsesAttempt: true, MayBisect: true, HostBlameReason: "a batch ran out of time there"},
	model.ClassKilledSignal: {
		UsesAttempt: true, MayBisect: true, MayBeOutage: true,
		HostBlameReason: "a program was killed by a signal there",
	},

	// The worker's environment is the cause.
	model.ClassInputMissing: {
		IneligibilityKind: placement.LacksInput,
		HostBlameReason:   "a job's file or folder was missing, different or unreadable there",
	},
	model.ClassDiskFull: {IneligibilityKind: placement.WorkerDiskFull, HostBlameReason: "its disk was full"},
	model.ClassIneligible: {
		IneligibilityKind: placement.WorkerIneligible,
		HostBlameReason:   "it lacked a job's program, output folder or permission",
	},
	model.ClassUnavailable: {
		UsesAttempt:     true,
		HostBlameReason: "it could not read a file or exchange data with a bucket, a server or the coordinator, or DuckDB failed there",
	},

	// The worker was lost or has crashed.
	model.ClassExpired: {IneligibilityKind: placement.AlreadyFailedBatch}, // see FailedBatch.decideAfterWorkerLoss
	model.ClassCrashed: {HostBlameReason: "a worker crashed there"},
}
