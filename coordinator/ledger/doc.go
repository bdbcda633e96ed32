// Package ledger schedules jobs: it cuts batches, leases them to workers, and decides what each
// failure means. It is deterministic and does no I/O. [Ledger.Step] takes an event, the time and a
// random seed, and returns what the shell must do.
//
// A fact is a state change. It is applied to the leader's [state.State] at once, and to each replica when the
// replica reads the log. A promise is an order that others rely on, so the shell delays it until all earlier facts
// are durable. Sessions, leases and speeds exist only in the leader's memory; a new leader learns them from the
// workers.
//
// Each open stage has one role, such as planning, a stream or a commit; stage_roles.go lists the roles.
//
// To follow a failing batch, read the function outcome, then the functions fail and decide in fail_policy.go, and
// then fail_bad_records.go. For a crashed worker, read fail_crash.go.
//
// This package is not part of the public API, and makes no compatibility promise.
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
// The picture shows the usual transitions. The variable transitions in batch.go lists all legal transitions, and
// batch.enter panics on any other.
//
// The phase is independent of the batch's kind. A batch that searches for a bad record goes through
// the same phases with leases of kind bisect, and then of kind set aside.
//
// # Stages of calls
//
// A batch that calls the user's code may stop before any record. The positions before the stop are
// done, and the later ones are free again. A failed record becomes a batch of its own. After its retries
// it gets at most one more call, on another worker, and is then set aside without bisecting.
//
// No batch is stopped for being slow, unless its job or the operator has set a time limit.
//
// # Terms
//
//   - required facts: the number of facts that a lease depends on. The lease is void if a failover loses one of them.
//   - signature: the coordinator's HMAC on a fence. It proves the grant to a later leader.
//   - ancestor: the original batch from which a smaller batch was split.
//   - alone: as the only lease on a worker. A batch that may have crashed a worker is isolated: it must run alone.
//   - recut: to stop a slow stage's few batches, and cut their ranges again for all slots.
//   - stream slots: the slots that a worker holds for a stream between two leases of its keeper.
//   - stage of calls: a stage with a function, or a program for each record. Its batches can stop before any
//     record.
//   - return records: to give back the records of a batch that wait behind a running call.
//   - postpone: to leave the retry of a failed call to a later lease.
//   - slot owner, slot sharer: an owner is a lease with a slot. Its sharers are leases that share its process and slot.
//   - doubt: the suspicion that a host has caused a failure. The work waits for another host.
//   - in-process worker: the worker inside the process of `millrace run`. If there are hosts, it only plans and commits.
//   - inline group, spill: an inline group is a series of small neighbouring outputs in the ledger's state. To spill it is to
//     move it into an object, which is called a pack.
//   - history: a job's timeline, stage times, items and errors. It is only for display, and is not logged.
//   - item: the file or value of a call, a bad record, or else the input of a batch.
//
// # Where each rule is
//
//   - May this batch run on this worker? fit in lease_fit.go.
//   - Why is this job waiting? Explain in view_explain.go.
//   - Why is this job slow? signs in internal/slow/signs.go, waitOf in view_slow_reasons.go.
//   - When does a lease start and end? grant in lease_grant.go, adopt in worker_sessions.go, end in lease_endings.go.
//   - How large is the next batch? End in cut/late.go.
//   - How large is a batch of calls, and when does it hand records back? CallPace in cut/calls.go.
//   - What follows a batch that ends early, or a failed call? batchStopped, callFailed in stage_calls.go.
//   - What does a program's failed run mean for its job? failedAsRun, runsFault, stopsEarly in fail_program_runs.go.
//   - When does a running batch lose its later records? returnRecords in lease_return_records.go.
//   - When does a retry wait without a slot? mayPostpone, postpone in fail_postpone.go.
//   - When does a LIMIT stop the calls? callsForLimit, enoughAt in stage_calls.go.
//   - Which records count as repeated? withRepeats in stage_calls.go.
//   - Which leases share a slot? needsNoSlot, grantSlotSharers in lease_slot_sharing.go.
//   - When does a stream lose its slot? preemptsStream in stream_keepers.go.
//   - When does a stream get an executor? lacksExecutor, fairTurns in stream_executors.go.
//   - Which positions does a stage over records have? countRecords in state/graph.go.
//   - When may a step with a rate make its next call? permit in job_rate_limits.go.
//   - Which leases count against a concurrency? countedLeases in job_limits.go.
//   - Does a worker have the cores and GPUs for a batch? worker_cores_gpus.go.
//   - Which job keeps its loaded processes? chooseWarm in worker_idle_processes.go.
//   - How many batches does an exchange get? batches in cut/partitions.go.
//   - Which stages run at the same time? Open in state/open.go, chooseOf in stage_open.go.
//   - When does a stage of a pipeline wait for the next one? feedable, queueSize in stage_pipeline.go.
//   - Which worker gets the next batch of a model? wouldLoadAgain in worker_warm_wait.go.
//   - When does a failure in a pipeline end its job? failAt in fail_pipeline.go.
//   - Which outputs does a batch read? inputs in stage_inputs.go.
//   - When are a stage's outputs deleted? dropOutputs in state/graph.go, deleteDropped in stage_inputs.go.
//   - Which user and job get the next slot? servedBefore in lease_fair_shares.go.
//   - Which jobs does a worker look at? acquireGroup in worker_groups.go, turns in lease_fair_shares.go.
//   - How many batches does a job want to run at once? leasesWanted in pool_slots_wanted.go.
//   - How many workers should a pool have? place in pool_placement.go, newWorker in pool.go.
//   - Does a batch end before its worker's allocation? canFinish in worker_time_left.go.
//   - Which worker is served first? Demand in workers/demand.go.
//   - When is a batch preempted? mustYield in lease_preemption.go.
//   - When is a slow stage cut again for idle slots? recut in stage_recut.go.
//   - Which decisions ignore the time on a network link? ownTime in lease_link_time.go.
//   - How long may an attempt take? timeout in lease_time_limit.go.
//   - Does a failure cost a retry, or exclude the worker? failures in fail_policy.go.
//   - When does a batch wait for another host? doubtHost, awaitedDoubt in fail_doubts.go.
//   - Which hosts does a pool avoid? list in fail_bad_hosts.go.
//   - How long does a job wait for a full disk? awaitRoom in fail_full_disk.go.
//   - Is a failed batch retried, bisected or set aside? decide in fail_policy.go, giveUp in fail_bad_records.go.
//   - Which batches run alone after a crash, and when does the job fail? isolate in fail_crash.go.
//   - May a batch run twice? runsOnce in fail_no_rerun.go, speculates in lease_speculation.go.
//   - Which stages does a retry of dead letters run? retryFrom in state/reopen.go.
//   - Can the retry of an incremental job add its rows? canAdd in state/bookmark.go.
//   - Which job of a bookmark runs, and which is dropped? conflictingJob, takeOverBookmark in job_bookmarks.go.
//   - Does a failed retry keep its finished calls? suspends in job_lifecycle.go.
//   - May a batch without retries have run under an earlier leader? settleStarts in fail_no_rerun.go.
//   - Can a failed job continue, and from where? resumable in job_lifecycle.go, reopen in state/reopen.go.
//   - May a job start again with wider types? MayRestart in state/restart.go.
//   - May an output stay on its worker? MayHold in state/holders.go.
//   - When is such an output lost? holdersUnreachable in stage_holders.go.
//   - Is a worker dead, or quarantined? Dead in workers/worker.go, Fail in workers/worker.go.
//   - Does this outcome count? WhyObsolete in state/ranges.go.
//   - How are facts and snapshots stored? Encode in state/codec.go, Snapshot in state/snapshot.go.
//   - How long is a job's timeline kept? keepHistory in view_history.go.
//   - When does an ended job expire? expires in job_readers.go.
//   - How long is a failed stream kept? AwaitsRetry in state/reopen.go, dropContinued in job_bookmarks.go.
//   - Which keys are forgotten at the limit? pruneKeys in job_keys.go.
//   - Which time does a new leader start from? startTime in clock.go.
//   - Which state do clients see? PublicState in state/reopen.go.
//   - Does a retry add to its output, or replace it? Repair in state/reopen.go.
package ledger
