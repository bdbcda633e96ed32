// Package lakehouse is the connector for Delta and Iceberg tables. As a source, it decides which files of which
// snapshot a job reads. As a sink, it converts records to the table's columns, and decides which files a commit adds,
// replaces and discards. It leaves the data files to packages source and sink, and the tables' logs to packages delta
// and iceberg, which implement the interfaces of package lake.
//
// The package is a driver, which programs link through worker/drivers/lakehouse.
//
// # Committing to a Delta or Iceberg table
//
// One entry in the table's log adds all files at once. But a worker may not learn whether its entry was accepted, and
// a frozen worker may send its entry after the job has ended. Repeating the commit blindly would double rows, and
// removing the files blindly would break the table.
//
// The table stores one number for each writer, its epoch. A writer is a job, a bookmark or a stream. A commit sets
// the epoch together with the files: Delta creates the log file of the next version, and Iceberg sends its catalog
// one conditional request. So the epoch tells whether a commit was made; see epochClaim.
//
//  1. CreateStaging, which the planner calls, reads the writer's epoch, and creates a staging folder whose marker ends
//     with that epoch.
//  2. Attempts write data files. On a file system, these are staged. In a bucket, they get their final names at once,
//     and the staging folder only lists them.
//  3. ApplyCommit stages the commit intent, which contains the claim and the files of the accepted attempts. Then it
//     checks the marker, and gives staged files their final names.
//  4. ApplyCommit commits to the log, unless the writer's epoch has changed since step 1.
//  5. ApplyCommit reads the epoch again, even after an error. If that decides the claim, it removes the marker, the
//     files that the table can't need, and the staging folder.
//
// Discard takes the opposite order to step 3: it removes the marker, and then looks for the intent. If it finds none,
// no ApplyCommit will commit. If it finds one, an ApplyCommit may still be running, so Discard competes with an empty
// commit from the same epoch. That needs a table, so an ApplyCommit that was planned without one checks the marker
// again each time that it has read the log. If it freezes after this check, it can still create a Delta table, but
// can't add to a table that a later job has created.
//
// A stream commits each epoch as it would to a folder, and then adds the files to the log under the epoch's number.
//
// Invariants:
//
//   - Of all commits that follow the same epoch, the table accepts at most one.
//     TestCommit_AcceptsOneChangePerExpectedEpoch for Delta, and TestCommit_WorksWithRESTCatalog/late for Iceberg.
//   - A job's rows are added once, even if ApplyCommit is repeated or the log's response is lost. Its files are removed
//     only when no commit can add them any more. TestDiscard_RemovesOnlyUncommittedFiles checks both.
//   - A discarded job adds no rows to a table that was created afterwards. TestDiscard_JobAddsNothingToLaterTable.
//   - An overwrite fails if another writer has added to the replaced part since planning. Only Delta tables can be
//     overwritten. TestCommit_OverwriteFailsAfterConcurrentCommit.
//   - A bookmark's marker counts only while the writer's epoch contains its hash, so it changes together with the
//     rows. TestBookmarks_MarkerIsValidOnlyIfLogged.
//   - A stream adds each epoch once. TestStream_CommitsEachEpochOnce.
//
// After a crash:
//
//   - In steps 1 to 3: the log is unchanged, so the table's readers see nothing. The batch runs again, or Discard
//     cleans up.
//   - In steps 4 and 5: the epoch tells the next ApplyCommit or Discard whether the table has the rows. If ApplyCommit
//     can't read the epoch, its error says that the table may have them, unless a bookmark will find out. If Discard
//     finds an intent, but later commits hide the outcome or the table doesn't exist, the intent's files stay.
//   - Of a stream, before the log has a committed epoch: the next writer's Fence adds that epoch's files.
//
// # Changing columns
//
// An append adds the result's new fields to a table that Millrace has created, and an overwrite replaces the columns.
// Iceberg finds a field in a file by its ID, so the danger is a file whose ID means something else in the table.
//
// Each attempt of a job extends the planned columns by itself, and reports the result with its files. The commit
// unifies these reports, and sets the columns together with the rows, so a failed job changes nothing. It fails if two
// attempts, or the job and another writer, have given a name two types or an ID two names. TestColumnsAfterCommit,
// TestSchemaEvolution_ConcurrentJobsAddColumns.
//
// A stream's files may wait for the log until a later job adds them, which has another plan. So a stream commits its
// new fields first, and only then writes files that have them. TestSchemaEvolution_StreamAddsColumnsBeforeRows.
package lakehouse
