// Package ledger schedules jobs: it cuts batches, leases them to workers, and decides what each
// failure means. It is deterministic and does no I/O. [Ledger.Step] takes an event, the time and a
// random seed, and returns what the shell, which is the code that does the I/O, must do.
//
// A fact is a state change. It is applied to the leader's [state.State] at once, and to each replica when the
// replica reads the log. A deferred order is one that others rely on, so the shell delays it until all earlier facts
// are durable. Sessions, leases and speeds exist only in the leader's memory; a new leader learns them from the
// workers.
//
// Each open stage has one role, such as planning, a stream or a commit; stage_roles.go lists the roles.
//
// To learn the package, begin with the Example in example_test.go, which shows the facts and orders of a whole job.
// Then follow one batch through ledger.go and batch.go. It is cut in lease_grant.go and lease_sizing.go, leased in
// lease_issue.go, and ends in lease_outcome.go, lease_success.go and lease_end.go, or else in lease_expiry.go and
// worker_sessions.go. Its output is aggregated by a later stage: advanceJob opens that stage (stage_open.go), and
// stage_inputs.go selects the outputs that it reads. Package coordinator/dispatch carries out the orders.
//
// A failed attempt continues with handleFailedAttempt in fail_policy.go. It asks package verdict what happens to the
// batch, while package blame decides which hosts the next attempt should avoid.
//
// This package is not part of the public API, and makes no compatibility promise.
//
// # Leases and fences
//
// A worker can die, freeze or lose its connection, and the leader can't always tell which. So a batch may run twice,
// even at the same time, but only one result may count. A lease's expiry only decides when to try again. Correctness
// rests on the log, and on the fence ([model.Fence]), which names one attempt and counts the facts that it requires.
//
//  1. The leader grants a lease. Ordinary grants are not logged. The log has only a high-water mark for each stage,
//     up to which positions may be leased.
//  2. Each heartbeat renews all leases of its worker. Without heartbeats, they expire. The time for which the leader
//     itself is paused doesn't count (leader_pauses.go).
//  3. The worker writes its output, and reports the outcome until it is acknowledged.
//  4. The leader accepts a success that is still needed (see staleAttemptReason). It ends the other leases of
//     that range, and logs RangeDone.
//  5. The leader acknowledges the outcome when that fact is durable.
//
// Invariants (a script is in testdata; a quoted name is a planted bug that the simulator must find, from
// internal/tests/sim/testdata/bugs.txt):
//
//   - A range counts once. The first success wins, even if its lease has expired or an earlier leader granted it.
//     expired.txt, failover.txt; "a done range may win once more". A stream's driver is the exception, whose
//     checkpoint is refused once it was replaced. stream_drivers.go; "a replaced driver's late checkpoint counts".
//   - Acknowledged work is durable. "an outcome is acknowledged before it is in the log".
//   - A success is refused if a failover lost a fact that its lease requires, or if the job has started again since
//     the grant. replace-lost-checkpoint.txt, restart.txt; "an attempt counts though its facts were lost".
//   - A success is refused if its fence is from another log, whose jobs may have the same numbers. other-log.txt.
//   - A repeated report never costs the job a stored output, although a worker deletes an output that is refused.
//     "a winner that is reported again is refused".
//   - The grant of a commit waits until its required facts are durable, because a commit can't be undone. "files are
//     committed before their list is in the log".
//   - With --retries 0, an interrupted batch of the user's code starts again only if the user retries the job. So its
//     start is logged before its grant is sent. Streams are exempt. norerun.txt, norerun_failover.txt; "retries: a new
//     leader starts a batch without retries again".
//   - A grant beyond the durable high-water mark waits for the log, so the next leader knows which positions may be
//     leased. handed-out.txt.
//   - A batch's failures are recorded only in the log, so a new leader gives the batch the same verdict. Full disks and
//     failed merges are the exceptions. batch_failure.go, lost-across-failovers.txt; "failures: the leader counts
//     attempts that are not in the log".
//   - Gossip alone ends no lease: the worker's session must also be broken or silent. "gossip alone makes a worker
//     dead".
//
// After a crash:
//
//   - Of the worker, before its report arrives: its leases end when they expire, when the worker counts as dead, or
//     when it attaches without them. Each batch is leased again if it may run twice, until it is lost ten times in a
//     row. An output's name contains its fence, so the attempts can't overwrite each other.
//   - Of the worker, after that: the outcome counts. Only an output that the worker holds on its own disk can be lost;
//     see package internal/engine/exchange.
//   - Of the leader, before RangeDone is durable: workers report their leases and outcomes to the next leader, which
//     adopts the leases that are still needed. It waits for these workers, at most for [Config.FailoverGrace], before
//     it leases the positions below the high-water mark again.
//   - Of the leader, after that: the worker repeats the outcome if the acknowledgement was lost. The range is done
//     already, and doesn't count again.
//
// # The phases of a batch
//
// A batch that is cut and not done is always in one phase:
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
// The picture shows the usual transitions. The variable legalPhaseTransitions lists all legal ones, and
// batch.setPhase panics on any other.
//
// The phase is independent of the batch's kind. A batch that searches for a bad record goes through
// the same phases with leases of kind bisect, and then of kind dead-letter.
//
// # Stages of calls
//
// A batch that calls the user's code may stop before any record. The positions before the stop are
// done, and the later ones are free again. A failed record becomes a batch of its own. After its retries
// it gets at most one more call, on another host, and is then dead-lettered without bisecting.
//
// No batch is stopped for being slow, unless its job or the operator has set a time limit.
//
// # Terms
//
//   - root batch: the original batch from which a smaller batch was split.
//   - isolation: running as the only lease on a worker, as a batch must if it may have crashed a worker.
//   - rebalance: to stop a slow stage's few batches, and cut their ranges again for all slots.
//   - stage of calls: a stage with a function, or a program for each record. Its batches can stop before any
//     record.
//   - return records: to give back the records of a batch that wait behind a running call.
//   - postpone: to leave the retry of a failed call to a later lease.
//   - penalty: how strongly a batch avoids a worker, because of the failures of that worker and its host.
//   - ineligibility: a worker can't run a batch or a stage, because it lacks a file, a program or disk space.
//   - inline group, spill: an inline group is a series of small neighbouring outputs in the ledger's state. To spill
//     it is to move it into an object.
//   - item: the file or value of a call, a bad record, or else the input of a batch.
//
// # Files and subpackages
//
//	job_             a job's life: requests, keys, limits, reused plans, restarts, results and expiry
//	stage_           which stages are open, and their roles, inputs, merges and pipelines
//	lease_           which batch a worker gets, and how a lease ends: outcomes, expiry, preemption, speculation
//	fail_            what follows a failure: retries, blame, bad records, crashes and lost workers
//	worker_          workers' sessions, groups, cores, GPUs and loaded processes
//	stream_, pool_   a stream's driver, executors and queues; how many workers each pool should have
//	view_            what users see: progress, explanations, history and metrics
//	state/           the durable state, the facts that change it, and its snapshots
//	model/           identifiers, times and ranges, and functions that inspect and validate plans
//	batching/        where batches are cut, and how large they are
//	workers/         which workers are alive, and which can take a lease
//	placement/       the reasons why a batch can't be leased to a worker, and the views that show them
//	history/         a job's timeline, items and errors
//	internal/        what happens to a failed batch (verdict), which hosts it avoids (blame), and why a job is
//	                 slow (bottleneck)
package ledger
