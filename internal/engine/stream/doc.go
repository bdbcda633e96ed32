// Package stream runs a job over an endless input. A driver processes the records epoch by epoch, holds the state of
// open groups, and commits results to a sink. It runs the same steps as a finite job would, so both give the same
// answers.
//
// Package watermark computes the watermark, and package autotune how long records wait for their bundle. The ledger decides
// which worker runs a stream. Each lease lasts from one checkpoint to the next.
//
// # A stream's epochs
//
// Each result must be written once, although any process may die. Saving the state with every commit would be too
// slow, so the sink is usually ahead of the last checkpoint. Each commit therefore stores the committed offsets, which say how
// far the input is processed. The checkpoint, the committed offsets and the input between them are enough to rebuild the state.
//
//  1. A new driver loads the checkpoint, fences the sink's earlier writers, and reads the last committed offsets.
//  2. If the committed offsets are ahead, the driver replays the input up to them without writing results. A stream without state
//     just continues at the committed offsets. A function's states are not replayed, but stored; see checkpoint_changelog.go.
//  3. The driver cuts new input into bundles, and queues them. Executors run the stateless steps over them. An order
//     to close windows waits in the same queue.
//  4. The answers at the front of the queue are an epoch. The driver adds them to its state, and commits the results
//     that are due together with the offsets. For a sink that creates files, it gathers many epochs into one commit.
//  5. The lease ends with a checkpoint. The next lease copies that into the stream's bookmark before it writes its
//     own, so the bookmark is at most one checkpoint behind, and a later job can start there.
//
// Invariants (a quoted name is a planted bug that the simulator must find):
//
//   - Each row and each window is written once, whether a commit fails before or after it takes effect. TestExactlyOnce_FilteredRows,
//     TestExactlyOnce_Windows, TestStream_DeliversExactlyOnceUnderRandomFaults. A webhook keeps no committed offsets, and gets results at least once.
//   - A fenced driver commits nothing more. TestExactlyOnce_SimulatedKafkaFaults, TestEpochCommit_FencesRunningWriter.
//   - Answers are applied in the order of cutting, and only a bundle's first answer counts. TestQueue_AppliesFirstResultsInOrder;
//     "streams: answers are applied in the order in which they come", "streams: a second answer counts". An unordered
//     stream may write results earlier, and its committed offsets list them. TestExactlyOnce_UnorderedResults.
//   - A slow executor makes no record late. TestExecutors_FaultsKeepOrderAndMakeNoRecordLate; "streams: a close jumps the queue".
//   - The same records are late in a replay, because the committed offsets say where windows closed. TestExactlyOnce_Windows.
//   - A replay puts each record into the same group, because a checkpoint has a copy of each table that is not too
//     large. TestLookupTables_ChangeCountsNoRecordTwice.
//   - A job that continues or replaces another writes exactly the windows that are still missing.
//     TestBookmark_SuccessiveJobsWriteEachWindowOnce, TestReplacement_WritesExactlyTheMissingWindows.
//
// After a crash:
//
//   - Of an executor: its unanswered bundles run again. An executor holds no state.
//   - Of the driver, in steps 1 to 4: the next driver begins at step 1. The committed offsets tell it whether the last commit
//     took effect. Records after the committed offsets are processed as new, and a replay calls the steps again too. The source
//     must still have these records, so a stream over standard input fails instead.
//   - Of the driver, in step 5, before the ledger has the checkpoint: the next driver starts from the previous one.
//   - Of the whole job: the next job starts from the checkpoint in the bookmark, and replays up to the committed offsets.
//
// # Files and subpackages
//
//	driver_       the driver's loop: cutting bundles, applying epochs, closing windows, and asking for slots
//	executor_     running the stateless steps over a bundle, in this process or on another worker
//	state_        the open groups, and a function's state for each key
//	checkpoint_   checkpoints, committed offsets, replays and the bookmark
//	fail_         records whose calls fail, and outages of a called service
//	status_       what users see
//	pace/         the size of bundles and their wait, measured or named by the job; driver_bundles.go applies both
//	clock/        the watermark
//	queue/        the order of bundles and their answers
//	sources/      follows files, pipes and topics
//	keyed/        the groups of a stream of changes, by their keys
//	peer/         encodes the messages between a driver and its executors
package stream
