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
	// ProxyWorkerStoreAccess makes workers reach the store through the coordinator. A worker is rejected if it can read
	// the store directly at StoreURL.
	ProxyWorkerStoreAccess bool
	// LeaseSigningKeys returns the keys for signing leases. New leases are signed with the first key, and signatures
	// made with any of the keys are accepted. LeaseSigningKeys must be set if TLS is used. If it is nil, leases are not
	// signed.
	LeaseSigningKeys func() [][]byte
	// HasDurableLog keeps the ledger's log in Store. Jobs then outlive this process, and coordinators that share the
	// store elect a leader. If HasDurableLog is false, there is no log, and answers are sent without waiting for a
	// write.
	HasDurableLog bool
	// UsesCertificates records in the log that the cluster uses certificates.
	UsesCertificates bool
	// CertificateExpiry returns the expiry time of this coordinator's certificate. It is nil without TLS.
	CertificateExpiry func() time.Time
	// Address is this coordinator's advertised address, of at most 255 bytes. It is required if HasDurableLog is set.
	Address string
	// PeerDialOptions are the options for dialling another coordinator.
	PeerDialOptions []grpc.DialOption
	// OnLeadershipChange is called with the term and the log's name when this coordinator becomes the leader, and
	// with zeros when it stops leading. It must not block.
	OnLeadershipChange func(term uint64, log gossip.LogName)
	// OnLogDamaged is called when a damaged object blocks the log. The coordinator keeps running, because
	// the object may be restored. It must not block.
	OnLogDamaged func(error)
	// GossipMembers returns the members that gossip currently knows. A hung leader can't process the updates from
	// ObserveMember, so its watchdog calls GossipMembers to find the new leader.
	GossipMembers func() []gossip.Member

	// OnDrained stops the process after an operator has drained this coordinator. It must not block.
	OnDrained func()

	// Bans is the set of banned names. The coordinator keeps it in sync with the log, both as the leader and as a
	// standby.
	Bans *identity.Bans

	// LeaseDuration is how long a lease lasts without a renewal. The default is 10 s.
	LeaseDuration time.Duration
	// HeartbeatInterval is how often a worker must renew its leases. The default is 1 s, or longer with many workers.
	// It is at most a third of LeaseDuration, so that a lease survives two lost heartbeats.
	HeartbeatInterval time.Duration
	// WorkerReconnectTimeout is how long to wait for a disconnected worker to return. The default is 30 s, or three
	// times LeaseDuration if that is longer.
	WorkerReconnectTimeout time.Duration
	// TargetBatchTime is how long an automatically sized batch should take. Zero selects the ledger's default.
	TargetBatchTime time.Duration

	// SlotQuotasByUser limits the concurrent leases of each named user, over all jobs, and separately the user's
	// bundles of calls. By default there are no quotas. A name has 1 to 63 bytes.
	SlotQuotasByUser map[string]int
	// DefaultSlotQuota is the quota of every user that SlotQuotasByUser does not name. The default is no limit.
	DefaultSlotQuota int
	// MaxBatchTime is the time limit for one attempt at a batch. The default is no limit.
	MaxBatchTime time.Duration

	// JobRetention is how long an ended job and its result are kept, unless the job sets its own time. The default is
	// an hour. A job that can be retried stays for at least 7 days, while there is room.
	JobRetention time.Duration

	// InProcessWorker means that there is exactly one worker. Failure messages then omit the worker's name.
	InProcessWorker bool
	// PlanningWorkerName and Cores are passed on to the ledger. See ledger.Config.
	PlanningWorkerName string
	Cores              int
	// MaxRetainedResultBytes is a size limit for read-once results. A result up to this size stays in Store after it is
	// read, so that the job can be retried.
	MaxRetainedResultBytes int64
	// PreloadedJob is a job from an earlier run, which the coordinator loads when it starts. It may be nil, and must be
	// nil if HasDurableLog is set.
	PreloadedJob *StoredJob
	// JobIDPrefix is the text before the number in a job ID. By default, each leader chooses its own; see
	// jobIDCodec.
	JobIDPrefix string

	// MaxUploadBytes limits the bytes that a client uploads with a job. The default is 100 GiB.
	MaxUploadBytes int64

	// JobAccess says what clients may do with other users' jobs. The default is AccessOwn.
	JobAccess JobAccessPolicy

	// MaxMemoryBytes limits the memory used for callers, in bytes. The default is 1 GiB. It is split equally among four
	// uses: open calls, large messages, job definitions, and results in transit. On top of the limit, an eighth of
	// MaxMemoryBytes is used for receiving requests, and another eighth for the results of waiting submissions.
	// The items and outcomes of calls to deployed functions take up to a quarter.
	MaxMemoryBytes int64
	// MaxJobs limits the number of unfinished jobs. The default is 20,000. A user may not have more jobs than the
	// capacity that remains free, so one user gets at most half of the limit.
	MaxJobs int
	// NoEligibleWorkerTimeout is how long a job waits for a suitable worker when none of the attached workers can run
	// it. The default is 24 h.
	NoEligibleWorkerTimeout time.Duration
	// MaxEndedJobs is the maximum number of ended jobs that are kept. The oldest are removed first. The default is
	// 1,000.
	MaxEndedJobs int
	// MaxSessions limits the workers that are attached at one time. The default is 10,000.
	MaxSessions int
	// MaxJobWatchers limits the open calls that watch or wait for a job, or that read its result, dead letters or logs.
	// The default is 20,000. A caller may not have more calls than the capacity that remains free, so one caller gets at
	// most half of the limit.
	MaxJobWatchers int
	// MaxResultReaders limits how many of these reads send data at one time, while the others wait for their turn.
	// Callers share it by the same rule as MaxJobWatchers. The default is 512.
	MaxResultReaders int

	// MaxQueuedOrders is how many orders may be queued for one worker. A worker that falls further behind is
	// disconnected. The default is 100,000.
	MaxQueuedOrders int

	// wallTime extracts the wall-clock time from a time.Time. Tests replace it to simulate setting the clock.
	wallTime func(time.Time) model.Time
	// maxStreamQueueBytes replaces the ledger's default in tests.
	maxStreamQueueBytes int64
}

