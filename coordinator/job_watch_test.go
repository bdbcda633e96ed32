package coordinator

import (
	"context"
	"io"
	"strings"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/must"
)

// With the smallest --max-memory, one caller may use 8 MiB for open calls. That allows 32 ordinary calls of 256
// KiB each. A watch with a small request is charged only 48 KiB, so more watches fit.
func TestWatchJob_CountsAgainstCallersMemory(t *testing.T) {
	for _, c := range []struct {
		name    string
		closes  bool
		padding int
		want    int
	}{
		{"usual", true, 0, 170},
		{"the client may send more, but doesn't", false, 0, 170},
		{"a large request", true, 60_000, 32},
	} {
		t.Run(c.name, func(t *testing.T) {
			withCoordinator(t, Config{MaxMemoryBytes: minMemoryBytes}, func(w *testCoordinator) {
				request := &pb.WatchJobRequest{Id: w.submitReadOnce("").GetId()}
				// Pad the request by repeating an unknown protobuf field (number 15, value 0).
				request.ProtoReflect().SetUnknown([]byte(strings.Repeat("\x78\x00", c.padding/2)))
				for range 2 { // twice, to check that ended calls release all their memory
					ctx, cancel := context.WithCancel(w.ctx)
					if got := w.openWatchers(ctx, request, c.closes); got != c.want {
						t.Errorf("%d calls are open, want %d", got, c.want)
					}
					cancel()
				}
			})
		})
	}
}

// A watch that waits for its turn to be read is charged for what its client really sends, so clients that fill their
// windows can't exceed the caller's memory.
func TestWatchJob_UnreadDataCountsAgainstCallersMemory(t *testing.T) {
	const calls, dataBytes = 170, 200 << 10
	const maxUnreadBytes = minMemoryBytes/memoryBudgetCount/2 + minMemoryBytes/memoryBudgetCount/8/2
	for _, opensAllFirst := range []bool{false, true} {
		withCoordinator(t, Config{MaxMemoryBytes: minMemoryBytes}, func(w *testCoordinator) {
			var open atomic.Int64
			openCall := func() grpc.ClientStream {
				stream := must.Get(w.conn.NewStream(w.ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: true}, pb.JobService_WatchJob_FullMethodName))
				open.Add(1)
				go func() {
					_ = stream.RecvMsg(&pb.WatchJobResponse{})
					open.Add(-1)
				}()
				synctest.Wait()
				return stream
			}
			// Two idle calls take all of the caller's read permits.
			openCall()
			openCall()

			var streams []grpc.ClientStream
			fillWindows := func() {
				for _, stream := range streams {
					_ = stream.SendMsg(&pb.WatchJobRequest{Id: strings.Repeat("x", dataBytes)}) // it fails if the call was refused
					synctest.Wait()
				}
				streams = nil
			}
			for range calls - 2 {
				streams = append(streams, openCall())
				if !opensAllFirst {
					fillWindows()
				}
			}
			fillWindows()
			if n := open.Load() - 2; n*dataBytes > maxUnreadBytes || !opensAllFirst && n < 20 {
				t.Errorf("%d calls with %d unread bytes each are open, and the limit is %d bytes", n, dataBytes, maxUnreadBytes)
			}
		})
	}
}

// openWatchers opens WatchJob calls until one is rejected, and returns how many are open.
func (w *testCoordinator) openWatchers(ctx context.Context, request *pb.WatchJobRequest, closes bool) int {
	for n := 0; ; n++ {
		synctest.Wait()
		stream, err := w.conn.NewStream(ctx, &grpc.StreamDesc{ServerStreams: true, ClientStreams: !closes}, pb.JobService_WatchJob_FullMethodName)
		must.OK(w, err)
		// Ignore the error, because RecvMsg returns it too.
		_ = stream.SendMsg(request)
		ended := make(chan error, 1)
		go func() {
			if err := stream.RecvMsg(&pb.WatchJobResponse{}); err != nil {
				ended <- err
			}
		}()
		synctest.Wait()
		if len(ended) > 0 {
			w.wantError("a call over the limit", <-ended, api.Full)
			return n
		}
	}
}

// A watcher that doesn't read delays no other watcher. When it reads again, it skips to the newest update.
func TestWatchJob_SlowWatcherSkipsUpdates(t *testing.T) {
	withCoordinator(t, Config{}, func(w *testCoordinator) {
		// With this many batches, the updates overflow the stream's flow-control window.
		const batches = 1_000
		f := w.attach("w1", 1)
		id := w.submitReadOnce("").GetId()
		f.sendCredit(batches + 1)
		f.reportPlan(newPlan(batches))
		slow, err := grpc.NewClient("passthrough:///"+firstAddress, append(w.c.config.PeerDialOptions, grpc.WithStaticStreamWindowSize(64<<10))...)
		must.OK(w, err)
		defer slow.Close()
		stream, err := pb.NewJobServiceClient(slow).WatchJob(w.ctx, &pb.WatchJobRequest{Id: id})
		must.OK(w, err)
		seen := make(chan int)
		go func() {
			n := 0
			for range w.client.Watch(w.ctx, id) {
				n++
			}
			seen <- n
		}()
		for _, l := range f.nextGrants(batches) {
			time.Sleep(2 * minWatchUpdateInterval)
			f.completeLease(l, "")
		}
		if n := <-seen; n <= batches {
			t.Errorf("the fast watcher got %d updates of %d batches", n, batches)
		}
		var last *pb.Job
		n := 0
		for r, err := stream.Recv(); err != io.EOF; r, err = stream.Recv() {
			must.OK(w, err)
			last, n = r.GetJob(), n+1
		}
		if n >= batches || last.GetState() != pb.JobState_JOB_STATE_DONE {
			t.Errorf("the slow watcher got %d updates, the last with %v", n, last.GetState())
		}
	})
}

// Many watches that start at once can use up the budget of open calls for a moment.
func TestWatchJob_ClientRetriesAtWatcherLimit(t *testing.T) {
	withCoordinator(t, Config{MaxJobWatchers: 1}, func(w *testCoordinator) {
		id := w.submitReadOnce("").GetId()
		ctx, cancel := context.WithTimeout(w.ctx, time.Second)
		defer cancel()
		_, err := pb.NewJobServiceClient(w.conn).WatchJob(ctx, &pb.WatchJobRequest{Id: id})
		must.OK(w, err)
		synctest.Wait()
		w.waitForState(id, pb.JobState_JOB_STATE_PLANNING)
	})
}
