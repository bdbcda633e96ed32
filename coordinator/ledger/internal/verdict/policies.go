package verdict

import (
	"github.com/millrace/millrace/coordinator/ledger/plan"
	"github.com/millrace/millrace/coordinator/ledger/why"
)

// Policies has the policy for each class of failure.
var Policies = map[plan.Class]struct {
	Ends    bool     // the job fails at once
	Spends  bool     // the batch spends an attempt
	Certain bool     // a retry would fail too, so the batch loses all its remaining attempts
	Bisects bool     // the batch may be bisected
	Outage  bool     // an outage can cause this failure, so the breaker counts it
	Lack    why.Kind // how Explain describes a worker's lack of this class
	// OfHost is the reason for which a pool tries the host last. It is empty if the host can't be the cause.
	OfHost string
}{
	plan.ClassUnspecified:  {},
	plan.ClassRetryable:    {Spends: true, Bisects: true, Outage: true, Lack: why.Failed, OfHost: "a batch failed there"},
	plan.ClassFatal:        {Ends: true},
	plan.ClassKilledMemory: {Spends: true, Bisects: true, OfHost: "a batch ran out of memory there"},
	plan.ClassKilledTime:   {Spends: true, Bisects: true, OfHost: "a batch ran out of time there"},
	plan.ClassKilledSignal: {Spends: true, Bisects: true, Outage: true, OfHost: "a program was killed by a signal there"},
	plan.ClassInputMissing: {Lack: why.NoInput, OfHost: "a job's file or folder was missing, different or unreadable there"},
	plan.ClassReturned:     {},
	plan.ClassCancelled:    {},
	plan.ClassDiskFull:     {Lack: why.Full, OfHost: "its disk was full"},
	plan.ClassIneligible:   {Lack: why.Ineligible, OfHost: "it lacked a job's program, output folder or permission"},
	plan.ClassBadData:      {Spends: true, Certain: true, Bisects: true, Outage: true},
	plan.ClassExpired:      {Lack: why.Failed},                 // see Case.lost
	plan.ClassCrashed:      {OfHost: "a worker crashed there"}, // see Ledger.isolate
	plan.ClassUnavailable:  {Spends: true, OfHost: "it could not exchange data with a bucket, a server or the coordinator, or DuckDB failed there"},
}
