package ledger

import (
	"time"

	"github.com/millrace/millrace/coordinator/ledger/cut"
	"github.com/millrace/millrace/coordinator/ledger/workers"
)

// Config holds the ledger's limits and settings.
type Config struct {
	Fleet workers.Config
	Sizes cut.Sizes

	// Grace is how long a new leader waits for the previous leader's workers.
	Grace time.Duration
	// StandStill is how late a step must be for the leader to count as suspended. Leases are then
	// extended. 0 turns this off.
	StandStill time.Duration
	// BackoffMin and BackoffMax bound the wait before the next attempt.
	BackoffMin, BackoffMax time.Duration
	// RecallAfter is how long a lease may wait at a busy worker before it is recalled for an idle
	// one.
	RecallAfter time.Duration
	// LoneBytes is the input size at which a stage's only batch takes all free slots of its worker. An exchange
	// smaller than LoneBytes is read in one batch, which also takes all free slots.
	LoneBytes int64
	// MaxLost is how often in a row a batch may be lost with its worker without spending an
	// attempt.
	MaxLost uint32
	// Stuck is how long other batches wait for a batch that makes no progress. It applies to a breaker's trial, an
	// isolated batch, and a straggler whose parts have overtaken it.
	Stuck time.Duration
	// Race is the threshold for speculative execution. A batch is raced when its remaining time is Race times the
	// expected time of a new attempt. 0 turns speculation off.
	Race float64
	// Alike is how many batches in a row must fail with the same error to open the breaker.
	// BreakerMax is the longest wait between trials.
	Alike      int
	BreakerMax time.Duration

	// MergeFanIn is how many neighbouring outputs one merge reads. A stage's outputs are merged before they are
	// collected if there are more than MergeFanIn of them, with at least MergeBytes in total.
	MergeFanIn int
	MergeBytes int64
	// InlineBytes is the largest result that stays in the ledger instead of the store. MaxInline is
	// the most input bytes that a lease carries.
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
	// PreemptAfter is how long a user waits before slots are taken from a user who has more.
	PreemptAfter time.Duration
	// PlanTime is the time limit of planning for a job without a batch timeout. MaxBatchTime
	// caps every job's time limit, unless it is 0.
	PlanTime, MaxBatchTime time.Duration
	// KeepFor is the default time for which an ended job and its result are kept.
	KeepFor time.Duration
	// KeepAfterRead is how long a job is kept after its last reader has left, in case that reader resumes.
	// MaxReadDelay is the longest time by which readers can delay a job's expiry.
	KeepAfterRead, MaxReadDelay time.Duration
	// KeepKey is how long a submission's key outlives its job. KeepTemporaryKey is the same for a key that the
	// client generated itself.
	KeepKey, KeepTemporaryKey time.Duration
	// KeepJobs limits ended jobs, MaxJobs live jobs, and MaxCordoned cordoned names.
	KeepJobs, MaxJobs, MaxCordoned int
	// MaxKeys limits the keys of forgotten jobs. Each takes about 700 bytes.
	MaxKeys int

	// MaxHeld limits the memory of live and kept jobs, in bytes.
	MaxHeld int64

	// WaitForWorker is how long a job waits for a worker that can run it.
	WaitForWorker time.Duration
	// UploadGone is how long a job waits for a silent client's uploads.
	UploadGone time.Duration

	// LoneWorker is set if the only worker runs in the client's process. Errors then don't name the
	// worker.
	LoneWorker bool
	// Planner is the name of the lone worker if remote hosts help it, and is empty otherwise. That worker then
	// only plans and commits, and the hosts do everything else.
	Planner string
	// OneWorker means that the cluster never has a second worker.
	OneWorker bool
	// Cores limits the leases of a stage that runs no program or function; 0 means no limit. It is meant for a
	// lone worker that has more slots than cores.
	Cores int
}

// DefaultConfig returns the documented defaults.
func DefaultConfig() Config {
	return Config{
		Fleet: workers.Config{
			Lease: 10 * time.Second, Heartbeat: time.Second, Gone: 30 * time.Second,
			PauseAfter: 3, PauseMin: time.Second, PauseMax: time.Minute,
			MaxWorkers: 10_000, MaxSlots: 4_096, MaxCredit: 1 << 18,
		},
		Sizes: cut.Sizes{
			Target: time.Second, Least: 40 * time.Millisecond,
			First: 8 << 20, Min: 256 << 10, Max: 64 << 20, Exchange: 128 << 20,
			Piece: 256 << 10, FanIn: 128, MergeCost: 32,
			FirstRecords: 10_000, MinRecords: 1, MaxRecords: 8_000_000, MaxFiles: 2048,
		},
		Grace: 10 * time.Second, StandStill: 200 * time.Millisecond,
		BackoffMin: 100 * time.Millisecond, BackoffMax: 30 * time.Second, RecallAfter: 20 * time.Millisecond,
		LoneBytes: 4 << 20, MaxLost: 3, Stuck: time.Minute, Race: 1.5, Alike: 4, BreakerMax: time.Minute,
		PreemptAfter: 30 * time.Second, PlanTime: 10 * time.Minute,
		MergeFanIn: 64, MergeBytes: 8 << 20,
		InlineBytes: 16 << 10, MaxInline: 8 << 20, MaxOutputs: 500_000, UnreadBytes: 1 << 30, UnreadOutputs: 2_000,
		KeepFor: time.Hour, KeepAfterRead: 15 * time.Minute, MaxReadDelay: 24 * time.Hour,
		KeepKey: 30 * 24 * time.Hour, KeepTemporaryKey: 10 * time.Minute,
		KeepJobs: 1_000, MaxJobs: 20_000, MaxCordoned: 100_000, MaxKeys: 200_000,
		MaxHeld: 256 << 20, WaitForWorker: 24 * time.Hour, UploadGone: 10 * time.Minute,
	}
}