// Bounds of the settings.
const (
	minLeaseDuration     = 100 * time.Millisecond
	maxLeaseDuration     = time.Hour
	minHeartbeatInterval = 10 * time.Millisecond
	maxCountSetting      = 10_000_000
	maxDurationSetting   = 10 * 365 * 24 * time.Hour
	maxByteSetting       = 1 << 62
	maxAddressBytes      = 255
	minMemoryBytes       = 64 << 20
	minQueuedOrders      = 16
)

// memoryBudgetCount is the number of equal budgets into which MaxMemoryBytes is divided.
const memoryBudgetCount = 4

// Defaults of the settings that the ledger doesn't define.
const (
	defaultMaxMemoryBytes  = 1 << 30
	defaultMaxWatchers     = 20_000
	defaultMaxReaders      = 512
	defaultMaxQueuedOrders = 100_000
)

// DefaultMaxUploadBytes is the default of MaxUploadBytes.
const DefaultMaxUploadBytes = 100 << 30

// withDefaults fills in the zero fields.
func (c Config) withDefaults() Config {
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.OnLeadershipChange == nil {
		c.OnLeadershipChange = func(uint64, gossip.LogName) {}
	}
	if c.OnLogDamaged == nil {
		c.OnLogDamaged = func(error) {}
	}
	if c.GossipMembers == nil {
		c.GossipMembers = func() []gossip.Member { return nil }
	}
	if c.wallTime == nil {
		c.wallTime = func(t time.Time) model.Time { return model.Time(t.UnixNano()) }
	}
	if c.Bans == nil {
		c.Bans = &identity.Bans{}
	}
	if c.OnDrained == nil {
		c.OnDrained = func() {}
	}
	if c.Store == nil {
		c.Store = store.NewMemory()
	}

	defaults := ledger.DefaultConfig()
	c.LeaseDuration = cmp.Or(c.LeaseDuration, defaults.Fleet.LeaseDuration)
	c.HeartbeatInterval = cmp.Or(c.HeartbeatInterval, min(defaults.Fleet.HeartbeatInterval, c.LeaseDuration/3))
	c.WorkerReconnectTimeout = cmp.Or(c.WorkerReconnectTimeout, max(defaults.Fleet.ReconnectTimeout, 3*c.LeaseDuration))
	c.TargetBatchTime = cmp.Or(c.TargetBatchTime, defaults.BatchSizing.TargetDuration)
	c.JobRetention = cmp.Or(c.JobRetention, defaults.JobRetention)

	c.MaxUploadBytes = cmp.Or(c.MaxUploadBytes, DefaultMaxUploadBytes)
	c.MaxMemoryBytes = cmp.Or(c.MaxMemoryBytes, defaultMaxMemoryBytes)
	c.JobAccess = cmp.Or(c.JobAccess, AccessOwn)
	c.MaxJobs = cmp.Or(c.MaxJobs, defaults.MaxLiveJobs)
	c.NoEligibleWorkerTimeout = cmp.Or(c.NoEligibleWorkerTimeout, defaults.UnschedulableTimeout)
	c.MaxEndedJobs = cmp.Or(c.MaxEndedJobs, defaults.MaxEndedJobs)
	c.MaxSessions = cmp.Or(c.MaxSessions, defaults.Fleet.MaxWorkers)
	c.MaxJobWatchers = cmp.Or(c.MaxJobWatchers, defaultMaxWatchers)
	c.MaxResultReaders = cmp.Or(c.MaxResultReaders, defaultMaxReaders)
	c.MaxQueuedOrders = cmp.Or(c.MaxQueuedOrders, defaultMaxQueuedOrders)
	return c
}

