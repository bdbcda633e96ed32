package coordinator

import (
	"context"
	"errors"
	"io"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// readWithoutRetries reads a result with one call, as a plain gRPC client does.
func readWithoutRetries(ctx context.Context, jobs pb.JobServiceClient, id string) (result string, err error) {
	stream, err := jobs.ReadResult(ctx, &pb.ReadResultRequest{Id: id})
	for err == nil {
		var chunk *pb.ReadResultResponse
		chunk, err = stream.Recv()
		result += string(chunk.GetData())
	}
	if errors.Is(err, io.EOF) {
		return result, nil
	}
	return result, err
}

// After a failover, all waiting calls reach the new leader while it is still busy. None may be refused.
func TestFailover_WaitingCallsReturnTogether(t *testing.T) {
	calls := longtest.Size(3_000, 20_000)
	synctest.Test(t, func(t *testing.T) {
		config := durableConfig(store.NewMemory(), firstAddress)
		config.LeaseDuration = time.Hour
		// The calls fill all that one caller may have: half of the watchers, and 2,700 calls for each GiB.
		config.MaxJobWatchers, config.MaxMemoryBytes = 2*calls, int64(calls)<<30/2_700
		first := newTestCoordinator(t, &fakeNetwork{}, config)
		defer first.close()
		request := newWaitingRequest("r")
		id := must.Get(first.client.Submit(first.ctx, request.Spec, "", func(r *pb.SubmitJobRequest) { r.RequestId = "r" })).GetId()
		first.kill()

		w := newTestCoordinator(t, &fakeNetwork{}, config)
		defer w.close()
		f := w.attach("w1", 1)
		resume := make(chan struct{})
		w.c.enqueueInAnyRole(func() { <-resume })

		jobs := pb.NewJobServiceClient(w.conn)
		outcomes := make(chan readOutcome, calls)
		for i := range calls {
			go func() {
				if i%4 == 0 {
					response, err := jobs.SubmitJob(w.ctx, request)
					outcomes <- readOutcome{string(response.GetResult()), err}
					return
				}
				result, err := readWithoutRetries(w.ctx, jobs, id)
				outcomes <- readOutcome{result, err}
			}()
		}
		synctest.Wait()
		close(resume)
		synctest.Wait()
		f.finishNextJob("a\n")

		counts := map[string]int{}
		for range calls {
			if got := <-outcomes; got.err != nil {
				counts[got.err.Error()]++
			} else {
				counts[got.data]++
			}
		}
		if counts["a\n"] != calls {
			t.Errorf("got the outcomes %v, want only results", counts)
		}
	})
}

// The Go client repeats each kind of call for as long as the coordinator has no room for it.
func TestClient_RepeatsCallsWhileCoordinatorIsBusy(t *testing.T) {
	files := writeUploadFiles(t, "content")
	for _, usesDial := range []bool{false, true} {
		synctest.Test(t, func(t *testing.T) {
			net := &fakeNetwork{}
			w := newTestCoordinator(t, net, Config{MaxMemoryBytes: minMemoryBytes})
			defer w.close()
			client := w.client
			if usesDial {
				client = must.Get(api.Dial(firstAddress, api.WithGRPC(net.options()...)))
				defer client.Close()
			}
			id := w.runJob(w.attach("w1", 1), 1, func(int64) string { return "a\n" }).GetId()
			uploading := must.Get(client.Submit(w.ctx, newSpec(withoutSource), "", api.With(files))).GetId()
			large := newSpec(func(s *pb.JobSpec) { s.Source = &pb.Source{Records: make([]string, 50_000)} })

			// Use up the caller's memory for open calls.
			ctx, makeRoom := context.WithCancel(w.ctx)
			w.openWatchers(ctx, &pb.WatchJobRequest{Id: w.submitReadOnce("").GetId()}, true)
			_, err := client.Get(api.WithRetryTimeout(w.ctx, time.Second), id)
			w.wantError("a call with a short retry timeout", err, api.Full)

			var calls sync.WaitGroup
			for name, call := range map[string]func() error{
				"List":           func() error { _, err := client.List(w.ctx, 1); return err },
				"Workers":        func() error { _, err := client.Workers(w.ctx); return err },
				"Submit":         func() error { _, err := client.Submit(w.ctx, newSpec(), ""); return err },
				"a large Submit": func() error { _, err := client.Submit(w.ctx, large, ""); return err },
				"Upload":         func() error { return client.Upload(w.ctx, uploading, files, nil) },
				"Result": func() error {
					result, err := client.Result(w.ctx, id)
					if err != nil {
						return err
					}
					return result.Close()
				},
				"Watch":       func() error { return lastError(client.Watch(w.ctx, id)) },
				"Logs":        func() error { return lastError(client.Logs(w.ctx, id, false)) },
				"DeadLetters": func() error { return lastError(client.DeadLetters(w.ctx, id)) },
			} {
				calls.Go(func() {
					if err := call(); err != nil {
						t.Errorf("%s, with Dial %v: %v", name, usesDial, err)
					}
				})
			}
			time.Sleep(20 * time.Second)
			makeRoom()
			calls.Wait()
		})
	}
}

func lastError[T any](values func(yield func(T, error) bool)) (err error) {
	for _, err = range values {
	}
	return err
}
