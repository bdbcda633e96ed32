// Package pool keeps as many workers running as a coordinator wants. It decides when a worker is started or
// cancelled, and how long to back off after a failed start. Idle workers exit by themselves: the pool drains a worker
// only because it is outdated, to replace it with a worker on another host, or because the pool exceeds its maximum.
// A Launcher provides the machines.
package pool

import "context"

// Launcher starts the workers of one pool on a cluster manager. The pool makes one call at a time. Errors are
// shown to the cluster's users, so they must not contain secrets.
type Launcher interface {
	// Start requests a worker, and doesn't wait until it runs.
	Start(ctx context.Context, w Worker) error
	// List returns the pool's allocations, oldest first. It includes allocations that an earlier process of the
	// same pool has started. It may leave out allocations that have ended.
	List(ctx context.Context) ([]Allocation, error)
	// Cancel withdraws a pending allocation. If the allocation has started in the meantime, it should keep
	// running.
	Cancel(ctx context.Context, a Allocation) error
}

// TokenStore is where a pool's workers find their token when they start, such as a file. The pool renews the
// token there, so that it is valid after any wait in a queue.
type TokenStore interface {
	PutToken(ctx context.Context, token string) error
}

// Worker is a worker to start.
type Worker struct {
	// Name names the allocation: the pool's ID, a hyphen and random letters. It is a valid DNS label. The worker's
	// own name consists of its host and the same letters.
	Name string
	// Args are the arguments after `millrace worker`. They include --name, and contain no secrets. The launcher
	// adds --token. It also adds --host if it knows the machine by a name other than the machine's host name.
	Args []string
	// Host is the element of Config.Hosts on which to start the worker. It is empty if the cluster manager
	// chooses.
	Host string
	// HostsToAvoid lists bad hosts, with the most recently reported host last. The cluster manager should choose a
	// different host if it can.
	HostsToAvoid []string
}

// Allocation is a cluster manager's job for one worker.
type Allocation struct {
	// ID is the cluster manager's identifier for the allocation.
	ID string
	// WorkerName is the Worker.Name that was passed to Launcher.Start.
	WorkerName string
	State      AllocationState
	// Reason says why a pending allocation waits. For an ended allocation, it is the last line of the worker's
	// log. It may be empty.
	Reason string
	// WasRevoked means that a person or the cluster manager has ended the allocation, for example with scancel or by
	// preemption.
	WasRevoked bool
	// IsOutdated means that the worker's settings have changed since it was started, so the pool should replace it.
	IsOutdated bool
}

// AllocationState is the phase of an allocation.
type AllocationState int

// The states of an allocation.
const (
	Pending AllocationState = iota // it waits for a machine
	Running                        // it has a machine, but its worker may not have attached yet
	Ending                         // its worker is leaving or has left, and the cluster manager doesn't say why yet
	Ended
)
