package verdict

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
)

// Policy describes how the ledger treats one class of failure.
type Policy struct {
	FailsJob                bool                 // the job fails at once
	CountsAgainstRetryLimit bool                 // the batch uses an attempt
	IsDeterministic         bool                 // a retry would fail too, so the batch loses all its remaining attempts
	MayBisect               bool                 // the batch may be bisected
	MayBeOutage             bool                 // an outage can cause this failure, so the breaker counts it
	WorkerIneligibilityKind placement.ReasonKind // how Explain describes a worker's ineligibility of this class
	// ReasonToAvoidHost is the reason for which a pool tries the host last. It is empty if the host can't be the cause.
	ReasonToAvoidHost string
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
		CountsAgainstRetryLimit: true, MayBisect: true, MayBeOutage: true,
		WorkerIneligibilityKind: placement.AlreadyFailedBatch,
		ReasonToAvoidHost:       "a batch failed there",
	},
	model.ClassBadData:      {CountsAgainstRetryLimit: true, IsDeterministic: true, MayBisect: true, MayBeOutage: true},
	model.ClassKilledMemory: {CountsAgainstRetryLimit: true, MayBisect: true, ReasonToAvoidHost: "a batch ran out of memory there"},
	model.ClassKilledTime:   {CountsAgainstRetryLimit: true, MayBisect: true, ReasonToAvoidHost: "a batch ran out of time there"},
	model.ClassKilledSignal: {
		CountsAgainstRetryLimit: true, MayBisect: true, MayBeOutage: true,
		ReasonToAvoidHost: "a program was killed by a signal there",
	},

	// The worker's environment is the cause.
	model.ClassInputMissing: {
		WorkerIneligibilityKind: placement.LacksInput,
		ReasonToAvoidHost:       "a job's file or folder was missing, different or unreadable there",
	},
	model.ClassDiskFull: {WorkerIneligibilityKind: placement.WorkerDiskFull, ReasonToAvoidHost: "its disk was full"},
	model.ClassIneligible: {
		WorkerIneligibilityKind: placement.WorkerIneligible,
		ReasonToAvoidHost:       "it lacked a job's program, output folder or permission",
	},
	model.ClassUnavailable: {
		CountsAgainstRetryLimit: true,
		ReasonToAvoidHost:       "it could not read a file or exchange data with a bucket, a server or the coordinator, or DuckDB failed there",
	},

	// The worker was lost or has crashed.
	model.ClassExpired: {WorkerIneligibilityKind: placement.AlreadyFailedBatch}, // see FailedBatch.decideAfterWorkerLoss
	model.ClassCrashed: {ReasonToAvoidHost: "a worker crashed there"},
}
