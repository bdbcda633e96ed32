package coordinator

import (
	"cmp"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/cluster/gossip"
	"github.com/millrace/millrace/internal/cluster/identity"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/storage/store"
)

// Config holds a coordinator's settings. If a field is zero, the default in the field's comment applies.
type Config struct {
	// Logger gets a line for each state change of a job or a session, and a debug line for each lease. If it is
	// nil, nothing is logged. A logger that blocks would stall the coordinator, so real processes log through a
	// telemetry.LogQueue.
	Logger *slog.Logger
	// Version is the binary's version, or empty if it is unknown.
	Version string

	// Store holds the outputs of jobs; nil means memory. The caller closes it.
	Store store.Store
	// StoreURL is where workers can open the store directly, or empty if they can't.
	StoreURL string
	// PrivateStore makes workers reach the store through the coordinator. A worker is rejected if it can read the
	// store directly at StoreURL.
	PrivateStore bool
	// LeaseKeys returns the keys for signing leases. New leases are signed with the first key, and signatures
	// made with any of the keys are accepted. LeaseKeys must be set if TLS is used. If it is nil, leases are not
	// signed.
	LeaseKeys func() [][]byte
	// Lasting keeps the ledger's log in Store. Jobs then outlive this process, and coordinators that share the
	// store elect a leader. If Lasting is false, there is no log, and answers are sent without waiting for a
	// write.
	Lasting bool
	// Secured records in the log that the cluster uses certificates.
	Secured bool
	// CertificateExpires returns the expiry time of this coordinator's certificate. It is nil without TLS.
	CertificateExpires func() time.Time
	// Address is this coordinator's advertised address, of at most 255 bytes. It is required if Lasting is set.
	Address string
	// Peers are the options for dialling another coordinator.
	Peers []grpc.DialOption
	// Leads is called with the term and the log's name when this coordinator becomes the leader, and
	// with zeros when it stops leading. It must not block.
	Leads func(term uint64, log gossip.LogName)
	// Damaged is called when a damaged object blocks the log. The coordinator keeps running, because
	// the object may be restored. It must not block.
	Damaged func(error)
	// Members returns the members that gossip currently knows. A hung leader can't process the updates from
	// Observe, so its watchdog calls Members to find the new leader.
	Members func() []gossip.Member

	// Leave stops the process after an operator has drained this coordinator. It must not block.
	Leave func()

	// Bans is the set of banned names. The coordinator keeps it in sync with the log, both as the leader and as a
	// standby.
	Bans *identity.Bans

	// Lease is how long a lease lasts without a renewal. The default is 10 s.
	Lease time.Duration
	// Heartbeat is how often a worker must renew its leases. The default is 1 s, or longer with many workers. It
	// is at most a third of Lease, so that a lease survives two lost heartbeats.
	Heartbeat time.Duration
	// WorkerGone is how long to wait for a disconnected worker to return. The default is 30 s, or three times
	// Lease if that is longer.
	WorkerGone time.Duration
	// TargetLease is how long an automatically sized batch should take. Zero selects the ledger's default.
	TargetLease time.Duration

	// Quotas limits the concurrent leases of each named user, over all jobs. By default there are no quotas. A
	// name has 1 to 63 bytes.
	Quotas map[string]int
	// DefaultQuota is the quota of every user that Quotas does not name. The default is no limit.
	DefaultQuota int
	// MaxBatchTime is the time limit for one attempt at a batch. The default is no limit.
	MaxBatchTime time.Duration

	// KeepFor is how long an ended job and its result are kept, unless the job sets its own time. The default is
	// an hour. A job that can be retried stays for at least 7 days, while there is room.
	KeepFor time.Duration

	// InProcessWorker means that there is exactly one worker. Failure messages then omit the worker's name.
	InProcessWorker bool
	// Planner and Cores are passed on to the ledger. See ledger.Config.
	Planner string
	Cores   int
	// RetainBytes is a size limit for read-once results. A result up to this size stays in Store after it is read,
	// so that the job can be retried.
	RetainBytes int64
	// Shows is a job from an earlier run, which the coordinator loads when it starts. It may be nil, and must be
	// nil if Lasting is set.
	Shows *Stored
	// JobPrefix is the text before the number in a job ID. The default is a part of the log's name, followed by a
	// hyphen.
	JobPrefix string

	// MaxUpload limits the bytes that a client uploads with a job. The default is 100 GiB.
	MaxUpload int64

	// Access says what clients may do with other users' jobs. The default is AccessOwn.
	Access Access

	// MaxMemory limits the memory used for callers, in bytes. The default is 1 GiB. It is split equally among four
	// uses: open calls, large messages, job definitions, and results in transit. Another eighth of MaxMemory, on
	// top of the limit, is used for receiving requests.
	MaxMemory int64
	// MaxJobs limits the number of unfinished jobs. The default is 20,000. A user's jobs may not outnumber the
	// free places that remain, so one user gets at most half of the limit.
	MaxJobs int
	// WaitForWorker is how long a job waits for a suitable worker when none of the attached workers can run it.
	// The default is 24 h.
	WaitForWorker time.Duration
	// KeepJobs is the maximum number of ended jobs that are kept. The oldest are removed first. The default is
	// 1,000.
	KeepJobs int
	// MaxSessions limits the workers that are attached at one time. The default is 10,000.
	MaxSessions int
	// MaxWatchers limits the number of WatchJob streams. The default is 20,000. A caller's streams may not
	// outnumber the free places that remain, so one caller gets at most half of the limit.
	MaxWatchers int
	// MaxReaders limits the number of streams that read results. Callers share it by the same rule as MaxWatchers.
	// The default is 512.
	MaxReaders int

	// SessionQueue is how many orders may be queued for one worker. A worker that falls further behind is
	// disconnected. The default is 100,000.
	SessionQueue int

	// wallTime extracts the wall-clock time from a time.Time. Tests replace it to simulate setting the clock.
	wallTime func(time.Time) model.Time
}

