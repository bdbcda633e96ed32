// Package stream runs a job over an unbounded input. It reads records as they arrive, holds the state of open groups,
// and commits the results to a sink exactly once. It runs the same steps as a finite job, and gives the same results.
//
// It leaves the watermark to package watermark, the size of bundles and the number of slots to package autotune, and
// the order of bundles to package queue. The ledger decides which worker runs a stream.
//
// # Terms
//
//   - driver: the part of a stream that reads the input, holds the state and writes to the sink. Each of its leases
//     lasts from one checkpoint to the next.
//   - executor: a slot that runs the stateless steps for the driver. The driver's own slot is an executor too.
//   - fragment: a file or a topic's partition, which has its own position and watermark.
//   - chunk: consecutive records of one fragment.
//   - bundle: the chunks that an executor processes together.
//   - epoch: consecutive finished bundles, which the driver applies and commits together.
//
// # The protocol
//
// Each result must be written once, although any process may die. Saving the state with every commit would be too slow,
// so the sink is usually ahead of the last checkpoint. Each commit therefore stores the committed offsets, which say
// how far the input is processed. The checkpoint and the input up to these offsets are enough to rebuild the state.
//
//  1. A new driver loads the checkpoint, fences the sink's earlier writers, and reads the last committed offsets. It then
//     confirms that it has not been replaced meanwhile.
//  2. If the offsets are ahead, the driver replays the input up to them without writing results. A stream without state
//     just continues at the offsets. A function's states are stored rather than replayed; see checkpoint_changelog.go.
//  3. The driver cuts new input into bundles, and queues them. Executors run the stateless steps over them. An order to
//     close windows waits in the same queue.
//  4. The finished bundles at the front of the queue form an epoch. The driver adds their output to its state, and
//     commits the results that are due together with the offsets. For a sink that creates files, it buffers the results
//     of many epochs for one commit.
//  5. The lease ends with a checkpoint. The next lease copies that into the stream's bookmark before it writes its own,
//     so the bookmark is at most one checkpoint behind, and a later job can start there.
//
// Invariants (a quoted name is a planted bug that the simulator must find):
//
//   - Each row and each window is written once, whether a commit fails before or after it takes effect.
//     TestExactlyOnce_FilteredRows, TestExactlyOnce_Windows, TestStream_DeliversExactlyOnceUnderRandomFaults. A webhook
//     stores no offsets, and receives results at least once.
//   - So is each dead letter, with its text and its error. TestAppendedInput_DeadLettersSurviveCrashes.
//   - A fenced driver commits nothing more. TestExactlyOnce_SimulatedKafkaFaults, TestEpochCommit_FencesRunningWriter.
//   - The checkpoints and the commits form one history. Epochs can't tell two histories apart, because each driver counts
//     its own. So the ledger refuses the checkpoint of a driver that was replaced, and such a driver commits nothing even
//     if it is the last to fence the sink. TestReplacedDriver_ChangesNoResult, TestBookmark_FrozenJobCommitsNothing.
//   - Bundles are applied in the order in which they were cut, and only a bundle's first result counts.
//     TestQueue_AppliesFirstResultsInOrder; "streams: answers are applied in the order in which they come",
//     "streams: a second answer counts". An unordered stream may write results earlier, and its committed offsets
//     list them. TestExactlyOnce_UnorderedResults.
//   - A slow executor makes no record late. TestExecutors_FaultsKeepOrderAndMakeNoRecordLate;
//     "streams: a close jumps the queue".
//   - The same records are late in a replay, because the offsets say where windows closed. TestExactlyOnce_Windows.
//   - A replay puts each record into the same group, because a checkpoint has a copy of each table that is not too
//     large. TestLookupTables_ChangeCountsNoRecordTwice.
//   - A job that continues or replaces another writes exactly the windows that are still missing.
//     TestBookmark_SuccessiveJobsWriteEachWindowOnce, TestReplacement_WritesExactlyTheMissingWindows.
//
// After a crash:
//
//   - Of an executor: its unfinished bundles run again. An executor holds no state.
//   - Of the driver, in steps 1 to 4: the next driver begins at step 1. The committed offsets show whether the last
//     commit took effect. Records after the offsets are processed as new, and a replay calls the steps again too. The
//     source must still have these records, so a stream over a pipe fails instead.
//   - Of the driver, in step 5, before the ledger has the checkpoint: the next driver starts from the previous one.
//   - Of the whole job: the next job starts from the checkpoint in the bookmark, and replays up to the offsets.
//
// # Files and subpackages
//
//	stream.go     the entry point, which starts a driver and keeps it between leases
//	driver_       the driver's loop: cutting bundles, applying epochs, closing windows, and requesting slots
//	executor_     running the stateless steps over a bundle, in this process or on another worker
//	state_        the open groups, and a function's state for each key
//	checkpoint_   checkpoints, committed offsets, replays and the bookmark
//	fail_         records whose calls fail, and outages of a called service
//	output_       limiting and spilling the steps' output
//	status_       what users see
//	autotune/     the size of bundles, how long records wait for them, and the number of slots
//	watermark/    the watermark
//	queue/        the order of bundles and their results
//	sources/      follows files, pipes and topics
//	groupstate/   in-memory indexes of groups, and of the keys of a DISTINCT
//	peer/         encodes the messages between a driver and its executors
package stream
