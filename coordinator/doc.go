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
//   - Who creates an object, and where is a result deleted? remove in cleanup.go.
//   - Why doesn't a standby take over? describe in standby.go.
//   - Which fields of a spec, a context or a lease go into the store? Shorten in wire/job.go, shorten
//     in overflow.go.
//   - Which parts of a worker's outcome does the coordinator keep? checkOutcome in wire/worker.go.
//   - How much memory may one caller use? Budget in admission/budget.go.
//   - May this caller read or change this job? allows in access.go.
//   - How is a name banned? Ban in bans.go.
//   - Was this lease signed for this worker? valid in signature.go.
//   - What does `millrace retry` rerun? reopen in retry.go.
//   - What may a retry change, and who may change it? checkChange in revise.go.
//   - What happens if a submission reuses a job's key? repeat in retry.go.
//   - Does an incremental job continue an earlier one? continuation in incremental.go.
//   - Which bookmarks may a worker reach? coversBookmark, checkBookmarkOwner in bookmarks.go.
//   - When is a leader considered hung? watchOwner in health.go.
//   - May a drained leader hand over? awaitFollower in handover.go.
//   - How do outputs become one file? resultFile in passing.go.
//   - How is an unordered result resumed? passUnordered in unordered.go, and writeEarly in
//     internal/engine/stream/unordered.go.
package coordinator