// Bounds of the settings.
const (
	minLease     = 100 * time.Millisecond
	maxLease     = time.Hour
	minHeartbeat = 10 * time.Millisecond
	maxCount     = 10_000_000
	maxKeep      = 10 * 365 * 24 * time.Hour
	maxAddress   = 255

	// memoryShares is the number of equal budgets into which MaxMemory is divided. minMemory is the lowest allowed
	// MaxMemory.
	memoryShares = 4
	minMemory    = 64 << 20
)

// DefaultMaxUpload is the default of MaxUpload.
const DefaultMaxUpload = 100 << 30

// withDefaults fills in the zero fields.
func (c Config) withDefaults() Config {
	usual := ledger.DefaultConfig()
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Leads == nil {
		c.Leads = func(uint64, gossip.LogName) {}
	}
	if c.Damaged == nil {
		c.Damaged = func(error) {}
	}
	if c.Members == nil {
		c.Members = func() []gossip.Member { return nil }
	}
	if c.wallTime == nil {
		c.wallTime = func(t time.Time) model.Time { return model.Time(t.UnixNano()) }
	}
	if c.Bans == nil {
		c.Bans = &identity.Bans{}
	}
	if c.Leave == nil {
		c.Leave = func() {}
	}
	if c.Store == nil {
		c.Store = store.NewMemory()
	}
	c.Lease = cmp.Or(c.Lease, usual.Fleet.LeaseDuration)
	c.Heartbeat = cmp.Or(c.Heartbeat, min(usual.Fleet.HeartbeatInterval, c.Lease/3))
	c.WorkerGone = cmp.Or(c.WorkerGone, max(usual.Fleet.ReconnectTimeout, 3*c.Lease))
	c.TargetLease = cmp.Or(c.TargetLease, usual.BatchSizing.TargetDuration)
	c.KeepFor = cmp.Or(c.KeepFor, usual.JobRetention)
	c.MaxUpload = cmp.Or(c.MaxUpload, DefaultMaxUpload)
	c.MaxMemory = cmp.Or(c.MaxMemory, 1<<30)
	c.Access = cmp.Or(c.Access, AccessOwn)
	c.MaxJobs = cmp.Or(c.MaxJobs, usual.MaxLiveJobs)
	c.WaitForWorker = cmp.Or(c.WaitForWorker, usual.UnschedulableTimeout)
	c.KeepJobs = cmp.Or(c.KeepJobs, usual.MaxEndedJobs)
	c.MaxSessions = cmp.Or(c.MaxSessions, usual.Fleet.MaxWorkers)
	c.MaxWatchers = cmp.Or(c.MaxWatchers, 20_000)
	c.MaxReaders = cmp.Or(c.MaxReaders, 512)
	c.SessionQueue = cmp.Or(c.SessionQueue, 100_000)
	return c
}

