// Package placement describes jobs, workers and the reasons for waiting in words that users can read. It contains only the
// wording and the read-only views. The ledger finds the reasons, with the same code that it uses to grant leases.
//
// This package is not part of the public API, and makes no compatibility promise.
package placement

import (
	"fmt"
	"strings"
	"time"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Kind is a kind of reason why a batch is not leased.
type Kind uint8

// The kinds of reasons. The first group applies to a job, and the other groups to a worker.
const (
	Nothing       Kind = iota // the batch can be leased
	Uploading                 // the job's client has not uploaded all files yet
	Earlier                   // an unfinished job with the same bookmark must run first
	Paused                    // the job is paused
	Gathering                 // a new leader waits for N workers that may be running the job
	Limit                     // the job is at its limit of N leases
	Rate                      // the job's rate can keep only N leases busy
	Quota                     // the user is at the quota of N slots
	Delay                     // the job's delay has not ended
	Alike                     // N batches failed with the error in Name, so the circuit breaker is open
	DiskFull                  // the disk in Name is full; if For is set, the job fails after that time
	Backoff                   // N batches wait for a retry
	Suspect                   // N batches have no attempts left; other batches will show if the data is at fault
	Leased                    // all remaining batches are leased; N is the number of leases
	Later                     // the stage in Name waits for this stage, which has done N of M positions
	Reader                    // the job waits for its result to be read
	Spilling                  // the stage's input is being written to the store
	ShuffleServer             // the worker in Name must first move its outputs to the store
	Failing                   // a stage has failed, and the other stages are finishing their batches
	NoWorkers                 // no worker is attached
	NoHosts                   // none of the hosts given with --ssh is attached
	Pool                      // Name says what a pool is doing, or why the pool can't help

	LacksLabel     // the worker lacks the label in Name
	LacksProcessor // the worker lacks the processor in Name
	LacksGPUs      // the worker has fewer GPUs than the amount in Name
	Disconnected   // the worker has no session
	Draining       // the worker is shutting down
	Cordoned       // an operator has cordoned the worker
	Suspected      // the session or gossip suggests that the worker is dead
	Excluded       // the worker's host, which is in Name, is excluded from the stage
	Failed         // the worker has already failed this batch
	Avoided        // the job has failed on the worker's host, which is in Name
	NoInput        // the worker can't find the batch's input
	Full           // the worker's disk is full
	Ineligible     // the worker can't run the stage; Name says why
	Ending         // the worker's allocation ends before the batch would finish
	Alone          // the worker is busy, and the batch needs the whole worker
	Cramped        // other stages of the job hold slots that the batch would use
	Reserved       // the worker is reserved for another batch
	GPUsTaken      // the worker's free GPU capacity is less than the amount in Name
	FewSlots       // the worker has fewer free slots than the stage needs for its cores or memory
	NotLoaded      // the worker has not loaded the stage's function, but other workers have
	Streaming      // all of the worker's slots are taken by the drivers of streams
	Busy           // the worker has no free slot

	LacksMemory        // the job may use less memory on the worker than the amount in Name
	MemoryOverQuota    // the slots that hold the stage's memory on the worker would exceed the user's quota
	StreamsHoldMemory  // the drivers of streams leave too few of the worker's slots for the stage's memory
	AwaitsLargerWorker // the batch has run out of memory, and waits for a clearly larger worker

	Kinds
)

// workerPhrases has a singular and a plural phrase for each kind of reason that applies to workers.
var workerPhrases = [Kinds][2]string{
	LacksLabel:     {"lacks the label `%s`", "lack the label `%s`"},
	LacksProcessor: {"lacks the processor `%s`", "lack the processor `%s`"},
	Draining:       {"is draining", "are draining"},
	Cordoned:       {"is cordoned", "are cordoned"},
	Suspected:      {"is suspected to be dead or cut off (see `millrace workers`)", "are suspected to be dead or cut off (see `millrace workers`)"},
	Excluded:       {"is on %s, which is excluded from the stage after repeated failures", "are on %s, which is excluded from the stage after repeated failures"},
	Failed:         {"has already failed the batch", "have already failed the batch"},
	Avoided:        {"is on %s, where the job has failed, so another host is tried first", "are on %s, where the job has failed, so another host is tried first"},
	NoInput:        {"does not find the batch's input", "do not find the batch's input"},
	Full:           {"has a full disk", "have full disks"},
	Ineligible:     {"can't run it: %s", "can't run it: %s"},
	Ending:         {"ends too soon for the batch (--until)", "end too soon for the batch (--until)"},
	Cramped:        {"runs another stage, and the batch waits to use all slots", "run another stage, and the batch waits to use all slots"},
	Alone:          {"is busy, and the batch must run alone because it ran out of memory or may have crashed workers", "are busy, and the batch must run alone because it ran out of memory or may have crashed workers"},
	Reserved:       {"is reserved for a batch that waits for slots or GPUs", "are reserved for batches that wait for slots or GPUs"},
	LacksGPUs:      {"lacks the %s that the stage needs", "lack the %s that the stage needs"},
	GPUsTaken:      {"has its GPUs in use (--gpus %s)", "have their GPUs in use (--gpus %s)"},
	FewSlots:       {"has too few free slots for --cpus or --memory", "have too few free slots for --cpus or --memory"},
	NotLoaded:      {"has not loaded the function, and other workers have", "have not loaded the function, and other workers have"},
	Streaming:      {"has a stream in every slot (add a worker, or pause a stream)", "have a stream in every slot (add a worker, or pause a stream)"},
	Busy:           {"is busy", "are busy"},

	LacksMemory:        {"lacks the %s that the stage needs (lower --memory, or raise --max-memory)", "lack the %s that the stage needs (lower --memory, or raise --max-memory)"},
	MemoryOverQuota:    {"needs more slots for --memory than the user's quota leaves", "need more slots for --memory than the user's quota leaves"},
	StreamsHoldMemory:  {"has too few slots for --memory beside its streams (add a worker, or pause a stream)", "have too few slots for --memory beside their streams (add a worker, or pause a stream)"},
	AwaitsLargerWorker: {"has too little memory for the batch, which waits for a larger worker", "have too little memory for the batch, which waits for a larger worker"},
}

// Reason is why a batch or a job waits.
type Reason struct {
	Kind Kind
	// Name is the label, processor, stage or user that the reason refers to. For some kinds, it is a message from
	// a worker.
	Name string
	// N out of M workers, batches or positions are affected by the reason.
	N, M int
	// For is how long the reason will last, if that is known.
	For model.Duration
}

// String returns the reason as a sentence without a full stop.
func (r Reason) String() string {
	switch r.Kind {
	case Uploading:
		return "its client has not uploaded all files yet"
	case Earlier:
		return "an unfinished job of its bookmark runs first"
	case Paused:
		return "the job is paused"
	case Gathering:
		return fmt.Sprintf("the leader is new: %s may still be running the job, and %s given %v to reconnect", Count(r.N, "worker", "workers"), isAre(r.N), Shown(r.For))
	case Limit:
		return fmt.Sprintf("the job is at its concurrency limit: %d", r.N)
	case Rate:
		return "the job is at its rate limit (--rate), which needs only " + Count(r.N, "batch", "batches") + " at a time"
	case Quota:
		return fmt.Sprintf("the user `%s` is at the slot quota: %d", r.Name, r.N)
	case Delay:
		return fmt.Sprintf("the job's delay has not ended: it ends in %v", Shown(r.For))
	case Backoff:
		again := fmt.Sprintf("%s failed and %s waiting for a retry, the first in %v", Count(r.N, "batch has", "batches have"), isAre(r.N), Shown(r.For))
		if r.Name == "" {
			return again
		}
		return again + ": " + r.Name
	case Alike:
		again := "retrying one now"
		if r.For > 0 {
			again = fmt.Sprintf("retrying one in %v", Shown(r.For))
		}
		return fmt.Sprintf("%s failed with the same error, and none has succeeded since; %s: %s", Count(r.N, "batch has", "batches have"), again, r.Name)
	case DiskFull:
		if r.For == 0 {
			return "the job waits for room: " + r.Name
		}
		return fmt.Sprintf("the job waits for room, for up to %s more: %s", Count(int((r.For+time.Minute-1)/time.Minute), "minute", "minutes"), r.Name)
	case Suspect:
		return fmt.Sprintf("%s no retries left; the other batches will show whether the data is at fault", Count(r.N, "batch has", "batches have"))
	case Leased:
		return "all remaining batches are assigned to workers: " + Count(r.N, "attempt", "attempts")
	case Later:
		if r.M == 1 {
			return fmt.Sprintf("stage `%s` waits for the previous stage, which is one batch", r.Name)
		}
		return fmt.Sprintf("stage `%s` waits for the previous stage, which is %.0f%% done", r.Name, 100*float64(r.N)/float64(max(r.M, 1)))
	case Reader:
		return "the job waits for its result to be read"
	case Failing:
		return "a step has failed, and the other steps finish their calls"
	case Spilling:
		return "its input is being written to the store"
	case ShuffleServer:
		return fmt.Sprintf("another worker can't reach worker %s, which must first move its outputs to the store", r.Name)
	case Pool:
		return r.Name
	case NoHosts:
		return "no host is ready"
	case NoWorkers:
		return "no worker is attached"
	}
	return r.workers()
}

// Sentence returns the reasons as one text, separated by commas.
func Sentence(reasons []Reason) string {
	parts := make([]string, len(reasons))
	for i, r := range reasons {
		parts[i] = r.String()
	}
	return strings.Join(parts, ", ")
}

// phrases returns the singular and the plural phrase for a reason that applies to workers.
func (r Reason) phrases() (one, many string) {
	one = workerPhrases[r.Kind][0]
	many = workerPhrases[r.Kind][1]
	if program, ok := strings.CutPrefix(r.Name, "command:"); ok && r.Kind == LacksProcessor {
		phrase := fmt.Sprintf("may not run `%s` (start a worker with --allow-command %[1]s)", program)
		switch program {
		case "*":
			phrase = "may not run uploaded programs (start a worker with --allow-command '*')"
		case "python3":
			phrase = "may not run `python3` (start a worker with --allow-command python3, or for a function with --python-env default=VENV)"
		}
		return phrase, phrase
	}
	if name, ok := strings.CutPrefix(r.Name, "python:"); ok && r.Kind == LacksProcessor {
		phrase := fmt.Sprintf(" no Python environment named `%s` (workers name theirs with --python-env NAME=VENV)", name)
		return "has" + phrase, "have" + phrase
	}
	if r.Name != "" {
		one = fmt.Sprintf(one, r.Name)
		many = fmt.Sprintf(many, r.Name)
	}
	return one, many
}

// workers describes a reason that applies to N of M workers.
func (r Reason) workers() string {
	one, many := r.phrases()
	switch {
	case r.M == 1:
		return "the only worker " + one
	case r.N == 1:
		return fmt.Sprintf("1 of %d workers %s", r.M, one)
	}
	return fmt.Sprintf("%d of %d workers %s", r.N, r.M, many)
}

// Count returns n followed by the singular or the plural.
func Count(n int, one, many string) string {
	if n == 1 {
		return "1 " + one
	}
	return fmt.Sprintf("%d %s", n, many)
}

func isAre(n int) string {
	if n == 1 {
		return "is"
	}
	return "are"
}

// Shown rounds a duration for display.
func Shown(d time.Duration) time.Duration {
	if d < time.Second {
		return d.Round(time.Millisecond)
	}
	return d.Round(100 * time.Millisecond)
}