// validate returns all errors in the settings. Users of the command line see these errors, so each one also names the
// setting's flag, if it has one.
func (c Config) validate() error {
	return errors.Join(c.validateDurations(), c.validateLimits(), c.validateQuotas())
}

// validateDurations validates the durations in the config. It checks LeaseDuration first, because the bounds of other
// durations depend on it.
func (c Config) validateDurations() error {
	if err := checkSettingRange("LeaseDuration (--lease)", c.LeaseDuration, minLeaseDuration, maxLeaseDuration); err != nil {
		return err
	}
	return errors.Join(
		checkSettingRange("HeartbeatInterval (--heartbeat)", c.HeartbeatInterval, minHeartbeatInterval, c.LeaseDuration/3),
		checkSettingRange("TargetBatchTime (--target-lease)", c.TargetBatchTime, 0, maxLeaseDuration),
		checkSettingRange("WorkerReconnectTimeout (--worker-gone)", c.WorkerReconnectTimeout, c.LeaseDuration, maxDurationSetting),
		checkSettingRange("MaxBatchTime (--max-batch-time)", c.MaxBatchTime, 0, maxDurationSetting),
		checkSettingRange("JobRetention (--keep-for)", c.JobRetention, time.Millisecond, maxDurationSetting),
		checkSettingRange("NoEligibleWorkerTimeout (--wait-for-worker)", c.NoEligibleWorkerTimeout, time.Millisecond, maxDurationSetting),
	)
}

