// Package ledger schedules jobs: it cuts batches, leases them to workers, and decides what each
// failure means. It is deterministic and does no I/O. [Ledger.Step] takes an event, the time and a
// random seed, and returns what the shell must do.
//
// A fact changes the [state.State] at once, and changes each replica when it reads the log. A
// promise is an order that others rely on, so the shell holds it until all earlier facts are
// durable. Sessions, leases and speeds exist only in the leader's memory; a new leader learns them
// from the workers.
//
// To follow a failing batch, read outcome, then fail and decide in failures.go, then bad.go.
// docs/architecture.md says where each of the other rules is.
//
// This package is not part of the public API, and makes no compatibility promise.
//
// # The phases of a task
//
// A task is a batch that is cut and not done. It is always in one phase:
//
//	  it is cut
//	      │
//	      ▼
//	┌► undecided ──── it can run now ───────────────────────────► ready ──► leased ─┐
//	│     │                                                         ▲               │
//	│     ├─ it must back off ─────────► delayed ── its time comes ─┤               │
//	│     │                                                         │               │
//	│     ├─ it has no attempt left, ──► suspect ── another batch ──┤               │
//	│     │  perhaps from an outage                 succeeds        │               │
//	│     │                                                         │               │
//	│     ├─ it would fail a job that ─► parked ─── the job needs ──┘               │
//	│     │  may end without it (LIMIT)             it after all                    │
//	│     │                                                                         │
//	│     └─ it is done, or split ─────► dropped                                    │
//	│                                                                               │
//	└─────────────────────────────── its lease ends ────────────────────────────────┘
//
// The picture shows the usual ways. The table transitions in task.go lists all of them, and
// task.enter panics on any other.
//
// The phase is independent of the task's kind. A task that searches for a bad record goes through
// the same phases with leases of kind halve, and then of kind set aside.
package ledger
