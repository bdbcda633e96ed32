package verdict

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
)

// Policies has the policy for each class of failure.
var Policies = map[plan.Class]struct {
	Ends          bool     // the job fails at once
	UsesAttempt   bool     // the batch uses an attempt
	Certain       bool     // a retry would fail too, so the batch loses all its remaining attempts
	Bisects       bool     // the batch may be bisected
	Outage        bool     // an outage can cause this failure, so the breaker counts it
	Ineligibility why.Kind // how Explain describes a worker's ineligibility of this class
	// OfHost is the reason for which a pool tries the host last. It is empty if the host can't be the cause.
	OfHost string
}{
	plan.ClassUnspecified:  {},
	plan.ClassRetryable:    {UsesAttempt: true, Bisects: true, Outage: true, Ineligibility: why.Failed, OfHost: "a batch failed there"},
	plan.ClassFatal:        {Ends: true},
	plan.ClassKilledMemory: {UsesAttempt: true, Bisects: true, OfHost: "a batch ran out of memory there"},
	plan.ClassKilledTime:   {UsesAttempt: true, Bisects: true, OfHost: "a batch ran out of time there"},
	plan.ClassKilledSignal: {UsesAttempt: true, Bisects: true, Outage: true, OfHost: "a program was killed by a signal there"},
	plan.ClassInputMissing: {Ineligibility: why.NoInput, OfHost: "a job's file or folder was missing, different or unreadable there"},
	plan.ClassReturned:     {},
	plan.ClassCancelled:    {},
	plan.ClassDiskFull:     {Ineligibility: why.Full, OfHost: "its disk was full"},
	plan.ClassIneligible:   {Ineligibility: why.Ineligible, OfHost: "it lacked a job's program, output folder or permission"},
	plan.ClassBadData:      {UsesAttempt: true, Certain: true, Bisects: true, Outage: true},
	plan.ClassExpired:      {Ineligibility: why.Failed},        // see Case.lost
	plan.ClassCrashed:      {OfHost: "a worker crashed there"}, // see Ledger.isolate
	plan.ClassUnavailable:  {UsesAttempt: true, OfHost: "it could not read a file or exchange data with a bucket, a server or the coordinator, or DuckDB failed there"},
}
