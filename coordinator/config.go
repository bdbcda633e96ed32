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

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/identity"
	"github.com/millrace/millrace/store"
)

// Config is what an operator may set. A zero field takes its default, which is
// the figure given with it.
type Config struct {
	// Logger gets one line for each transition of a job and of a session, and
	// one for each lease at level debug; nothing is logged when it is nil.
	Logger *slog.Logger
	// Version is the version of the program, for workers and people; empty when
	// it is not known.
	Version string

	// Store holds the outputs of jobs; memory when nil. It stays its owner's.
	Store store.Store
	// StoreURL is where workers may open the store themselves; empty when they
	// can't.
	StoreURL string
	// PrivateStore makes workers reach the store through the coordinator, and refuses
	// workers that can read it at StoreURL.
	PrivateStore bool
	// LeaseKeys returns the keys for sealing leases: the first seals, and all are accepted.
	// It must be set with TLS. Leases are not sealed when it is nil.
	LeaseKeys func() [][]byte
	// Lasting has the ledger's log in the Store, too: jobs outlive this process, and
	// of several coordinators with one store one leads, and the others stand by.
	// Without it nothing is kept, and everything is promised at once.
	Lasting bool
	// Secured marks the log as that of a fleet with certificates.
	Secured bool
	// Address is where clients and workers reach this coordinator, as others are
	// told; at most 255 bytes. It is needed with Lasting.
	Address string
	// Peers are how another coordinator is dialled.
	Peers []grpc.DialOption
	// Leads is called when this coordinator begins to lead in a term, and with 0 when
	// it does no more. It must not block.
	Leads func(term uint64)

	// Leave ends this coordinator's process, which an operator has drained. It must not block.
	Leave func()

	// Bans is kept equal to the banned names in the log, on the leader and on standbys.
	Bans *identity.Bans

	// Lease is how long a lease lasts without a renewal: 10 s.
	Lease time.Duration
	// Heartbeat is how often a worker must renew: 1 s, and more with many
	// workers. At most a third of Lease, so that two lost heartbeats cost
	// nothing.
	Heartbeat time.Duration
	// WorkerGone is how long a worker may be away before it is not expected back:
	// 30 s, or three times Lease where that is more.
	WorkerGone time.Duration
	// TargetLease is how long a batch that is cut by measured speed should
	// take: the ledger's own default.
	TargetLease time.Duration

	// Quotas are how many leases a user may have at a time, over all of his
	// jobs, by his name; there are none by default. Names have 1 to 63 bytes.
	Quotas map[string]int
	// DefaultQuota is the quota of every user that Quotas does not name: none.
	DefaultQuota int
	// MaxBatchTime is the longest time for one attempt at a batch: no limit.
	MaxBatchTime time.Duration

	// KeepFor is how long an ended job, and its result, is kept when its client
	// did not say: 1 h.
	KeepFor time.Duration

	// LoneWorker says that there is one worker and will be no other: failures do
	// not name it then.
	LoneWorker bool

	// MaxUpload bounds the files that a client uploads with a job, in bytes: 100 GiB.
	MaxUpload int64

	// Access is what clients may do with the jobs of others: AccessOwn.
	Access Access

	// MaxMemory is what callers may take of this process's memory, in bytes: a quarter each
	// for open calls, for large requests, for what is kept of jobs, and for results on their
	// way: 1 GiB.
	MaxMemory int64
	// MaxJobs bounds the jobs that have not ended: 20,000. Nobody may have more of them than
	// he leaves to others.
	MaxJobs int
	// WaitForWorker is how long a job waits for a worker that can run it, while there are
	// others: 24 h.
	WaitForWorker time.Duration
	// KeepJobs is how many ended jobs are remembered at most, newest first: 1,000.
	KeepJobs int
	// MaxSessions bounds the workers that are attached at one time: 10,000.
	MaxSessions int
	// MaxWatchers bounds the WatchJob streams: 20,000. Nobody may have more than he leaves to
	// others.
	MaxWatchers int
	// MaxReaders bounds those who read results at one time, likewise: 512.
	MaxReaders int

	// Inbox is how many calls wait for the ledger before further ones are
	// refused, and sessions are slowed down: 4,096.
	Inbox int
	// SessionQueue is how many leases, acknowledgements and other orders wait
	// for a worker that does not read, before it is disconnected: 100,000.
	SessionQueue int
	// MaxMessage bounds a message to the coordinator in bytes, and with it a
	// plan: 64 MiB.
	MaxMessage int
}

