// Package coordinator is the I/O shell around the ledger. It turns gRPC calls and clock ticks into events for the
// ledger, and delivers the ledger's orders to workers, clients and the store. It decides about queues, message
// sizes and slow peers. Package ledger decides about jobs, and package dispatch decides which orders must wait for
// the log.
//
// One goroutine, the event loop, runs the ledger. A gRPC handler decodes its request, passes a function to the event
// loop with runOnEventLoop, and encodes the result. Start reading at eventloop.go, and then follow an event through
// leader.go.
//
// Two protocols are explained elsewhere: "The log and failover" in package
// [github.com/millrace/millrace/coordinator/log], and "Leases and fences" in package [ledger].
//
// This package is not part of the public API, and makes no compatibility promise.
//
// # Files and subpackages
//
//	eventloop_         the goroutine that runs the ledger, and how other goroutines call it
//	leader_            a leader's term, its orders and its health; standbys, and handing over to one
//	session_           workers' sessions: attaching, grants, outgoing messages, probes and relays
//	job_               clients' calls about jobs: submitting, uploading, watching, retrying, and bookmarks
//	call_              calls to deployed functions, which pass beside the event loop
//	result_            sending results, dead letters and programs' logs to clients
//	fleet_, inspect_   calls about workers and pools; a job's details, and the replay of a batch
//	auth_              access to jobs and objects, bans, secrets, and the signatures of leases
//	store_             the life of objects: deleting them, checking the store, and a full disk
//	server/            the process: its store, addresses, TLS and gossip
//	admission/         callers' roles and limits, and the audit log
//	ledger/            scheduling and failures
//	internal/calls/    which worker runs the items of a call, and with which other items
//	log/, dispatch/    durable facts, and which coordinator leads; which orders wait for the log
//	election/          when a standby takes over
//	wire/, rawproto/   converting messages for the ledger; handling messages that are still encoded
package coordinator
