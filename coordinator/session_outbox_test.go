package coordinator

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"testing/synctest"

	"google.golang.org/protobuf/types/known/durationpb"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestOutbox_MergesQueuedOrders(t *testing.T) {
	b := newOutbox(100)
	putOrders(t, b, &workpb.SessionResponse{Grants: numberedLeases(0, 2), AckedHeartbeat: 3})
	putOrders(t, b, &workpb.SessionResponse{Grants: numberedLeases(2, 3), Acks: []*workpb.OutcomeAck{{}}, AckedHeartbeat: 4})
	putOrders(t, b, &workpb.SessionResponse{Drain: true, DrainTimeout: durationpb.New(5), EndedJobs: []uint64{7}})
	m := takeOrders(t, b)
	if got := leaseNumbers(m); !slices.Equal(got, []uint64{0, 1, 2}) || len(m.Acks) != 1 ||
		m.AckedHeartbeat != 4 || !m.Drain || m.DrainTimeout.GetNanos() != 5 || !slices.Equal(m.EndedJobs, []uint64{7}) {
		t.Fatalf("got %v, want all queued orders", m)
	}
}

func TestOutbox_DeliversSingleOrderImmediately(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newOutbox(100)
		taken := make(chan *workpb.SessionResponse, 1)
		go func() {
			m, _ := b.Take(t.Context())
			taken <- m
		}()
		synctest.Wait()
		putOrders(t, b, &workpb.SessionResponse{Grants: numberedLeases(0, 1)})
		synctest.Wait()
		if len(taken) != 1 {
			t.Fatal("a single lease is held back")
		}
	})
}

func TestOutbox_SplitsLargeMessageInOrder(t *testing.T) {
	const n = 10_000
	b := newOutbox(2 * n)
	jobs := []*workpb.JobContext{{Digest: "a"}}
	putOrders(t, b, &workpb.SessionResponse{JobContexts: jobs, Grants: numberedLeases(0, n), AckedHeartbeat: 9, EndedJobs: []uint64{1}})
	var got []uint64
	for i := 0; ; i++ {
		m := takeOrders(t, b)
		got = append(got, leaseNumbers(m)...)
		if first := i == 0; first != (m.AckedHeartbeat == 9) || first != (len(m.JobContexts) == 1) {
			t.Fatalf("message %d: %d contexts, heartbeat %d", i, len(m.JobContexts), m.AckedHeartbeat)
		}
		if size := leaseSize(m.Grants[0]) * len(m.Grants); size > targetWorkerMessageBytes+estimatedLeaseBytes {
			t.Fatalf("message %d holds about %d bytes", i, size)
		}
		if len(m.EndedJobs) > 0 {
			break
		}
	}
	if len(got) != n || !slices.IsSorted(got) {
		t.Fatalf("got %d leases (sorted: %v), want %d in order", len(got), slices.IsSorted(got), n)
	}
}

func TestOutbox_FailsWhenLimitIsExceeded(t *testing.T) {
	b := newOutbox(16)
	putOrders(t, b, &workpb.SessionResponse{Grants: numberedLeases(0, 100)})
	if err := b.Put(&workpb.SessionResponse{Grants: numberedLeases(100, 101)}); !errors.Is(err, errSlowWorker) {
		t.Fatalf("Put over the limit: got %v, want errSlowWorker", err)
	}
	if _, err := b.Take(t.Context()); !errors.Is(err, errSlowWorker) {
		t.Fatalf("Take: got %v, want errSlowWorker", err)
	}
}

func TestOutbox_UnmergedMessagesCountTowardLimit(t *testing.T) {
	b := newOutbox(16)
	for range 16 {
		if b.Put(&workpb.SessionResponse{JobContexts: []*workpb.JobContext{{Job: 1}}, EndedJobs: []uint64{1}}) != nil {
			return
		}
	}
	t.Error("32 items were queued, want errSlowWorker after 16")
}

func TestOutbox_TakeFreesCapacity(t *testing.T) {
	b := newOutbox(2)
	for range 10 {
		putOrders(t, b, &workpb.SessionResponse{Grants: numberedLeases(0, 2)})
		takeOrders(t, b)
	}
}

func TestOutbox_TakeEndsOnCancellation(t *testing.T) {
	b := newOutbox(2)
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	if _, err := b.Take(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("got %v, want context.Canceled", err)
	}
}

// All queued answers to heartbeats count as one order. Otherwise they would fill the outbox, and the worker would
// be disconnected as too slow.
func TestOutbox_QueuedHeartbeatsCountOnce(t *testing.T) {
	b := newOutbox(16)
	for i := range uint64(1000) {
		putOrders(t, b, &workpb.SessionResponse{AckedHeartbeat: 2*i + 1})
		putOrders(t, b, &workpb.SessionResponse{AckedHeartbeat: 2*i + 2})
		takeOrders(t, b)
	}
}

func putOrders(t *testing.T, b *outbox, m *workpb.SessionResponse) {
	t.Helper()
	if err := b.Put(m); err != nil {
		t.Fatal(err)
	}
}

func takeOrders(t *testing.T, b *outbox) *workpb.SessionResponse {
	t.Helper()
	m, err := b.Take(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	return m
}

func numberedLeases(from, to uint64) []*workpb.Lease {
	var ls []*workpb.Lease
	for i := from; i < to; i++ {
		ls = append(ls, &workpb.Lease{Fence: &workpb.Fence{LeaseNumber: i}, ContextDigest: fmt.Sprint("c", i)})
	}
	return ls
}

func leaseNumbers(m *workpb.SessionResponse) []uint64 {
	var ids []uint64
	for _, l := range m.Grants {
		ids = append(ids, l.GetFence().GetLeaseNumber())
	}
	return ids
}

func TestOutbox_SendsJobEndBeforeContextOfRetriedJob(t *testing.T) {
	b := newOutbox(100)
	one, two := &workpb.JobContext{Job: 7, Digest: "one"}, &workpb.JobContext{Job: 7, Digest: "two"}
	putOrders(t, b, &workpb.SessionResponse{JobContexts: []*workpb.JobContext{one}, Grants: numberedLeases(0, 1)})
	putOrders(t, b, &workpb.SessionResponse{EndedJobs: []uint64{7}})
	putOrders(t, b, &workpb.SessionResponse{JobContexts: []*workpb.JobContext{two}, Grants: numberedLeases(1, 2)})
	if m := takeOrders(t, b); len(m.JobContexts) != 1 || m.JobContexts[0] != one || len(m.EndedJobs) != 1 {
		t.Errorf("first message: got %v, want the old context and the job's end", m)
	}
	if m := takeOrders(t, b); len(m.JobContexts) != 1 || m.JobContexts[0] != two || len(m.EndedJobs) != 0 {
		t.Errorf("second message: got %v, want the new context and no end", m)
	}
}

func TestOutbox_SendsTheLatestBans(t *testing.T) {
	b := newOutbox(100)
	putOrders(t, b, &workpb.SessionResponse{Bans: &workpb.Bans{Names: []string{"ben"}}})
	putOrders(t, b, &workpb.SessionResponse{Bans: &workpb.Bans{}})
	putOrders(t, b, &workpb.SessionResponse{AckedHeartbeat: 1})
	if m := takeOrders(t, b); m.Bans == nil || len(m.Bans.Names) > 0 {
		t.Fatalf("got %v, want an empty list of bans", m)
	}
}