// What a worker or client can be told in one go.
const (
	minLease     = 100 * time.Millisecond
	maxLease     = time.Hour
	minHeartbeat = 10 * time.Millisecond
	minMessage   = 2 << 20 // a part of an object and its frame
	maxMessage   = 1 << 30
	maxCount     = 10_000_000
	maxKeep      = 10 * 365 * 24 * time.Hour
	maxAddress   = 255

	// memoryShares is into how many parts MaxMemory is divided, and minMemory the least
	// that makes sense.
	memoryShares = 4
	minMemory    = 64 << 20
)

// DefaultMaxUpload is MaxUpload where nobody says.
const DefaultMaxUpload = 100 << 30

// withDefaults fills in what was left at zero.
func (c Config) withDefaults() Config {
	usual := ledger.DefaultConfig()
	if c.Logger == nil {
		c.Logger = slog.New(slog.DiscardHandler)
	}
	if c.Leads == nil {
		c.Leads = func(uint64) {}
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
	c.Lease = cmp.Or(c.Lease, usual.Fleet.Lease)
	c.Heartbeat = cmp.Or(c.Heartbeat, min(usual.Fleet.Heartbeat, c.Lease/3))
	c.WorkerGone = cmp.Or(c.WorkerGone, max(usual.Fleet.Gone, 3*c.Lease))
	c.TargetLease = cmp.Or(c.TargetLease, usual.Sizes.Target)
	c.KeepFor = cmp.Or(c.KeepFor, usual.KeepFor)
	c.MaxUpload = cmp.Or(c.MaxUpload, DefaultMaxUpload)
	c.MaxMemory = cmp.Or(c.MaxMemory, 1<<30)
	c.Access = cmp.Or(c.Access, AccessOwn)
	c.MaxJobs = cmp.Or(c.MaxJobs, usual.MaxJobs)
	c.WaitForWorker = cmp.Or(c.WaitForWorker, usual.WaitForWorker)
	c.KeepJobs = cmp.Or(c.KeepJobs, usual.KeepJobs)
	c.MaxSessions = cmp.Or(c.MaxSessions, usual.Fleet.MaxWorkers)
	c.MaxWatchers = cmp.Or(c.MaxWatchers, 20_000)
	c.MaxReaders = cmp.Or(c.MaxReaders, 512)
	c.Inbox = cmp.Or(c.Inbox, 4_096)
	c.SessionQueue = cmp.Or(c.SessionQueue, 100_000)
	c.MaxMessage = cmp.Or(c.MaxMessage, api.MaxMessageBytes)
	return c
}

// check tells all that is wrong with the settings at once.
func (c Config) check() error {
	if err := errors.Join(c.checkTimes(), c.checkLimits(), c.checkQuotas()); err != nil {
		return err
	}
	return c.ledger().Check()
}

// checkTimes tells what is wrong with the times of leases and workers. Those
// that depend on another one are looked at once that is right.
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
		within("Inbox", c.Inbox, 1, maxCount),
		within("SessionQueue", c.SessionQueue, 16, maxCount),
		within("MaxMessage", c.MaxMessage, minMessage, maxMessage),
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

// ledger is the part of the config that is the ledger's.
func (c Config) ledger() ledger.Config {
	l := ledger.DefaultConfig()
	l.Fleet.Lease, l.Fleet.Heartbeat, l.Fleet.Gone, l.Fleet.MaxWorkers = c.Lease, c.Heartbeat, c.WorkerGone, c.MaxSessions
	l.Grace = c.Lease
	l.Quotas, l.DefaultQuota, l.KeepFor = c.Quotas, c.DefaultQuota, c.KeepFor
	l.Sizes.Target = c.TargetLease
	l.Sizes.Least = min(l.Sizes.Least, c.TargetLease)
	l.MaxJobs, l.KeepJobs, l.MaxHeld, l.WaitForWorker = c.MaxJobs, c.KeepJobs, c.MaxMemory/memoryShares, c.WaitForWorker
	l.LoneWorker, l.MaxBatchTime = c.LoneWorker, c.MaxBatchTime
	return l
}

func within[T int | int64 | time.Duration](name string, v, low, high T) error {
	if v < low || v > high {
		return fmt.Errorf("coordinator: %s is %s; it must be from %s to %s", name, figure(v), figure(low), figure(high))
	}
	return nil
}

// figure is a setting as it is written.
func figure[T int | int64 | time.Duration](v T) string {
	if d, ok := any(v).(time.Duration); ok {
		return api.FormatDuration(d)
	}
	return fmt.Sprint(v)
}
