package ledger

import (
	"errors"
	"fmt"
	"maps"
	"slices"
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
	// LoneBytes is the input size from which the only batch of a stage takes all free slots of its
	// worker. A smaller exchange is one batch, which takes them too.
	LoneBytes int64
	// MaxLost is how often in a row a batch may be lost with its worker without spending an
	// attempt.
	MaxLost uint32
	// Stuck is the least time that a batch may run without progress. StuckPart is the same for a
	// part of a batch that was stuck.
	Stuck, StuckPart time.Duration
	// Race starts speculative execution when a batch's remaining time is this many times that of a
	// new attempt. 0 turns speculation off.
	Race float64
	// Alike is how many batches in a row must fail with the same error to open the breaker.
	// BreakerMax is the longest wait between trials.
	Alike      int
	BreakerMax time.Duration

	// MergeFanIn is how many neighbouring outputs one merge reads. A stage's outputs are merged
	// before they are collected if there are more than that, with at least MergeBytes in total.
	MergeFanIn int
	MergeBytes int64
	// InlineBytes is the largest result that stays in the ledger instead of the store. MaxInline is
	// the most input bytes that a lease carries.
	InlineBytes, MaxInline int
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
	// KeepFor is the default time for which an ended job and its result are kept. KeepKey is how
	// much longer its submission key is kept.
	KeepFor, KeepKey time.Duration
	// KeepJobs limits ended jobs, MaxJobs live jobs, and MaxCordoned cordoned names.
	KeepJobs, MaxJobs, MaxCordoned int

	// MaxHeld limits the memory of live and kept jobs, in bytes.
	MaxHeld int64

	// WaitForWorker is how long a job waits for a worker that can run it.
	WaitForWorker time.Duration
	// UploadGone is how long a job waits for a silent client's uploads.
	UploadGone time.Duration

	// LoneWorker is set if the only worker runs in the client's process. Errors then don't name the
	// worker.
	LoneWorker bool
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
			FirstRecords: 10_000, MinRecords: 1, MaxRecords: 8_000_000, MaxFiles: 2048,
		},
		Grace: 10 * time.Second, StandStill: 200 * time.Millisecond,
		BackoffMin: 100 * time.Millisecond, BackoffMax: 30 * time.Second, RecallAfter: 20 * time.Millisecond,
		LoneBytes: 4 << 20, MaxLost: 3, Stuck: time.Minute, StuckPart: time.Second, Race: 1.5, Alike: 4, BreakerMax: time.Minute,
		PreemptAfter: 30 * time.Second, PlanTime: 10 * time.Minute,
		MergeFanIn: 64, MergeBytes: 8 << 20,
		InlineBytes: 16 << 10, MaxInline: 8 << 20, UnreadBytes: 1 << 30, UnreadOutputs: 2_000,
		KeepFor: time.Hour, KeepKey: 24 * time.Hour, KeepJobs: 1_000, MaxJobs: 20_000, MaxCordoned: 100_000,
		MaxHeld: 256 << 20, WaitForWorker: 24 * time.Hour, UploadGone: 10 * time.Minute,
	}
}