// check returns all errors in the settings.
func (c Config) check() error {
	return errors.Join(c.checkTimes(), c.checkLimits(), c.checkQuotas())
}

// checkTimes validates the durations in the config. It checks Lease first, because the bounds of other durations
// depend on Lease.
func (c Config) checkTimes() error {
	if err := within("Lease (--lease)", c.Lease, minLease, maxLease); err != nil {
		return err
	}
	return errors.Join(
		within("Heartbeat (--heartbeat)", c.Heartbeat, minHeartbeat, c.Lease/3),
		within("TargetLease (--target-lease)", c.TargetLease, 0, maxLease),
		within("WorkerGone (--worker-gone)", c.WorkerGone, c.Lease, maxKeep),
		within("MaxBatchTime (--max-batch-time)", c.MaxBatchTime, 0, maxKeep),
		within("KeepFor (--keep-for)", c.KeepFor, time.Millisecond, maxKeep),
		within("WaitForWorker (--wait-for-worker)", c.WaitForWorker, time.Millisecond, maxKeep),
	)
}

func (c Config) checkLimits() error {
	shortest := 0
	if c.Lasting {
		shortest = 1
	}
	return errors.Join(
		within("the length of Address", len(c.Address), shortest, maxAddress),
		within("DefaultQuota", c.DefaultQuota, 0, maxCount),
		within("MaxUpload (--max-upload)", c.MaxUpload, 1, 1<<62),
		within("MaxMemory (--max-memory)", c.MaxMemory, minMemory, 1<<62),
		c.Access.check(),
		within("MaxJobs (--max-jobs)", c.MaxJobs, 1, maxCount),
		within("KeepJobs (--keep-jobs)", c.KeepJobs, 1, maxCount),
		within("MaxSessions (--max-workers)", c.MaxSessions, 1, maxCount),
		within("MaxWatchers", c.MaxWatchers, 1, maxCount),
		within("MaxReaders", c.MaxReaders, 1, maxCount),
		within("SessionQueue", c.SessionQueue, 16, maxCount),
	)
}

func (c Config) checkQuotas() error {
	var faults []error
	for _, user := range slices.Sorted(maps.Keys(c.Quotas)) {
		if user == "" || len(user) > maxName {
			faults = append(faults, fmt.Errorf("coordinator: Quotas has the user %q; a name has 1 to %d bytes", user, maxName))
		}
		faults = append(faults, within(fmt.Sprintf("Quotas[%q]", user), c.Quotas[user], 1, maxCount))
	}
	return errors.Join(faults...)
}

// ledger returns the ledger's settings.
func (c Config) ledger() ledger.Config {
	l := ledger.DefaultConfig()
	l.Fleet.LeaseDuration = c.Lease
	l.Fleet.HeartbeatInterval = c.Heartbeat
	l.Fleet.ReconnectTimeout = c.WorkerGone
	l.Fleet.MaxWorkers = c.MaxSessions
	l.FailoverGrace = c.Lease
	l.SlotQuotasByUser = c.Quotas
	l.DefaultSlotQuota = c.DefaultQuota
	l.JobRetention = c.KeepFor
	l.BatchSizing.TargetDuration = c.TargetLease
	l.BatchSizing.MinDuration = min(l.BatchSizing.MinDuration, c.TargetLease)
	l.MaxLiveJobs = c.MaxJobs
	l.MaxEndedJobs = c.KeepJobs
	l.MaxJobMemoryBytes = c.MaxMemory / memoryShares
	l.UnschedulableTimeout = c.WaitForWorker
	l.InProcessWorker = c.InProcessWorker
	l.MaxBatchTimeout = c.MaxBatchTime
	l.PlanningWorkerName = c.Planner
	l.MaxBuiltinStageLeases = c.Cores
	l.SingleWorker = c.InProcessWorker && c.Planner == ""
	return l
}

func within[T int | int64 | time.Duration](name string, v, low, high T) error {
	if v < low || v > high {
		return fmt.Errorf("coordinator: %s is %s; it must be from %s to %s", name, figure(v), figure(low), figure(high))
	}
	return nil
}

// figure formats the value of a setting.
func figure[T int | int64 | time.Duration](v T) string {
	if d, ok := any(v).(time.Duration); ok {
		return jobspec.FormatDuration(d)
	}
	return fmt.Sprint(v)
}
