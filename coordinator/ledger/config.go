package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/retries"
)

// Config holds the ledger's limits and settings.
type Config struct {
	Fleet workers.Config
	Sizes batching.Config

	// Grace is how long a new leader waits for the previous leader's workers.
	Grace time.Duration
	// StandStill is the threshold for detecting that the leader's process was suspended: a step comes at least
	// this late. Leases are then extended. 0 turns the detection off.
	StandStill time.Duration
	// BackoffMin and BackoffMax bound the wait before the next attempt.
	BackoffMin, BackoffMax time.Duration
	// RecallAfter is how long a lease may be queued at a busy worker before it is taken back and given to an idle
	// worker.
	RecallAfter time.Duration
	// LargeStageBytes is a size threshold. If a stage has only one batch, and its input is at least this large, the
	// batch takes all free slots of its worker. An exchange smaller than LargeStageBytes is read in one batch, which
	// also takes all free slots.
	LargeStageBytes int64
	// MaxLost is the number of workers in a row whose loss makes a batch fail.
	MaxLost uint32
	// Stuck is how long other batches wait for a batch that makes no progress. It applies to three kinds of
	// batches: a circuit breaker's trial, a batch that runs alone after a crash, and a straggler whose speculative
	// attempts have overtaken it.
	Stuck time.Duration
	// SpeculationFactor is the threshold for speculative execution. A batch gets a second attempt when its remaining time is at
	// least SpeculationFactor times the expected duration of a new attempt. 0 turns speculation off.
	SpeculationFactor float64
	// Alike is how many batches in a row must fail with the same error to open the breaker; see also
	// failAfterOthers. BreakerMax is the longest wait between trials.
	Alike      int
	BreakerMax time.Duration

	// MergeFanIn is how many neighbouring outputs one merge reads. If a stage has more than MergeFanIn outputs,
	// with at least MergeBytes in total, they are merged before a later stage reads them.
	MergeFanIn int
	MergeBytes int64
	// InlineBytes is the size of the largest result that stays in the ledger instead of the store. MaxInline
	// limits the bytes of input data that are sent inside a lease.
	InlineBytes, MaxInline int
	// MaxOutputs limits the outputs that a stage reads, so that a lease fits into a message.
	MaxOutputs int
	// UnreadBytes and UnreadOutputs limit the unread part of a read-once result. At either limit,
	// the job waits for its reader.
	UnreadBytes   int64
	UnreadOutputs int

	// Quotas limit each named user's slots across all jobs. DefaultQuota applies to the other
	// users; 0 is no limit.
	Quotas       map[string]int
	DefaultQuota int
	// PreemptAfter is how long a user's jobs wait before the ledger preempts a batch of a user who has more slots.
	// It is also the age at which a lease stalls a reservation; see worker_reservation.go.
	PreemptAfter time.Duration
	// PlanTime is the time limit for planning a job that has no batch timeout. MaxBatchTime is an upper bound on
	// every job's batch timeout, or 0 for no bound.
	PlanTime, MaxBatchTime time.Duration
	// KeepFor is the default time for which an ended job and its result are kept. KeepRetriable applies instead if it
	// is longer, and the job can be retried.
	KeepFor, KeepRetriable time.Duration
	// KeepAfterRead is how long a job is kept after its last reader has left, in case that reader resumes.
	// MaxReadDelay is the longest time by which readers can delay a job's expiry.
	KeepAfterRead, MaxReadDelay time.Duration
	// KeepKey is how long a submission's key is remembered after its job is gone. KeepTemporaryKey applies instead
	// if the client generated the key itself.
	KeepKey, KeepTemporaryKey time.Duration
	// KeepJobs limits the number of ended jobs. MaxJobs limits the number of live jobs. MaxCordoned limits the
	// number of cordoned worker names.
	KeepJobs, MaxJobs, MaxCordoned int
	// MaxKeys limits how many submission keys are remembered for jobs that are gone. Each key takes about 700
	// bytes.
	MaxKeys int

	// MaxHeld limits the memory of live and kept jobs, in bytes.
	MaxHeld int64

	// WaitForWorker is how long a job waits for a worker that can run it.
	WaitForWorker time.Duration
	// UploadGone is how long a job waits for its uploads while its client sends nothing.
	UploadGone time.Duration

	// InProcessWorker is set if the only worker runs in the client's process. Errors then don't name the
	// worker.
	InProcessWorker bool
	// Planner is the name of the in-process worker if remote hosts help it, and is empty otherwise. That worker then
	// only plans and commits, and the hosts do everything else.
	Planner string
	// OneWorker means that the cluster never has a second worker.
	OneWorker bool
	// Cores limits the leases of a stage that runs no program or function; 0 means no limit. It is meant for a
	// in-process worker that has more slots than cores.
	Cores int
}

// DefaultConfig returns the documented defaults.
func DefaultConfig() Config {
	return Config{
		Fleet: workers.Config{
			LeaseDuration: 10 * time.Second, HeartbeatInterval: time.Second, ReconnectTimeout: 30 * time.Second,
			MaxWorkers: 10_000, MaxSlotsPerWorker: 4_096, MaxCreditPerWorker: 1 << 18,
		},
		Sizes: batching.Config{
			TargetDuration: time.Second, MinDuration: 40 * time.Millisecond,
			InitialMaxBytes: 8 << 20, InitialMinBytes: 256 << 10, MaxBytes: 64 << 20, MaxExchangeBatchBytes: 128 << 20,
			ShuffleBlockBytes: 256 << 10, MaxMergeFanIn: 128, MinBlocksSavedByMerge: 32,
			InitialMaxRecords: 10_000, InitialMinRecords: 1, MaxRecords: 8_000_000, MaxFiles: 2048,
		},
		Grace: 10 * time.Second, StandStill: 200 * time.Millisecond,
		BackoffMin: 100 * time.Millisecond, BackoffMax: 30 * time.Second, RecallAfter: 20 * time.Millisecond,
		LargeStageBytes: 4 << 20, MaxLost: 10, Stuck: time.Minute, SpeculationFactor: 1.5, Alike: 4, BreakerMax: time.Minute,
		PreemptAfter: 30 * time.Second, PlanTime: 10 * time.Minute,
		MergeFanIn: 64, MergeBytes: 8 << 20,
		InlineBytes: 16 << 10, MaxInline: 8 << 20, MaxOutputs: 500_000, UnreadBytes: 1 << 30, UnreadOutputs: 2_000,
		KeepFor: time.Hour, KeepRetriable: retries.Keep, KeepAfterRead: 15 * time.Minute, MaxReadDelay: 24 * time.Hour,
		KeepKey: 30 * 24 * time.Hour, KeepTemporaryKey: 10 * time.Minute,
		KeepJobs: 1_000, MaxJobs: 20_000, MaxCordoned: 100_000, MaxKeys: 200_000,
		MaxHeld: 256 << 20, WaitForWorker: 24 * time.Hour, UploadGone: 10 * time.Minute,
	}
}
