package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/batching"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/ledger/workers"
	"github.com/millrace/millrace/internal/contract/retries"
)

// Config holds the ledger's limits and settings. Start from [DefaultConfig], because the zero value is not usable.
type Config struct {
	Fleet       workers.Config
	BatchSizing batching.Config

	// JobIDSalt is the random part of the IDs of the jobs that are submitted in this term. The ledger only logs it.
	JobIDSalt uint32

	// FailoverGrace is how long a new leader waits for the previous leader's workers.
	FailoverGrace time.Duration
	// LeaderFreezeThreshold is the threshold for detecting that the leader's process was frozen: a step comes at least
	// this late. Leases are then extended by the pause; see leader_pauses.go. 0 turns the detection off.
	LeaderFreezeThreshold time.Duration
	// BackoffMin and BackoffMax bound the wait before the next attempt.
	BackoffMin, BackoffMax time.Duration
	// RecallQueuedLeaseAfter is how long a lease may be queued at a busy worker before it is taken back and given to a
	// worker with a free slot.
	RecallQueuedLeaseAfter time.Duration
	// RepeatedOfferInterval is how soon all workers are offered leases again after a batch has avoided one of them.
	RepeatedOfferInterval time.Duration
	// MinMultiSlotStageBytes is a size threshold. If a stage has only one batch, and its input is at least this large,
	// the batch takes all free slots of its worker. An exchange smaller than MinMultiSlotStageBytes is read in one
	// batch, which also takes all free slots.
	MinMultiSlotStageBytes int64
	// MaxConsecutiveLosses is the number of workers in a row whose loss makes a batch fail.
	MaxConsecutiveLosses uint32
	// NoProgressTimeout is how long other batches wait for a batch that makes no progress. It applies to three kinds of
	// batches: a paused stage's trial, a batch that runs alone after a crash, and a straggler whose speculative
	// attempts have overtaken it.
	NoProgressTimeout time.Duration
	// SpeculationFactor is the threshold for speculative execution. A batch gets a second attempt when its remaining
	// time is at least SpeculationFactor times the expected duration of a new attempt. 0 turns speculation off.
	SpeculationFactor float64
	// BreakerFailureThreshold is how many batches in a row must fail with the same error to open the breaker; see also
	// failJobOnceOtherBatchesEnd. MaxBreakerCooldown is the longest wait between trials.
	BreakerFailureThreshold int
	MaxBreakerCooldown      time.Duration

	// MergeFanIn is how many neighbouring outputs one merge reads. If a stage has more than MergeFanIn outputs,
	// with at least MinMergeBytes in total, they are merged before a later stage reads them.
	MergeFanIn    int
	MinMergeBytes int64
	// MaxInlineResultBytes is the size of the largest result that stays in the ledger instead of the store.
	// MaxInlineLeaseBytes limits the bytes of input data that are sent inside a lease.
	MaxInlineResultBytes, MaxInlineLeaseBytes int
	// MaxOutputsReadPerStage limits the outputs that a stage reads, so that a lease fits into a message.
	MaxOutputsReadPerStage int
	// MaxUnreadResultBytes and MaxUnreadResultOutputs limit the unread part of a read-once result. At either limit,
	// the job waits for its reader.
	MaxUnreadResultBytes   int64
	MaxUnreadResultOutputs int
	// MaxStreamQueueBytes limits a stream's appended input that no checkpoint covers, and likewise its unconfirmed
	// results. MaxInlineQueueBytes is the memory that either may take before it is spilled.
	MaxStreamQueueBytes, MaxInlineQueueBytes int64

	// SlotQuotasByUser limits each named user's slots across all jobs. DefaultSlotQuota applies to the other
	// users; 0 is no limit.
	SlotQuotasByUser map[string]int
	DefaultSlotQuota int
	// PreemptAfter is how long a user's jobs wait before the ledger preempts a batch of a much lower priority, or
	// of a user who has more slots. It is also the age at which a lease stalls a claim; see worker_reservation.go.
	PreemptAfter time.Duration
	// PlanTimeout is the time limit for planning a job that has no batch timeout. MaxBatchTimeout is an upper bound on
	// every job's batch timeout, or 0 for no bound.
	PlanTimeout, MaxBatchTimeout time.Duration
	// JobRetention is the default time for which an ended job and its result are kept. ExtendedJobRetention applies
	// instead if it is longer, and the job can be retried or has unread results.
	JobRetention, ExtendedJobRetention time.Duration
	// RetentionAfterRead is how long a job is kept after its last reader has left, in case that reader resumes.
	// MaxRetentionExtension is the longest time by which readers can delay a job's expiry.
	RetentionAfterRead, MaxRetentionExtension time.Duration
	// SubmissionKeyRetention is how long a submission's key is remembered after its job is gone. TemporaryKeyRetention
	// applies instead if the client generated the key itself.
	SubmissionKeyRetention, TemporaryKeyRetention time.Duration
	// MaxEndedJobs limits the number of ended jobs. MaxLiveJobs limits the number of live jobs. MaxCordonedWorkers
	// limits the number of cordoned worker names.
	MaxEndedJobs, MaxLiveJobs, MaxCordonedWorkers int
	// MaxSubmissionKeys limits how many submission keys are remembered for jobs that are gone. Each key takes about 700
	// bytes.
	MaxSubmissionKeys int

	// MaxJobMemoryBytes limits the memory of live and retained jobs.
	MaxJobMemoryBytes int64
	// ResultHoldTime is how long the result of a waiting submission is held, from the step that decides to send it. The
	// API promises 30 seconds, and the rest of the default allows for the log write that precedes the response.
	// MaxHeldResultMemoryBytes limits the memory of these results.
	ResultHoldTime           time.Duration
	MaxHeldResultMemoryBytes int64

	// UnschedulableTimeout is how long a job waits for a worker that can run it.
	UnschedulableTimeout time.Duration
	// UploadIdleTimeout is how long a job waits for its uploads while its client sends nothing.
	UploadIdleTimeout time.Duration

	// InProcessWorker is set if the only worker runs in the client's process. Errors then don't name the worker.
	InProcessWorker bool
	// PlanningWorkerName is the name of the in-process worker if remote hosts help it, and is empty otherwise. That
	// worker then only plans and commits, and the hosts do everything else.
	PlanningWorkerName string
	// SingleWorker means that the cluster never has a second worker.
	SingleWorker bool
	// MaxLeasesWithoutUserCode limits the leases of a stage that runs no program or function; 0 means no limit. It is
	// meant for an in-process worker that has more slots than cores.
	MaxLeasesWithoutUserCode int
}

