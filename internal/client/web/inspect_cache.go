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
	// coordinatorTimeout limits the wait for the coordinator.
	coordinatorTimeout = 20 * time.Second
)

type inspectFunc func(context.Context, *pb.InspectRequest) (*pb.InspectResponse, error)

// inspectCache serves all open browser tabs with one call to the coordinator per second. It has no goroutine: the first
// tab whose response is too old makes the call for all tabs.
type inspectCache struct {
	inspect inspectFunc
	now     func() time.Time

	mu      sync.Mutex // held during a call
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
	return &inspectCache{inspect: inspect, now: time.Now}
}

// fetch returns a response that is at most pollInterval old. The caller must not change it.
func (c *inspectCache) fetch(ctx context.Context, request *pb.InspectRequest) (*pb.InspectResponse, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	// Drop a request that the browser has abandoned. Otherwise such requests pile up while the coordinator hangs.
	if err := ctx.Err(); err != nil {
		return nil, err
	}

	now := c.now()
	c.entries = slices.DeleteFunc(c.entries, func(entry *inspectCacheEntry) bool { return now.Sub(entry.lastUsedAt) > cacheIdleTimeout })
	for _, entry := range c.entries {
		if proto.Equal(entry.request, request) {
			entry.lastUsedAt = now
			if now.Sub(entry.fetchedAt) >= pollInterval {
				c.refreshEntries(entry, c.entries)
			}
			return entry.response, entry.err
		}
	}

	// Send a new request in a call of its own, so that an invalid request can't fail the other tabs.
	entry := &inspectCacheEntry{request: request, lastUsedAt: now}
	c.refreshEntries(entry, nil)
	if entry.err == nil && len(c.entries) < maxCachedRequests {
		c.entries = append(c.entries, entry)
	}
	return entry.response, entry.err
}

// invalidate discards all responses, so that the next page shows the effect of an action.
func (c *inspectCache) invalidate() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries = nil
}

// refreshEntries fetches a new response for the entry first. It merges as many of the other entries' requests as fit
// into the same call, beginning with those whose responses are oldest.
func (c *inspectCache) refreshEntries(first *inspectCacheEntry, others []*inspectCacheEntry) {
	all := proto.CloneOf(first.request)
	merged := []*inspectCacheEntry{first}
	for _, entry := range slices.SortedFunc(slices.Values(others), compareFetchedAt) {
		if entry != first && fitInOneRequest(all, entry.request) {
			proto.Merge(all, entry.request)
			merged = append(merged, entry)
		}
	}

	// Don't use a request's context, because closing one browser tab must not fail the call for the other tabs.
	ctx, cancel := context.WithTimeout(context.Background(), coordinatorTimeout)
	defer cancel()
	rest, err := inspectAndValidate(ctx, c.inspect, all)

	// The response's lists are in the order of the merged requests, so each entry takes its share from the front.
	for _, entry := range merged {
		entry.fetchedAt = c.now()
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