func (c Config) validateLimits() error {
	minAddressBytes := 0
	if c.HasDurableLog {
		minAddressBytes = 1
	}
	return errors.Join(
		checkSettingRange("the length of Address", len(c.Address), minAddressBytes, maxAddressBytes),
		checkSettingRange("DefaultSlotQuota", c.DefaultSlotQuota, 0, maxCountSetting),
		checkSettingRange("MaxUploadBytes (--max-upload)", c.MaxUploadBytes, 1, maxByteSetting),
		checkSettingRange("MaxMemoryBytes (--max-memory)", c.MaxMemoryBytes, minMemoryBytes, maxByteSetting),
		c.JobAccess.validate(),
		checkSettingRange("MaxJobs (--max-jobs)", c.MaxJobs, 1, maxCountSetting),
		checkSettingRange("MaxEndedJobs (--keep-jobs)", c.MaxEndedJobs, 1, maxCountSetting),
		checkSettingRange("MaxSessions (--max-workers)", c.MaxSessions, 1, maxCountSetting),
		checkSettingRange("MaxJobWatchers", c.MaxJobWatchers, 1, maxCountSetting),
		checkSettingRange("MaxResultReaders", c.MaxResultReaders, 1, maxCountSetting),
		checkSettingRange("MaxQueuedOrders", c.MaxQueuedOrders, minQueuedOrders, maxCountSetting),
	)
}

func (c Config) validateQuotas() error {
	var errs []error
	for _, user := range slices.Sorted(maps.Keys(c.SlotQuotasByUser)) {
		if user == "" || len(user) > maxNameBytes {
			errs = append(errs, fmt.Errorf("coordinator: SlotQuotasByUser contains the user %q; a name must have 1 to %d bytes", user, maxNameBytes))
		}
		errs = append(errs, checkSettingRange(fmt.Sprintf("SlotQuotasByUser[%q]", user), c.SlotQuotasByUser[user], 1, maxCountSetting))
	}
	return errors.Join(errs...)
}

func (c Config) ledgerConfig() ledger.Config {
	l := ledger.DefaultConfig()
	l.Fleet.LeaseDuration = c.LeaseDuration
	l.Fleet.HeartbeatInterval = c.HeartbeatInterval
	l.Fleet.ReconnectTimeout = c.WorkerReconnectTimeout
	l.Fleet.MaxWorkers = c.MaxSessions
	l.FailoverGrace = c.LeaseDuration

	l.SlotQuotasByUser = c.SlotQuotasByUser
	l.DefaultSlotQuota = c.DefaultSlotQuota
	l.JobRetention = c.JobRetention
	l.BatchSizing.TargetDuration = c.TargetBatchTime
	l.BatchSizing.MinDuration = min(l.BatchSizing.MinDuration, c.TargetBatchTime)
	l.MaxStreamQueueBytes = cmp.Or(c.maxStreamQueueBytes, l.MaxStreamQueueBytes)
	l.MaxLiveJobs = c.MaxJobs
	l.MaxEndedJobs = c.MaxEndedJobs
	l.MaxJobMemoryBytes = c.MaxMemoryBytes / memoryBudgetCount
	l.MaxHeldResultMemoryBytes = l.MaxJobMemoryBytes / 2
	l.UnschedulableTimeout = c.NoEligibleWorkerTimeout

	l.InProcessWorker = c.InProcessWorker
	l.MaxBatchTimeout = c.MaxBatchTime
	l.PlanningWorkerName = c.PlanningWorkerName
	l.MaxLeasesWithoutUserCode = c.Cores
	l.SingleWorker = c.InProcessWorker && c.PlanningWorkerName == ""
	return l
}

func checkSettingRange[T int | int64 | time.Duration](name string, v, low, high T) error {
	if v < low || v > high {
		return fmt.Errorf("coordinator: %s is %s; it must be from %s to %s", name, formatSetting(v), formatSetting(low), formatSetting(high))
	}
	return nil
}

func formatSetting[T int | int64 | time.Duration](v T) string {
	if d, ok := any(v).(time.Duration); ok {
		return jobspec.FormatDuration(d)
	}
	return fmt.Sprint(v)
}
