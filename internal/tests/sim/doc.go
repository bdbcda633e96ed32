// Package sim runs Millrace's pure state machines on simulated data: the ledger, dispatcher and log
// of several coordinators over one store, and the sessions of several workers. A seed determines
// the jobs, the data, the requests and every fault, so the same seed gives the same run. Some seeds
// also run as `millrace run` or `run --ssh`; see [Setup]. Every seed also has a world of
// broken hosts, full disks, pools and unbounded streams, which exercises the retry policy, a world
// that exercises the election rule, one with a stream whose input and results the ledger keeps,
// and one in which several users compete for slots.
//
// A world is one such simulation. One goroutine runs its events in the order of simulated time, and draws all random
// numbers from the seed. The files world*.go draw the world and inject faults, process_*.go wrap the real state
// machines in simulated processes, and jobs*.go generate the jobs and their data. A fault is a failure that the
// world injects, whereas a violation is a broken guarantee, which the checker (checker*.go) reports.
//
// The checker is an independent model. It reads the log and knows the data, but none of the
// ledger's rules. After every step it checks that:
//   - each range is done once, from the winning inputs, also across failovers, and the counters
//     match the done records;
//   - a job ends as its data, its limits and its user require, and its result is the winning
//     outputs in order;
//   - everything confirmed to a client, acknowledged or committed is in the log and is not repeated; if only
//     leaders die, only merges and preempted batches run twice;
//   - without faults, no record is called twice or counted as repeated, however slow it is, except
//     for the last call of a failed record; a lease shares a slot only with one that owns it;
//   - a frozen leader or wrong gossip alone loses no attempt, and a silent worker's leases expire
//     within a bounded time of the leader's running, even if the leader stutters;
//   - a job that crashes workers fails, and costs the other jobs no attempt;
//   - a live worker keeps its name, and each request gets a response;
//   - bad records stay within their limit, and a record that failed in an outage is retried;
//   - an ended job is kept for its retention period, unless it is removed or too many jobs have ended;
//   - a batch without retries starts once, whichever processes are lost;
//   - an item gets its retries and its extra attempt but no more, and is given up at its tenth loss in a row;
//   - a ledger that is rebuilt from the leader's state gives every failed batch the same verdict;
//   - a failed item waits a minute for a host that is busy with other work, and at most five for a pool;
//   - a retry may change limits and wait for uploads, and a failed one keeps its finished ranges;
//   - the jobs of a bookmark run one at a time, and a retry commits only the dead-lettered records;
//   - a job keeps its stored spec and its file list while it is live or can be retried;
//   - replicas and snapshots equal the log's state, byte for byte;
//   - no worker idles while it could run waiting work, and every wait has a reason;
//   - no straggler or queued lease waits long while a suitable worker idles, whichever other workers are idle;
//   - a slot is held, claimed or preempted only for work that can then start, a large batch doesn't
//     starve, and work that needs no GPU prefers workers without one;
//   - priorities and equal shares hold on average, whatever a batch needs;
//   - a stream's real queue and watermark tracker write each record once and in order, and close only whole windows;
//   - a stream keeps its slot, and gets no more executors than it wants;
//   - a stream's driver neither commits nor checkpoints once its successor has started;
//   - appended records are processed once and in order, their results commit with their offsets, and both stay at
//     their positions until a checkpoint covers them or their reader has saved them; only durable bytes are read;
//   - with hosts, only the in-process worker plans and commits; in `run`, queries stay within the cores;
//   - pauses, delays, limits, cordons, drains and labels are respected.
//
// Faults stop after a while. Then every job must end, every result must be read, and every worker
// must be attached, without leases and with full credit.
//
// The checker has its own test: it must find each bug in testdata/bugs.txt. Other tests measure the
// balance of calls, fair sharing, and the ledger's size with ten thousand workers and millions of batches. Fixed
// workloads (workload_world.go) measure what each optional rule of the scheduler gains.
//
//	go test ./internal/tests/sim                                          a few seeds
//	go test ./internal/tests/sim -run TestSeeds -seeds=100000 -timeout=0  more
//	go test ./internal/tests/sim -run TestSeeds -seed=42 -seeds=1 -v      one, with its trace
//	go test ./internal/tests/sim -run TestSeeds -setup=ssh                every seed in one setup
//	go test ./internal/tests/sim -run TestPlantedBugs -planted=all -v     the checker's own test
//	go test ./internal/tests/sim -run TestRules -rules=all -update        the table in docs/testing.md
//	go test ./internal/tests/sim -run TestScale -batches=10000000 -v      ten million batches
//	go test ./internal/tests/sim -run TestChurn -full-churn -v            1,000 workers, and a loss every 90 s
package sim
