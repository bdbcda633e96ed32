// Package calls decides which worker runs the items of calls to deployed functions, which items share a bundle, and
// when a call is refused. It is a pure state machine that lasts for one term, and records nothing in the log. Package
// coordinator authenticates callers and workers, carries the messages, and reports each worker's state.
//
// # The protocol
//
// A worker announces its functions when it attaches, and then opens a [Stream] for each of them. On that stream it
// grants credit, and each credit admits one bundle, which is a micro-batch of one user's items.
//
//  1. [Router.Submit] adds a call's items to the queue for its function, user and worker labels.
//  2. Whenever a stream has credit, the next user in turn sends it a bundle. No timer is needed to form large bundles,
//     because items pile up while the earlier ones run, and so a lone call never waits.
//  3. The worker reports an outcome for each item. The call ends when it has all of them.
//  4. [Router.Release] returns the call's memory. If the caller has gone before the end, its waiting items are dropped,
//     and the worker is asked not to start the others.
//
// An item is always in one place: in a queue, held by a stream, or finished. It gets a new ID whenever it is sent, and
// only the stream that holds it can answer it, so a late or invented outcome has no effect.
//
// # Lost items
//
// An item that crashes its process must fail eventually, but the items that were lost along with it must not. The router
// therefore isolates an item further after each loss, and blames it only for losses that no other item can have caused.
//
// If a Python process crashes, its worker survives and reports the items as lost. Each is sent again in an isolated
// bundle, which has a process to itself, so any further loss that the worker reports counts against the item.
//
// A Go function's crash ends the whole worker, and the router sees only that its streams end, as it does if the worker is
// killed. An isolated bundle proves nothing then, because Go functions share their process with all other bundles of the
// worker. So each item is first sent again in a separate bundle, which may run beside others. If it is lost in this way
// again, it becomes exclusive: the router lets a worker finish the bundles of all its functions, and sends it nothing
// else until the item is answered. Only then does the end of a stream count. Isolation and exclusion leave most of an
// async function's process or of a worker idle, which a single kill doesn't justify.
//
// An item fails at its third counted loss. One that always crashes thus ends four Python processes, or five workers.
//
// A worker that can't load its function any more returns each item at once, and so always has credit. That is no loss:
// the item waits for another worker, and fails only if all workers that could run it are broken too.
//
// # Cost
//
// A step takes time for the items that it adds, sends, answers or drops, and may look at a function's queues and
// workers. It never visits other waiting items or calls.
package calls
