// Package exchange carries the outputs of batches to the steps that read them. An output is a sequence of frames (see
// package jobdata). A small output travels inline in the attempt's outcome, and a large one is an object in the store.
// The ledger decides which step reads an output, and how long the output is kept.
//
// A keyed output is sorted by key and ends with an index. A pack is the concatenation of several small outputs. A share
// is the portion of a stage's keyed inputs that one batch reads.
//
// # Exchanges and shuffle servers
//
// A join, a grouping or a sort must bring related rows from many producing batches to one reading batch. Any batch
// may run twice, and two attempts may write different bytes. Yet the readers, which never talk to each other, must
// divide the rows without losing or doubling one.
//
//  1. The plan fixes the key and the number of partitions, before the first producer runs.
//  2. Each producer writes one keyed output: its rows sorted by key, and then an index ([Writer]). Its query
//     sorts by a range key, whereas the writer itself sorts by a partition number ([Writer.EnablePartitionSort]).
//  3. In a job of only SQL, a worker that reaches the store through the coordinator may keep that output on its own
//     disk, and on that of the partner that its lease names. These two shuffle servers serve it to the job's leases.
//  4. The ledger logs one winning output for each range. Before the first reader starts, a [Merge] may replace
//     neighbouring outputs by one, in a single fact.
//  5. Each reader computes the bounds of its [Share] from the indexes of all outputs, and fetches only the frames
//     between these bounds ([Reader.Open]). All arithmetic is in integers, so all machines get the same bounds.
//  6. The ledger has the outputs deleted when their last reader is done.
//
// Invariants (a quoted name is a planted bug that the simulator must find; the scripts are the ledger's):
//
//   - Each row belongs to exactly one share. TestShares_ContainEachRowExactlyOnce. The exception is a frequent key of a
//     join: its rows are divided on one side and repeated on the other, so each result row still appears once.
//     TestShares_SplitPartitionsPreserveJoinResult.
//   - Readers start only when their inputs are complete and merged. merge-keyed.txt; "overlap: a stage starts before
//     its input is complete".
//   - A merge replaces exactly the outputs that it has read. merge-keyed.txt; "merges: a merge deletes the inputs of
//     its neighbours too".
//   - A damaged output or a broken transfer gives an error, never other rows. TestDamage_DetectsCorruptedByte,
//     TestOutput_ClosedConnectionIsErrorNotEOF.
//   - An accepted output is inline, in the store, or complete on two workers, which are on different hosts if the
//     stage has several. shuffle-copies.txt; "shuffle: a report counts before its copy is complete", "shuffle: both
//     copies are on one of several hosts", "shuffle: a merge needs no copy".
//   - An output that has lost one copy is uploaded to the store. shuffle-servers-gone.txt; "shuffle: a repair is
//     forgotten with its session or its leader".
//   - An output that has lost every copy is never computed again alone, because its new index could move the bounds
//     beside finished readers. The whole job starts over. Its third run keeps all outputs in the store.
//     shuffle-servers-gone.txt, TestShuffle_SortSurvivesServerAndLeaderFaults; "shuffle: the third run keeps its
//     outputs on workers too".
//   - A shuffle server that is alive but unreachable is asked to migrate its outputs before they count as lost.
//     shuffle-servers.txt; "shuffle: a closed port is taken for a loss".
//   - A client gets no rows while the loss of a shuffle server could discard them. shuffle-servers.txt; "shuffle: a
//     client gets rows that the loss of a shuffle server can discard".
//
// After a crash:
//
//   - Of a producer or a merge, before its report arrives: the batch runs again. No reader sees the first output, and
//     the partner's copy is deleted when another attempt wins.
//   - Of a partner, during a write: the producer writes the output to the store, within the same attempt.
//   - Of one shuffle server: readers continue with the other copy. As soon as the worker is dead, forgotten or replaced
//     by a new process, the ledger has that copy uploaded to the store.
//   - Of both, before the upload: a reader fails at both and then in the store. The job waits until each has migrated
//     its outputs, or turns out to be gone. If the next reader still misses the output, the job starts over.
//   - Of a reader: its batch runs again over the same outputs, and so gets the same bounds.
//   - Of the leader: the log names the processes that hold each winning output, so the next leader orders the same
//     repairs. A wait for a migration is not logged, so the reader fails once more. The copy of an attempt that never
//     reports to the new leader stays until its job ends.
package exchange
