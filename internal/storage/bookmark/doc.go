// Package bookmark stores the progress of incremental jobs and streams. If several jobs try to commit at once, it
// decides which commit comes next. A bookmark's data is divided into named parts, such as the list of known files,
// which only the planner interprets. Package sink compares a bookmark with the marker in its output.
//
// # Bookmarks
//
// A bookmark in the store records which input has been processed, and the output contains that input's rows. No
// transaction covers both, so a crash between the two changes could lose or duplicate rows. A lock wouldn't help,
// because a frozen worker outlasts it. The output therefore contains a marker that names the bookmark's last commit,
// and that marker determines whether a commit has happened.
//
// A bookmark's folder holds its state and the data objects that the state refers to. Each change writes the state to
// a new object with the next version number. Only one writer can create that object, so this is a compare-and-swap.
//
//  1. The planner reads the marker and the bookmark, and resolves a pending commit. It plans only the new input, and
//     saves a [Draft], whose unique tag names the next commit.
//  2. The job runs, and stages its result.
//  3. [BeginCommit] makes the draft the pending commit, if no other is pending and the draft builds on the last done
//     commit.
//  4. The sink writes the rows and replaces the marker in one commit, if the output still has the marker of step 1.
//  5. [FinishCommit] makes the commit done, and deletes the objects that no commit can refer to any more.
//
// A result for a client has no marker: [CommitInOneStep] does steps 3 and 5 at once, when the client has all of it. A
// stream commits when it is planned, and then replaces the checkpoint in that commit by [AmendCommit].
//
// Invariants:
//
//   - Commits form one chain. A draft that another job has overtaken fails with [ErrConcurrentChange], however long its
//     worker was frozen. TestBookmarkCommit_OvertakenJobCommitsNothing, TestCommit_FrozenWorkerFailsAndLeavesNoObjects.
//   - Each input reaches the output once, wherever a commit stops, and even if its worker wakes up later or a second
//     attempt runs beside it. TestBookmarkCommit_NextRunResolvesStoppedCommit,
//     TestBookmarkCommit_TwoAttemptsCommitOnce, TestIncremental_SurvivesKillAtEachRename. A webhook has no marker,
//     and may get a message twice.
//   - Of two jobs that start from the same marker, at most one commits, even if they use different stores.
//     TestBookmarkCommit_OnlyOneOfTwoStoresSucceeds.
//   - An output that doesn't match its bookmark is refused, such as a restored backup, or an output whose store was
//     lost. TestBookmarkOpen_RefusesMismatchedOutput.
//   - A client's result counts only when it is confirmed. TestConfirmResult_CommitsBookmarkOnlyIfValid.
//   - A damaged state or data object gives an error. TestDamagedBookmark_IsDetectedAndRemovable.
//
// After a crash:
//
//   - In steps 1 and 2: the draft has changed neither the bookmark's state nor the output. The next job reads that
//     input again, and the bookmark's next commit deletes the draft's objects.
//   - After step 3, and before step 5: the commit is pending, and its worker may still be running. The next planner
//     first finishes a commit that has begun to change a folder, and discards the staging area, which fences that
//     worker. Then it reads the marker. The new marker means [FinishCommit], and the old marker means [AbortCommit].
//   - While sending to a topic or a webhook: messages can't be taken back. So the pending commit has a copy of the
//     result, and the next planner completes the delivery. A webhook stores no offsets, so it receives
//     everything again.
//   - In step 5, once the commit is done: only unused objects remain, and the next commit deletes them.
package bookmark