// Check returns all errors in the config, joined.
func (c Config) Check() error {
	var faults []error
	check := func(ok bool, format string, args ...any) {
		if !ok {
			faults = append(faults, fmt.Errorf(format, args...))
		}
	}
	f, s := &c.Fleet, &c.Sizes
	check(f.Lease > 0, "Lease is %v: it must be positive", f.Lease)
	check(f.Heartbeat > 0 && f.Heartbeat*2 <= f.Lease, "Heartbeat is %v: it must be positive, and at most half of Lease (%v)", f.Heartbeat, f.Lease)
	check(f.Gone >= f.Lease, "Gone is %v: it must be at least Lease (%v)", f.Gone, f.Lease)
	check(f.PauseAfter > 0 && f.PauseMin > 0 && f.PauseMin <= f.PauseMax,
		"PauseAfter, PauseMin and PauseMax are %d, %v and %v: they must be positive, and the last not the shorter one", f.PauseAfter, f.PauseMin, f.PauseMax)
	check(f.MaxWorkers > 0 && f.MaxSlots > 0 && f.MaxCredit >= f.MaxSlots,
		"MaxWorkers, MaxSlots and MaxCredit are %d, %d and %d: they must be positive, and the last at least the one before", f.MaxWorkers, f.MaxSlots, f.MaxCredit)
	check(s.Least > 0 && s.Least <= s.Target, "Least is %v: it must be positive, and at most Target (%v)", s.Least, s.Target)
	check(s.Min > 0 && s.Min <= s.First && s.First <= s.Max, "Min, First and Max are %d, %d and %d bytes: they must be positive and rise", s.Min, s.First, s.Max)
	check(s.MinRecords > 0 && s.MinRecords <= s.FirstRecords && s.FirstRecords <= s.MaxRecords,
		"MinRecords, FirstRecords and MaxRecords are %d, %d and %d: they must be positive and rise", s.MinRecords, s.FirstRecords, s.MaxRecords)
	check(s.MaxFiles > 0 && s.Exchange > 0, "MaxFiles and Exchange are %d and %d: they must be positive", s.MaxFiles, s.Exchange)
	check(c.Grace >= 0 && c.StandStill >= 0, "Grace and StandStill are %v and %v: they must not be negative", c.Grace, c.StandStill)
	check(c.BackoffMin > 0 && c.BackoffMin <= c.BackoffMax, "BackoffMin is %v: it must be positive, and at most BackoffMax (%v)", c.BackoffMin, c.BackoffMax)
	check(c.Stuck > 0 && c.StuckPart > 0, "Stuck and StuckPart are %v and %v: they must be positive", c.Stuck, c.StuckPart)
	check(c.Race == 0 || c.Race >= 1, "Race is %g: it must be at least 1; with 0 nothing is raced", c.Race)
	check(c.Alike > 0 && c.BreakerMax >= c.BackoffMin, "Alike and BreakerMax are %d and %v: the first must be positive, the other at least BackoffMin (%v)", c.Alike, c.BreakerMax, c.BackoffMin)
	check(c.RecallAfter > 0, "RecallAfter is %v: it must be positive", c.RecallAfter)
	check(c.PreemptAfter > 0 && c.PlanTime > 0, "PreemptAfter and PlanTime are %v and %v: they must be positive", c.PreemptAfter, c.PlanTime)
	check(c.MaxBatchTime >= 0, "MaxBatchTime is %v: it must not be negative; 0 is no limit", c.MaxBatchTime)
	check(c.MergeFanIn >= 2, "MergeFanIn is %d: it must be at least 2", c.MergeFanIn)
	check(c.UnreadBytes > 0 && c.UnreadOutputs > 0, "UnreadBytes and UnreadOutputs are %d and %d: they must be positive", c.UnreadBytes, c.UnreadOutputs)
	check(c.DefaultQuota >= 0, "DefaultQuota is %d: it must not be negative; 0 is no limit", c.DefaultQuota)
	for _, user := range slices.Sorted(maps.Keys(c.Quotas)) {
		check(c.Quotas[user] > 0, "the quota of %q is %d: it must be positive", user, c.Quotas[user])
	}
	check(c.KeepFor > 0 && c.KeepKey >= 0, "KeepFor and KeepKey are %v and %v: the first must be positive, the other not negative", c.KeepFor, c.KeepKey)
	check(c.MaxJobs > 0 && c.KeepJobs >= 0, "MaxJobs and KeepJobs are %d and %d: the first must be positive, the other not negative", c.MaxJobs, c.KeepJobs)
	check(c.MaxHeld > 0, "MaxHeld is %d: it must be positive", c.MaxHeld)
	check(c.UploadGone > 0 && c.WaitForWorker > 0, "UploadGone and WaitForWorker are %v and %v: they must be positive", c.UploadGone, c.WaitForWorker)
	return errors.Join(faults...)
}
