package calls

import (
	"container/list"
	"slices"

	"github.com/millrace/millrace/coordinator/ledger/model"
)

// Config holds a router's limits.
type Config struct {
	// MaxItems and MaxBytes limit the calls in progress. Users share both by the rule of [model.FairShareAllows].
	MaxItems, MaxBytes int64
	// SlotQuota returns how many bundles a user may have in flight, or 0 for no limit.
	SlotQuota func(user string) int
}

// Router routes the calls of one term. Each method with a time among its arguments is a step, which changes the state
// and then sends the bundles that have become possible. A Router is not safe for concurrent use.
type Router struct {
	config Config
	now    model.Time

	functions map[string]*function
	workers   map[string]*worker // the attached workers that announce functions
	users     map[string]*user   // the users with calls in progress
	queues    map[queueKey]*queue
	total     usage

	changedFunctions []*function // the functions that finishStep has to look at
	pausedStreams    []*Stream
	nextOfferCheckAt model.Time
	// reconnectEndsAt is the time until which workers may still arrive with functions that the router has never seen.
	reconnectEndsAt model.Time
	isImpaired      bool // see SetImpaired
}

// function is a name that a worker has announced, or that a call waits for.
type function struct {
	name             string
	offers           map[string]*offer // by the worker's name
	waitingQueues    list.List         // of *queue, for those with waiting items, in the order of their turns
	availableStreams list.List         // of *Stream, for those that can take a bundle, least recently used first
	queueCount       int
	wasServed        bool // a stream has been opened
	stats            Stats

	isChanged       bool // the function is in Router.changedFunctions
	needsOfferCheck bool // a queue may have lost its last worker
}

// New returns a router without workers.
func New(config Config) *Router {
	return &Router{
		config:           config,
		functions:        map[string]*function{},
		workers:          map[string]*worker{},
		users:            map[string]*user{},
		queues:           map[queueKey]*queue{},
		nextOfferCheckAt: model.Never,
	}
}

// WakeAt returns when Tick is due, or model.Never. Any step can change it.
func (r *Router) WakeAt() model.Time {
	at := r.nextOfferCheckAt
	for _, s := range r.pausedStreams {
		at = min(at, s.pausedUntil)
	}
	return at
}

// Tick resumes paused streams, and refuses the calls that have waited too long for a worker.
func (r *Router) Tick(now model.Time) {
	r.now = now
	r.pausedStreams = slices.DeleteFunc(r.pausedStreams, func(s *Stream) bool {
		if s.pausedUntil > now {
			return false
		}
		s.pausedUntil = 0
		r.reindexStream(s)
		return true
	})
	if r.nextOfferCheckAt <= now {
		r.expireOffers()
	}
	r.finishStep()
}

func (r *Router) getOrCreateFunction(name string) *function {
	f := r.functions[name]
	if f == nil {
		f = &function{name: name, offers: map[string]*offer{}}
		r.functions[name] = f
	}
	return f
}

func (r *Router) markChanged(f *function) {
	if !f.isChanged {
		f.isChanged = true
		r.changedFunctions = append(r.changedFunctions, f)
	}
}

func (r *Router) markOffersChanged(f *function) {
	f.needsOfferCheck = true
	r.markChanged(f)
}

// finishStep makes the decisions for the functions that a step has changed. These decisions can change further
// functions, which are appended to the list.
func (r *Router) finishStep() {
	for i := 0; i < len(r.changedFunctions); i++ {
		f := r.changedFunctions[i]
		r.changedFunctions[i] = nil
		f.isChanged = false

		if f.needsOfferCheck {
			f.needsOfferCheck = false
			r.refuseUnservedQueues(f)
		}
		r.sendBundles(f)
		if len(f.offers) == 0 && f.queueCount == 0 {
			delete(r.functions, f.name)
		}
	}
	r.changedFunctions = r.changedFunctions[:0]
}
