package web

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

const (
	// pollInterval is how long a response is cached.
	pollInterval = time.Second
	// cacheIdleTimeout is how long the inspectCache keeps refreshing a response after a browser tab has last asked for
	// it.
	cacheIdleTimeout = 3 * pollInterval
	// maxCachedRequests is the maximum number of cached responses.
	maxCachedRequests = 64
)

var errNoAnswer = errors.New("it may be stopped, overloaded or cut off from the network")

type inspectFunc func(context.Context, *pb.InspectRequest) (*pb.InspectResponse, error)

// inspectCache serves all open browser tabs with one call to the coordinator per second. The first tab whose response
// is too old starts the call for all tabs, and calls never overlap.
type inspectCache struct {
	inspect inspectFunc

	mu      sync.Mutex
	call    *backgroundCall // the latest call, or nil
	entries []*inspectCacheEntry
}

// inspectCacheEntry is a page's request to the coordinator, with the latest response.
type inspectCacheEntry struct {
	request               *pb.InspectRequest
	lastUsedAt, fetchedAt time.Time
	response              *pb.InspectResponse
	err                   error
}

func newInspectCache(inspect inspectFunc) *inspectCache {
	return &inspectCache{inspect: inspect}
}

// fetch returns a response that is at most pollInterval old. The caller must not change it. If a call takes longer than
// pagePatience, fetch returns errNoAnswer.
func (c *inspectCache) fetch(ctx context.Context, request *pb.InspectRequest) (*pb.InspectResponse, error) {
	entry := c.ensureEntry(request)
	oldestUsable := time.Now().Add(-pollInterval)

	// A call that is already running may not include the request, so the loop can take several calls.
	for ctx.Err() == nil {
		c.mu.Lock()
		if entry.fetchedAt.After(oldestUsable) {
			defer c.mu.Unlock()
			return entry.response, entry.err
		}
		if !c.call.isRunning() {
			c.call = c.startRefresh(entry)
		}
		call := c.call
		c.mu.Unlock()

		if !call.await(ctx, pagePatience) {
			return nil, errNoAnswer
		}
	}
	return nil, ctx.Err()
}

// ensureEntry returns a request's entry, and marks it as used. If the cache is full, a new entry is not kept.
func (c *inspectCache) ensureEntry(request *pb.InspectRequest) *inspectCacheEntry {
	c.mu.Lock()
	defer c.mu.Unlock()

	now := time.Now()
	c.entries = slices.DeleteFunc(c.entries, func(entry *inspectCacheEntry) bool { return now.Sub(entry.lastUsedAt) > cacheIdleTimeout })
	for _, entry := range c.entries {
		if proto.Equal(entry.request, request) {
			entry.lastUsedAt = now
			return entry
		}
	}

	entry := &inspectCacheEntry{request: request, lastUsedAt: now}
	if len(c.entries) < maxCachedRequests {
		c.entries = append(c.entries, entry)
	}
	return entry
}

// invalidate discards all responses, so that the next page shows the effect of an action.
func (c *inspectCache) invalidate() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries = nil
}

// startRefresh starts a call for the entry first. It merges as many of the other entries' requests as fit into the same
// call, beginning with those whose responses are oldest. The caller holds c.mu.
func (c *inspectCache) startRefresh(first *inspectCacheEntry) *backgroundCall {
	all := proto.CloneOf(first.request)
	merged := []*inspectCacheEntry{first}
	for _, entry := range slices.SortedFunc(slices.Values(c.entries), compareFetchedAt) {
		// Merge only requests that have succeeded, so that an invalid request can't fail the other tabs.
		haveSucceeded := first.response != nil && entry.response != nil
		if entry != first && haveSucceeded && fitInOneRequest(all, entry.request) {
			proto.Merge(all, entry.request)
			merged = append(merged, entry)
		}
	}

	return startCall(func(ctx context.Context) {
		response, err := inspectAndValidate(ctx, c.inspect, all)
		c.storeOutcome(merged, response, err)
	})
}

// storeOutcome distributes the outcome of a call among the entries whose requests it contained.
func (c *inspectCache) storeOutcome(merged []*inspectCacheEntry, rest *pb.InspectResponse, err error) {
	c.mu.Lock()
	defer c.mu.Unlock()

	// The response's lists are in the order of the merged requests, so each entry takes its share from the front.
	for _, entry := range merged {
		entry.fetchedAt = time.Now()
		entry.response = nil
		entry.err = err
		if err == nil {
			entry.response = &pb.InspectResponse{
				Overview:    rest.Overview,
				Jobs:        takeFirst(&rest.Jobs, len(entry.request.Jobs)),
				JobLists:    takeFirst(&rest.JobLists, len(entry.request.JobLists)),
				WorkerLists: takeFirst(&rest.WorkerLists, len(entry.request.WorkerLists)),
				Workers:     takeFirst(&rest.Workers, len(entry.request.Workers)),
			}
		}
	}
}

func compareFetchedAt(a, b *inspectCacheEntry) int { return a.fetchedAt.Compare(b.fetchedAt) }

// fitInOneRequest reports whether two requests can be merged without exceeding the coordinator's limit on any list.
func fitInOneRequest(a, b *pb.InspectRequest) bool {
	ofA := countLookups(a)
	for kind, n := range countLookups(b) {
		if ofA[kind]+n > protocol.MaxInspectListEntries {
			return false
		}
	}
	return true
}

// countLookups returns the length of each of a request's lists.
func countLookups(r *pb.InspectRequest) [4]int {
	return [...]int{len(r.Jobs), len(r.JobLists), len(r.WorkerLists), len(r.Workers)}
}

// takeFirst removes a list's first n elements, and returns them.
func takeFirst[T any](list *[]T, n int) (first []T) {
	first = (*list)[:n]
	*list = (*list)[n:]
	return first
}

// inspectAndValidate calls inspect, and checks that the response has an element for each one in the request.
func inspectAndValidate(ctx context.Context, inspect inspectFunc, request *pb.InspectRequest) (*pb.InspectResponse, error) {
	got, err := inspect(ctx, request)
	if err != nil {
		return nil, err
	}
	resultCounts := [...]int{len(got.Jobs), len(got.JobLists), len(got.WorkerLists), len(got.Workers)}
	if resultCounts != countLookups(request) {
		return nil, errors.New("the coordinator's answer is incomplete")
	}
	return got, nil
}
