// Package coordinator is the I/O shell around the ledger. It turns gRPC calls and clock ticks into events for the
// ledger, and delivers the ledger's orders to workers, clients and the store. It decides about queues, message
// sizes and slow peers. Package ledger decides about jobs, and package dispatch decides which orders must wait for
// the log.
//
// One goroutine, the owner, runs the ledger. A handler decodes its request, passes a function to the owner by
// calling ask, and encodes the answer.
//
// This package is not part of the public API, and makes no compatibility promise.
//
// # Where each rule is
//
//   - Which parts of a lease does a worker have already? grant in leader.go, complete in
//     worker/agent/jobs.go.
//   - When may a grant or a promise be sent? dispatch in dispatch/dispatch.go, Settle in
//     dispatch/dispatch.go.
//   - Who creates an object, and where is a result deleted? remove in store_cleanup.go.
//   - Why doesn't a standby take over? describe in leader_standby.go.
//   - Which fields of a spec, a context or a lease go into the store? Shorten in wire/job.go, shorten
//     in job_overflow.go.
//   - Which parts of a worker's outcome does the coordinator keep? checkOutcome in wire/worker.go.
//   - How much memory may one caller use? Budget in admission/budget.go.
//   - May this caller read or change this job? allows in auth_access.go.
//   - How is a name banned? Ban in auth_bans.go.
//   - Was this lease signed for this worker? valid in auth_signature.go.
//   - What does `millrace retry` rerun? reopen in job_retry.go.
//   - What may a retry change, and who may change it? checkChange in job_revise.go.
//   - What happens if a submission reuses a job's key? repeat in job_retry.go.
//   - Does an incremental job continue an earlier one? continuation in job_incremental.go.
//   - Which bookmarks may a worker reach? coversBookmark, checkBookmarkOwner in job_bookmarks.go.
//   - When is a leader considered hung? watchOwner in leader_health.go.
//   - May a drained leader hand over? awaitFollower in leader_handover.go.
//   - How do outputs become one file? resultFile in result_passing.go.
//   - How is an unordered result resumed? passUnordered in result_unordered.go, and writeEarly in
//     internal/engine/stream/keeper_unordered.go.
package coordinator
