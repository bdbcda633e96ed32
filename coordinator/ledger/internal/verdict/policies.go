package verdict

import (
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/placement"
)

// Policies has the policy for each class of failure.
var Policies = map[model.Class]struct {
	Ends          bool           // the job fails at once
	UsesAttempt   bool           // the batch uses an attempt
	Certain       bool           // a retry would fail too, so the batch loses all its remaining attempts
	Bisects       bool           // the batch may be bisected
	Outage        bool           // an outage can cause this failure, so the breaker counts it
	Ineligibility placement.Kind // how Explain describes a worker's ineligibility of this class
	// OfHost is the reason for which a pool tries the host last. It is empty if the host can't be the cause.
	OfHost string
}{
	model.ClassUnspecified:  {},
	model.ClassRetryable:    {UsesAttempt: true, Bisects: true, Outage: true, Ineligibility: placement.Failed, OfHost: "a batch failed there"},
	model.ClassFatal:        {Ends: true},
	model.ClassKilledMemory: {UsesAttempt: true, Bisects: true, OfHost: "a batch ran out of memory there"},
	model.ClassKilledTime:   {UsesAttempt: true, Bisects: true, OfHost: "a batch ran out of time there"},
	model.ClassKilledSignal: {UsesAttempt: true, Bisects: true, Outage: true, OfHost: "a program was killed by a signal there"},
	model.ClassInputMissing: {Ineligibility: placement.NoInput, OfHost: "a job's file or folder was missing, different or unreadable there"},
	model.ClassReturned:     {},
	model.ClassCancelled:    {},
	model.ClassDiskFull:     {Ineligibility: placement.Full, OfHost: "its disk was full"},
	model.ClassIneligible:   {Ineligibility: placement.Ineligible, OfHost: "it lacked a job's program, output folder or permission"},
	model.ClassBadData:      {UsesAttempt: true, Certain: true, Bisects: true, Outage: true},
	model.ClassExpired:      {Ineligibility: placement.Failed},  // see Case.lost
	model.ClassCrashed:      {OfHost: "a worker crashed there"}, // see Ledger.isolate
	model.ClassUnavailable:  {UsesAttempt: true, OfHost: "it could not read a file or exchange data with a bucket, a server or the coordinator, or DuckDB failed there"},
}
