// Package sink commits results, so that readers never see half a file, or the output of a losing attempt. It writes
// folders itself, and defines what other sinks implement: [StagedTarget] or [UnstagedTarget] for a finite job, and
// [Sink] for a stream. The ledger decides which attempts win. The type epochCommitter explains how a stream commits to
// a folder, and bookmark.go how an incremental job commits.
//
// # Committing to a folder
//
// A result is many files, and neither a file system nor a bucket changes many names at once. The committing worker
// may die at any step, or freeze and wake up after a later job has written there.
//
//  1. CreateStaging: the planner creates a staging folder with a random marker. Each attempt writes its files there.
//  2. PlanCommit lists the winning attempts' files, and the previous files to remove. The ledger logs this commit list.
//  3. ApplyCommit waits for its turn among other jobs' commits, and lists the files to remove again (folder_claim.go).
//     It stores the list in the staging folder, as the commit intent. Any process can now finish or undo the commit.
//     Millrace's readers refuse the folder while the commit is unfinished; other programs can only look for _SUCCESS,
//     the success mark.
//  4. ApplyCommit puts the files in place, removes the previous files, and writes _SUCCESS. If the result is
//     incomplete, it removes the old _SUCCESS first, and ends with a receipt instead: an empty file that is named after
//     the job.
//  5. ApplyCommit removes the staging folder. If the job ends before that, Discard removes it, and undoes a partial
//     commit.
//
// On a file system, each change is a move into or out of the staging folder. So renaming that folder stops a delayed
// worker, and decides the commit: ApplyCommit renames it to keep the files, and Discard to undo them. A new folder
// is built inside the staging folder and appears by one rename, so it needs no intent. This shortcut doesn't apply if
// the folder has a bookmark or may be shared.
//
// A bucket can't rename, so ApplyCommit stages an undo list with backups, and then copies the files. ApplyCommit and
// Discard each propose a verdict, keep or undo, and the first proposal wins. Previous files are deleted only after
// keep. A delayed copy fails once the staged object is gone. A delayed delete can't be made to fail, because some
// servers ignore conditions on requests. So ApplyCommit checks the marker before each round of deletes, and the cleanup
// removes the marker first.
//
// Invariants (TestBucketCommit_SurvivesFaultAtEachRequest checks the second, third and fourth in a bucket):
//
//   - Only the winners' files appear, and only after their list is durable.
//     TestFolderCommit_PublishesOnlyAcceptedAttempts; the simulator's planted bug "files are committed before their
//     list is in the log".
//   - ApplyCommit can be repeated after any interruption, and may run on two workers at once.
//     TestFolderCommit_ResumesAfterKillAtEachChange, TestFolderCommit_RunsOnTwoWorkersAtOnce.
//   - A commit that is given up leaves exactly the old files or exactly the new ones.
//     TestDiscard_LeavesOnlyOldOrOnlyNewFiles.
//   - A delayed worker leaves a later job's files alone. TestFolderCommit_DelayedWorkerKeepsLaterJobsFiles. In a
//     bucket, a delete that has already passed its check of the marker is the exception.
//   - The commits that succeed leave the folder as if they had run one after the other.
//     TestConcurrentCommits_EqualSerialOrder.
//   - A job that lists the folder sees the old files or the new files, or is refused.
//     TestPartialCommit_IsNotReadOnDisk, TestPartialCommit_IsNotReadInBucket.
//
// After a crash:
//
//   - In steps 1 and 2: the previous output is unchanged. The batch runs again, or Discard removes the staged files.
//   - In steps 3 and 4: the folder may hold old and new files, and ApplyCommit runs again. Another job that finds the
//     intent can't tell whether its job was killed or is still running. So it finishes the commit, which is correct
//     in both cases, and undoes it only if finishing is impossible ([FinishCommits]).
//   - After the rename or the verdict that keeps the files: the commit stands. ApplyCommit or Discard does the rest.
package sink