// DefaultConfig returns the documented defaults.
func DefaultConfig() Config {
	return Config{
		Fleet: workers.Config{
			LeaseDuration: 10 * time.Second, HeartbeatInterval: time.Second, ReconnectTimeout: 30 * time.Second,
			MaxWorkers: 10_000, MaxSlotsPerWorker: 4_096, MaxLeaseCreditPerWorker: 1 << 18,
		},
		BatchSizing: batching.Config{
			TargetDuration: time.Second, MinDuration: 40 * time.Millisecond,
			InitialMaxBytes: 8 << 20, InitialMinBytes: 256 << 10, MaxBytes: 64 << 20, MaxExchangeBatchBytes: 128 << 20,
			ShuffleBlockBytes: 256 << 10, MaxMergeFanIn: 128, MinShuffleBlocksSavedByMerge: 32,
			InitialMaxRecords: 10_000, InitialMinRecords: 1, MaxRecords: 8_000_000, MaxFilesPerBatch: 2048,
		},

		FailoverGrace: 10 * time.Second, LeaderFreezeThreshold: 200 * time.Millisecond,
		BackoffMin: 100 * time.Millisecond, BackoffMax: 30 * time.Second, RecallQueuedLeaseAfter: 20 * time.Millisecond,
		MaxConsecutiveLosses: 10, NoProgressTimeout: time.Minute, SpeculationFactor: 1.5,
		BreakerFailureThreshold: 4, MaxBreakerCooldown: time.Minute,
		PreemptAfter: 30 * time.Second, PlanTimeout: 10 * time.Minute, RepeatedOfferInterval: time.Second,

		MinMultiSlotStageBytes: 4 << 20, MergeFanIn: 64, MinMergeBytes: 8 << 20,
		MaxInlineResultBytes: 16 << 10, MaxInlineLeaseBytes: 8 << 20, MaxOutputsReadPerStage: 500_000,
		MaxUnreadResultBytes: 1 << 30, MaxUnreadResultOutputs: 2_000,
		MaxStreamQueueBytes: 1 << 30, MaxInlineQueueBytes: state.MaxInlineGroupBytes,

		JobRetention: time.Hour, ExtendedJobRetention: retries.RetentionPeriod,
		RetentionAfterRead: 15 * time.Minute, MaxRetentionExtension: 24 * time.Hour,
		SubmissionKeyRetention: 30 * 24 * time.Hour, TemporaryKeyRetention: 10 * time.Minute,

		MaxEndedJobs: 1_000, MaxLiveJobs: 20_000, MaxCordonedWorkers: 100_000, MaxSubmissionKeys: 200_000,
		MaxJobMemoryBytes: 256 << 20, UnschedulableTimeout: 24 * time.Hour, UploadIdleTimeout: 10 * time.Minute,

		ResultHoldTime: 35 * time.Second, MaxHeldResultMemoryBytes: 128 << 20,
	}
}
