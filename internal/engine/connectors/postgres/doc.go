// Package postgres is the connector for PostgreSQL. As a source, it decides which rows of a table a job reads, and
// package pg reads them. As a sink, it writes results into a table: a stream commits epoch by epoch, and a finite job
// commits once. If storing a value in its column would change the value, the job fails or the user gets a note.
//
// The package is a driver, which programs link through worker/drivers/postgres.
//
// # Committing to a PostgreSQL table
//
// A transaction is atomic, but it belongs to one connection, whereas a job's rows come from many attempts, only some of
// which are accepted. A worker may also miss the response to its COMMIT, or freeze while it holds a lock. Each
// transaction that writes to the output table therefore also stores proof that it has committed.
//
//  1. CreateStaging: the planner of a finite job creates a staging table, whose comment is a random token.
//  2. Each attempt copies its rows into that table, labeled with a random number. It reports that number, and how
//     many rows it wrote.
//  3. ApplyCommit begins a transaction, and takes an advisory lock for the output table. If a receipt (a row of
//     millrace_commits) has the staging token, or millrace_bookmarks has this commit's bookmark marker, an earlier try
//     has committed, and step 4 is skipped.
//  4. In the same transaction, ApplyCommit counts the rows of the accepted attempts, inserts or upserts them, and
//     writes the receipt. A job with a bookmark replaces the bookmark's marker instead of writing a receipt.
//  5. ApplyCommit drops the staging table, so that any attempt that is still running fails. It first terminates the
//     connections that still write there.
//
// A stream stages nothing. Fence writes a new random owner into the stream's row of millrace_progress. Commit writes
// an epoch's rows and its committed offsets in one transaction, which fails unless that row still has the same owner.
//
// Invariants (a name in lower case is a subtest of TestTableSink_WritesToRealServer):
//
//   - Only the rows of accepted attempts arrive, and only once, even if ApplyCommit runs several times at once or after
//     a later job's commit. A frozen attempt doesn't block the commit, and a late attempt fails. races_of_jobs.
//   - A commit fails if staged rows are missing, as they may be after a failover of the database, or if the table's
//     column types have changed. refused_commits.
//   - Of two jobs that continue from the same bookmark marker, at most one commits. stopped_bookmarks.
//   - A new driver can take over from one that froze inside a transaction, and gets the last committed offsets.
//     frozen_driver.
//   - A stream writes each row once, while workers and the database are killed.
//     TestStream_DeliversExactlyOnceUnderRandomFaults.
//
// After a crash:
//
//   - In steps 1 and 2: the output table is unchanged. The rows of a lost attempt are dropped with the staging table.
//   - In steps 3 and 4: the database rolls the transaction back, and ApplyCommit runs again. If only the response to
//     COMMIT was lost, the next ApplyCommit finds the receipt or the bookmark's marker.
//   - In step 5: the rows are committed. The next ApplyCommit, or Discard, drops the staging table.
//   - Of a stream's driver: an epoch's rows and its committed offsets are both there or both missing. The next Fence
//     returns the last committed offsets.
package postgres
