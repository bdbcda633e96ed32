// Package placement describes jobs, workers and the reasons for waiting in words that users can read. It contains only
// the wording and the read-only views. The ledger finds the reasons, with the same code that it uses to grant leases.
//
// This package is not part of the public API, and makes no compatibility promise.
package placement

import (
	"fmt"
	"strings"
	"time"

	"github.com/dustin/go-humanize/english"

	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// ReasonKind is a kind of reason why a batch is not leased.
type ReasonKind uint8

// The kinds of reasons. The first group applies to a job, and the other groups to a worker. Count, Total, Detail and
// TimeLeft refer to the fields of Reason.
const (
	OK                    ReasonKind = iota // the batch can be leased
	AwaitsUploads                           // the job's client has not uploaded all files yet
	AwaitsEarlierJob                        // an unfinished job with the same bookmark must run first
	JobPaused                               // the job is paused
	AwaitsReconnects                        // a new leader waits for Count workers that may be running the job
	AtConcurrencyLimit                      // the job is at its limit of Count leases
	AtRateLimit                             // the job's rate can keep only Count leases busy
	AtSlotQuota                             // the user is at the quota of Count slots
	AwaitsStartTime                         // the job's start_after has not passed
	AwaitsDelay                             // the delay since the job's previous batch has not passed
	BreakerOpen                             // Count batches failed with the error in Detail, so the circuit breaker is open
	AwaitsDiskSpace                         // the disk in Detail is full; if TimeLeft is set, the job fails after that time
	InRetryBackoff                          // Count batches wait for a retry
	AwaitsDiagnosis                         // Count batches have no attempts left, and their data may not be at fault
	AllBatchesLeased                        // all remaining batches are leased; Count is the number of leases
	AwaitsUpstreamStage                     // the stage in Detail waits for this stage, which has done Count of Total positions
	AwaitsResultReader                      // the job waits for its result to be read
	SpillingInput                           // the stage's input is being written to the store
	AwaitsOutputMigration                   // the worker in Detail must first move its outputs to the store
	JobFailing                              // a stage has failed, and the other stages are finishing their batches
	NoWorkers                               // no worker is attached
	NoSSHHosts                              // none of the hosts given with --ssh is attached
	PoolStatus                              // Detail says what a pool is doing, or why the pool can't help

	LacksLabel             // the worker lacks the label in Detail
	LacksProcessor         // the worker lacks the processor in Detail
	LacksGPUs              // the worker has fewer GPUs than the amount in Detail
	WorkerDisconnected     // the worker has no session
	WorkerDraining         // the worker is shutting down
	WorkerCordoned         // an operator has cordoned the worker
	WorkerSuspected        // the worker's session is silent or unreliable
	HostExcluded           // the worker's host, which is in Detail, is excluded from the stage
	AlreadyFailedBatch     // the worker has already failed this batch
	HostAvoided            // the job has failed on the worker's host, which is in Detail
	LacksInput             // the worker can't find the batch's input
	WorkerDiskFull         // the worker's disk is full
	WorkerIneligible       // the worker can't run the stage; Detail says why
	AllocationEndsTooSoon  // the worker's allocation ends before the batch would finish
	NeedsIdleWorker        // the worker is busy, and the batch needs the whole worker
	SlotsHeldByOtherStages // other stages of the job hold slots that the batch would use
	WorkerReserved         // the worker is claimed for another batch
	GPUsInUse              // the worker's free GPU capacity is less than the amount in Detail
	TooFewFreeSlots        // the worker has fewer free slots than the stage needs for its cores or memory
	FunctionNotLoaded      // the worker has not loaded the stage's function, but other workers have
	SlotsHeldByStreams     // all of the worker's slots are taken by the drivers of streams
	NoFreeSlot             // the worker has no free slot

	LacksMemory        // the job may use less memory on the worker than the amount in Detail
	MemoryOverQuota    // the slots that hold the stage's memory on the worker would exceed the user's quota
	StreamsHoldMemory  // the drivers of streams leave too few of the worker's slots for the stage's memory
	AwaitsLargerWorker // the batch has run out of memory, and waits for a clearly larger worker

	FolderAlreadyListed // the job's input must still be listed on a worker that has another folder at its path

	NumReasonKinds
)

// singularPluralPhrase is a predicate about one worker, and about several. A %s stands for the reason's Detail.
type singularPluralPhrase struct{ one, many string }

// workerPhrases has the phrase for each kind of reason that applies to workers.
var workerPhrases = [NumReasonKinds]singularPluralPhrase{
	LacksLabel:     {"lacks the label `%s`", "lack the label `%s`"},
	LacksProcessor: {"lacks the processor `%s`", "lack the processor `%s`"},
	LacksGPUs:      {"lacks the %s that the stage needs", "lack the %s that the stage needs"},

	// The worker's state.
	WorkerDraining: {"is draining", "are draining"},
	WorkerCordoned: {"is cordoned", "are cordoned"},
	WorkerSuspected: {
		"is suspected to be dead or cut off (see `millrace workers`)",
		"are suspected to be dead or cut off (see `millrace workers`)",
	},
	AllocationEndsTooSoon: {"ends too soon for the batch (--until)", "end too soon for the batch (--until)"},

	// Earlier failures.
	HostExcluded: {
		"is on %s, which is excluded from the stage after repeated failures",
		"are on %s, which is excluded from the stage after repeated failures",
	},
	HostAvoided: {
		"is on %s, where the job has failed, so another host is tried first",
		"are on %s, where the job has failed, so another host is tried first",
	},
	AlreadyFailedBatch: {"has already failed the batch", "have already failed the batch"},
	LacksInput:         {"does not find the batch's input", "do not find the batch's input"},
	WorkerDiskFull:     {"has a full disk", "have full disks"},
	WorkerIneligible:   {"can't run it: %s", "can't run it: %s"},

	// Slots and GPUs.
	NoFreeSlot:        {"is busy", "are busy"},
	TooFewFreeSlots:   {"has too few free slots for --cpus or --memory", "have too few free slots for --cpus or --memory"},
	GPUsInUse:         {"has its GPUs in use (--gpus %s)", "have their GPUs in use (--gpus %s)"},
	WorkerReserved:    {"is reserved for a batch that waits for slots or GPUs", "are reserved for batches that wait for slots or GPUs"},
	FunctionNotLoaded: {"has not loaded the function, and other workers have", "have not loaded the function, and other workers have"},
	SlotsHeldByOtherStages: {
		"runs another stage, and the batch waits to use all slots",
		"run another stage, and the batch waits to use all slots",
	},
	SlotsHeldByStreams: {
		"has a stream in every slot (add a worker, or pause a stream)",
		"have a stream in every slot (add a worker, or pause a stream)",
	},
	NeedsIdleWorker: {
		"is busy, and the batch must run alone because it ran out of memory or may have crashed workers",
		"are busy, and the batch must run alone because it ran out of memory or may have crashed workers",
	},

	// Memory.
	LacksMemory: {
		"lacks the %s that the stage needs (lower --memory, or raise --max-memory)",
		"lack the %s that the stage needs (lower --memory, or raise --max-memory)",
	},
	MemoryOverQuota: {
		"needs more slots for --memory than the user's quota leaves",
		"need more slots for --memory than the user's quota leaves",
	},
	StreamsHoldMemory: {
		"has too few slots for --memory beside its streams (add a worker, or pause a stream)",
		"have too few slots for --memory beside their streams (add a worker, or pause a stream)",
	},
	AwaitsLargerWorker: {
		"has too little memory for the batch, which waits for a larger worker",
		"have too little memory for the batch, which waits for a larger worker",
	},
	FolderAlreadyListed: {
		"must leave the planning to %s, whose folder may have other files (select one host with --label to skip the comparison)",
		"must leave the planning to %s, whose folder may have other files (select one host with --label to skip the comparison)",
	},
}

// Reason is why a batch or a job waits.
type Reason struct {
	Kind ReasonKind
	// Detail is the label, processor, stage or user that the reason refers to. For some kinds, it is a message from
	// a worker.
	Detail string
	// Count out of Total workers, batches or positions are affected by the reason.
	Count, Total int
	// TimeLeft is how long the reason will last, if that is known.
	TimeLeft model.Duration
}

// String returns the reason as a sentence without a full stop.
func (r Reason) String() string {
	switch r.Kind {
	case AwaitsUploads:
		return "its client has not uploaded all files yet"
	case AwaitsEarlierJob:
		return "an unfinished job of its bookmark runs first"
	case JobPaused:
		return "the job is paused"
	case AwaitsReconnects:
		return fmt.Sprintf("the leader is new: %s may still be running the job, and %s given %v to reconnect",
			english.Plural(r.Count, "worker", "workers"), isOrAre(r.Count), RoundForDisplay(r.TimeLeft))
	case AtConcurrencyLimit:
		return fmt.Sprintf("the job is at its concurrency limit: %d", r.Count)
	case AtRateLimit:
		return "the job is at its rate limit (--rate), which needs only " + english.Plural(r.Count, "batch", "batches") + " at a time"
	case AtSlotQuota:
		return fmt.Sprintf("the user `%s` is at the slot quota: %d", r.Detail, r.Count)
	case AwaitsStartTime:
		return fmt.Sprintf("the job starts in %v (--start-after)", RoundForDisplay(r.TimeLeft))
	case AwaitsDelay:
		return fmt.Sprintf("the next batch starts in %v (--delay)", RoundForDisplay(r.TimeLeft))
	case InRetryBackoff:
		text := fmt.Sprintf("%s failed and %s waiting for a retry, the first in %v",
			english.Plural(r.Count, "batch has", "batches have"), isOrAre(r.Count), RoundForDisplay(r.TimeLeft))
		if r.Detail == "" {
			return text
		}
		return text + ": " + r.Detail
	case BreakerOpen:
		nextTrial := "retrying one now"
		if r.TimeLeft > 0 {
			nextTrial = fmt.Sprintf("retrying one in %v", RoundForDisplay(r.TimeLeft))
		}
		return fmt.Sprintf("%s failed with the same error, and none has succeeded since; %s: %s",
			english.Plural(r.Count, "batch has", "batches have"), nextTrial, r.Detail)
	case AwaitsDiskSpace:
		if r.TimeLeft == 0 {
			return "the job waits for room: " + r.Detail
		}
		minutes := int((r.TimeLeft + time.Minute - 1) / time.Minute)
		return fmt.Sprintf("the job waits for room, for up to %s more: %s", english.Plural(minutes, "minute", "minutes"), r.Detail)
	case AwaitsDiagnosis:
		return fmt.Sprintf("%s no retries left; the other batches will show whether the data is at fault",
			english.Plural(r.Count, "batch has", "batches have"))
	case AllBatchesLeased:
		return "all remaining batches are assigned to workers: " + english.Plural(r.Count, "attempt", "attempts")
	case AwaitsUpstreamStage:
		if r.Total == 1 {
			return fmt.Sprintf("stage `%s` waits for the previous stage, which is one batch", r.Detail)
		}
		percent := 100 * float64(r.Count) / float64(max(r.Total, 1))
		return fmt.Sprintf("stage `%s` waits for the previous stage, which is %.0f%% done", r.Detail, percent)
	case AwaitsResultReader:
		return "the job waits for its result to be read"
	case JobFailing:
		return "a step has failed, and the other steps finish their calls"
	case SpillingInput:
		return "its input is being written to the store"
	case AwaitsOutputMigration:
		return fmt.Sprintf("another worker can't reach worker %s, which must first move its outputs to the store", r.Detail)
	case PoolStatus:
		return r.Detail
	case NoSSHHosts:
		return "no host is ready"
	case NoWorkers:
		return "no worker is attached"
	}
	return r.formatWorkerReason()
}

// FormatReasons returns the reasons as one text, separated by commas.
func FormatReasons(reasons []Reason) string {
	parts := make([]string, len(reasons))
	for i, r := range reasons {
		parts[i] = r.String()
	}
	return strings.Join(parts, ", ")
}

// singularAndPlural returns the singular and the plural phrase for a reason that applies to workers.
func (r Reason) singularAndPlural() (one, many string) {
	// For a missing program or Python environment, name the flag that provides it, and for a driver, the import.
	if program, ok := strings.CutPrefix(r.Detail, "command:"); ok && r.Kind == LacksProcessor {
		text := fmt.Sprintf("may not run `%s` (start a worker with --allow-command %[1]s)", program)
		switch program {
		case "*":
			text = "may not run uploaded programs (start a worker with --allow-command '*')"
		case "python3":
			text = "may not run `python3` (start a worker with --allow-command python3, or for a function with --python-env default=VENV)"
		}
		return text, text
	}
	if name, ok := strings.CutPrefix(r.Detail, "python:"); ok && r.Kind == LacksProcessor {
		text := fmt.Sprintf(" no Python environment named `%s` (workers name theirs with --python-env NAME=VENV)", name)
		return "has" + text, "have" + text
	}
	if name, ok := protocol.ParseDriverRequirement(r.Detail); ok && r.Kind == LacksProcessor {
		text := fmt.Sprintf(" the driver `%s` (%s)", name, protocol.DriverAdvice(name))
		if r.Detail == protocol.SQLProcessor { // the worker may link the driver, and still run no queries
			text = fmt.Sprintf(" the processor `%s` (%s)", r.Detail, protocol.DriverAdvice(name))
		}
		return "lacks" + text, "lack" + text
	}
	if name, ok := protocol.ParseFunctionRequirement(r.Detail); ok && r.Kind == LacksProcessor {
		text := fmt.Sprintf(" no Go function `%s` with the key, value and result types that the job was planned with "+
			"(start a worker of the build that planned the job, or cancel the job and submit it again)", name)
		return "has" + text, "have" + text
	}

	one = workerPhrases[r.Kind].one
	many = workerPhrases[r.Kind].many
	if r.Detail != "" {
		one = fmt.Sprintf(one, r.Detail)
		many = fmt.Sprintf(many, r.Detail)
	}
	return one, many
}

// formatWorkerReason describes a reason that applies to workers, as in "2 of 5 workers are busy".
func (r Reason) formatWorkerReason() string {
	one, many := r.singularAndPlural()
	switch {
	case r.Total == 1:
		return "the only worker " + one
	case r.Count == 1:
		return fmt.Sprintf("1 of %d workers %s", r.Total, one)
	}
	return fmt.Sprintf("%d of %d workers %s", r.Count, r.Total, many)
}

func isOrAre(n int) string {
	if n == 1 {
		return "is"
	}
	return "are"
}

// RoundForDisplay rounds a duration for display.
func RoundForDisplay(d time.Duration) time.Duration {
	if d < time.Second {
		return d.Round(time.Millisecond)
	}
	return d.Round(100 * time.Millisecond)
}
