// Package ledger schedules jobs: it cuts batches, leases them to workers, and decides what each
// failure means. It is deterministic and does no I/O. [Ledger.Step] takes an event, the time and a
// random seed, and returns what the shell must do.
//
// A fact is a state change. It is applied to the leader's [state.State] at once, and to each replica when the
// replica reads the log. A promise is an order that others rely on, so the shell delays it until all earlier facts
// are durable. Sessions, leases and speeds exist only in the leader's memory; a new leader learns them from the
// workers.
//
// Each open stage has one role, such as planning, a stream or a commit; role.go lists the roles.
//
// To follow a failing batch, read the function outcome, then the functions fail and decide in failures.go, and
// then bad.go. For a crashed worker, read crash.go.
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
// The picture shows the usual transitions. The variable transitions in task.go lists all legal transitions, and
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
//   - May this batch run on this worker? fit in fit.go.
//   - Why is this job waiting? Explain in explain.go.
//   - Why is this job slow? signs in internal/slow/signs.go, waitOf in reasons.go.
//   - When does a lease start and end? grant in grant.go, adopt in workers.go, end in endings.go.
//   - How large is the next batch? End in cut/late.go.
//   - How large is a batch of calls, and when does it hand records back? CallPace in cut/calls.go.
//   - What follows a batch that ends early, or a failed call? batchStopped, callFailed in calls.go.
//   - What does a program's failed run mean for its job? failedAsRun, runsFault, stopsEarly in runs.go.
//   - When does a running batch lose its later records? returnRecords in release.go.
//   - When does a retry wait without a slot? mayPostpone, postpone in postpone.go.
//   - When does a LIMIT stop the calls? callsForLimit, enoughAt in calls.go.
//   - Which records count as repeated? withRepeats in calls.go.
//   - Which leases share a slot? needsNoSlot, grantSlotSharers in guests.go.
//   - When does a stream lose its slot? preemptsStream in keepers.go.
//   - When does a stream get an executor? lacksExecutor, fairTurns in executors.go.
//   - Which positions does a stage over records have? countRecords in state/graph.go.
//   - When may a step with a rate make its next call? permit in rate.go.
//   - Which leases count against a concurrency? countedLeases in limits.go.
//   - Does a worker have the cores and GPUs for a batch? room.go.
//   - Which job keeps its loaded processes? chooseWarm in warm.go.
//   - How many batches does an exchange get? batches in cut/partitions.go.
//   - Which stages run at the same time? Open in state/open.go, chooseOf in stages.go.
//   - When does a stage of a pipeline wait for the next one? feedable, queueSize in pipeline.go.
//   - Which worker gets the next batch of a model? wouldLoadAgain in hosts.go.
//   - When does a failure in a pipeline end its job? failAt in failing.go.
//   - Which outputs does a batch read? inputs in reads.go.
//   - When are a stage's outputs deleted? dropOutputs in state/graph.go, deleteDropped in reads.go.
//   - Which user and job get the next slot? servedBefore in shares.go.
//   - Which jobs does a worker look at? acquireGroup in groups.go, turns in shares.go.
//   - How many batches does a job want to run at once? leasesWanted in wanted.go.
//   - How many workers should a pool have? place in placement.go, newWorker in pools.go.
//   - Does a batch end before its worker's allocation? canFinish in until.go.
//   - Which worker is served first? Demand in workers/demand.go.
//   - When is a batch preempted? mustYield in preempt.go.
//   - When is a slow stage cut again for idle slots? recut in recut.go.
//   - Which decisions ignore the time on a network link? ownTime in link.go.
//   - How long may an attempt take? timeout in timeout.go.
//   - Does a failure cost a retry, or exclude the worker? failures in failures.go.
//   - When does a batch wait for another host? doubtHost, awaitedDoubt in doubts.go.
//   - Which hosts does a pool avoid? list in badhosts.go.
//   - How long does a job wait for a full disk? awaitRoom in disks.go.
//   - Is a failed batch retried, bisected or set aside? decide in failures.go, giveUp in bad.go.
//   - Which batches run alone after a crash, and when does the job fail? isolate in crash.go.
//   - May a batch run twice? runsOnce in norerun.go, speculates in race.go.
//   - Which stages does a retry of dead letters run? retryFrom in state/reopen.go.
//   - Can the retry of an incremental job add its rows? canAdd in state/bookmark.go.
//   - Which job of a bookmark runs, and which is dropped? conflictingJob, takeOverBookmark in bookmarks.go.
//   - Does a failed retry keep its finished calls? suspends in jobs.go.
//   - May a batch without retries have run under an earlier leader? settleStarts in norerun.go.
//   - Can a failed job continue, and from where? resumable in jobs.go, reopen in state/reopen.go.
//   - May a job start again with wider types? MayRestart in state/restart.go.
//   - May an output stay on its worker? MayHold in state/holders.go.
//   - When is such an output lost? holdersUnreachable in holders.go.
//   - Is a worker dead, or quarantined? Dead in workers/worker.go, Fail in workers/worker.go.
//   - Does this outcome count? WhyObsolete in state/ranges.go.
//   - How are facts and snapshots stored? Encode in state/codec.go, Snapshot in state/snapshot.go.
//   - How long is a job's timeline kept? keepHistory in detail.go.
//   - When does an ended job expire? expires in readers.go.
//   - How long is a failed stream kept? AwaitsRetry in state/reopen.go, dropContinued in bookmarks.go.
//   - Which keys are forgotten at the limit? pruneKeys in keys.go.
//   - Which time does a new leader start from? startTime in clock.go.
//   - Which state do clients see? PublicState in state/reopen.go.
//   - Does a retry add to its output, or replace it? Repair in state/reopen.go.
package ledger
