package worker_test

import (
	"context"
	"errors"
	"io"
	"log/slog"
	"os"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/server"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/worker"
)

var discardLogger = slog.New(slog.DiscardHandler)

// startCoordinator starts a coordinator on free ports, and returns its gossip address and a client.
func startCoordinator() (gossip string, client *api.Client, stop func()) {
	s := must.Get(server.New(server.Config{ListenAddr: "127.0.0.1:0", GossipAddr: "127.0.0.1:0", Logger: discardLogger}))
	ctx, cancel := context.WithCancel(context.Background())
	ended := make(chan error)
	go func() { ended <- s.Run(ctx) }()
	client = must.Get(api.Dial(s.Addr()))
	return s.GossipAddr(), client, func() {
		client.Close()
		cancel()
		<-ended
	}
}

// submit submits a job file, and returns a function that waits for the result.
func submit(client *api.Client, jobFile string) (result func() string) {
	ctx := context.Background()
	job := must.Get(client.Submit(ctx, must.Get(api.ParseJob([]byte(jobFile), "job.yaml")), ""))
	return func() string {
		r := must.Get(client.Result(ctx, job.GetId()))
		defer r.Close()
		return string(must.Get(io.ReadAll(r)))
	}
}

// startHostedWorker runs a worker with a coordinator of its own. The function drain ends the worker's context.
func startHostedWorker(t *testing.T, config worker.Config, functions ...worker.Function) (client *api.Client, drain func(), ended <-chan error) {
	gossip, client, stop := startCoordinator()
	t.Cleanup(stop)
	config.Join, config.Logger = []string{gossip}, discardLogger
	ctx, drain := context.WithCancel(t.Context())
	result := make(chan error, 1)
	go func() {
		defer close(result)
		result <- worker.Run(ctx, config, functions...)
	}()
	t.Cleanup(func() { <-result })
	return client, drain, result
}

// pollUntilOK polls until the function returns nil.
func pollUntilOK(t *testing.T, check func() error) {
	t.Helper()
	deadline := time.Now().Add(time.Minute)
	for tick := time.Tick(10 * time.Millisecond); ; <-tick {
		err := check()
		if err == nil {
			return
		}
		if time.Now().After(deadline) {
			t.Fatal(err)
		}
	}
}

// awaitWorkerState waits until the cluster's only worker is in a state.
func awaitWorkerState(t *testing.T, client *api.Client, state pb.WorkerState) (w *pb.Worker) {
	t.Helper()
	pollUntilOK(t, func() error {
		workers, err := client.Workers(t.Context())
		if len(workers) != 1 || workers[0].GetState() != state {
			return errors.Join(err, errors.New("no worker is in "+state.String()))
		}
		w = workers[0]
		return nil
	})
	return w
}

func TestRun_DrainFinishesBatchAndCleansUp(t *testing.T) {
	temp := t.TempDir()
	t.Setenv("TMPDIR", temp)
	began, proceed := make(chan struct{}), make(chan struct{})
	client, drain, ended := startHostedWorker(t, worker.Config{}, worker.Batch("wait", func(ctx context.Context, _ *worker.Input[string], emit func(string)) error {
		close(began)
		<-proceed
		emit("finished")
		return ctx.Err()
	}))
	result := submit(client, "{source: {records: [a]}, stages: [{function: wait}]}")
	<-began
	drain()
	awaitWorkerState(t, client, pb.WorkerState_WORKER_STATE_DRAINING)
	close(proceed)
	if err := <-ended; err != nil {
		t.Fatal(err)
	}
	if got := result(); got != "finished\n" {
		t.Errorf("got %q", got)
	}
	if left := must.Get(os.ReadDir(temp)); len(left) != 1 {
		t.Errorf("got %v, want only the coordinator's store", left)
	}
	// A goroutine is still listed for a moment after it has reported its end.
	pollUntilOK(t, func() error {
		stacks := make([]byte, 1<<20)
		text := string(stacks[:runtime.Stack(stacks, true)])
		if strings.Contains(text, "millrace/worker/agent.") || strings.Contains(text, "millrace/worker/server.") {
			return errors.New("the worker has left a goroutine:\n" + text)
		}
		return nil
	})
}

func TestRun_CancelsBatchAtDrainDeadline(t *testing.T) {
	began := make(chan struct{})
	config := worker.Config{DrainWithin: time.Millisecond}
	client, drain, ended := startHostedWorker(t, config, worker.Batch("wait", func(ctx context.Context, _ *worker.Input[string], _ func(string)) error {
		close(began)
		<-ctx.Done()
		return ctx.Err()
	}))
	submit(client, "{source: {records: [a]}, stages: [{function: wait}]}")
	<-began
	drain()
	if err := <-ended; err != nil {
		t.Fatal(err)
	}
}

func TestRun_OffersOnlyConfiguredProcessors(t *testing.T) {
	for _, allows := range []bool{false, true} {
		config := worker.Config{SQL: allows && drivers.DuckDB.IsLinked()}
		if allows {
			config.AllowCommands = []string{"cat"}
		}
		client, _, _ := startHostedWorker(t, config)
		offered := awaitWorkerState(t, client, pb.WorkerState_WORKER_STATE_READY).GetProcessors()
		if slices.Contains(offered, "sql") != config.SQL || slices.Contains(offered, "command:cat") != allows {
			t.Errorf("a worker with %+v offers %q", config, offered)
		}
		if allows && submit(client, "{source: {records: [a]}, stages: [{command: cat}]}")() != "a\n" {
			t.Error("the program has a wrong result")
		}
	}
}

func TestRun_ReportsInvalidConfig(t *testing.T) {
	local := []string{"127.0.0.1:1"}
	for want, config := range map[string]worker.Config{
		"set Token or Join": {},
		"not a token":       {Token: "secret"},
		"--allow-connect":   {Join: local, AllowConnect: []string{"no port"}},
		"data root":         {Join: local, DataRoots: []string{"missing"}},
	} {
		err := worker.Run(t.Context(), config)
		if err == nil || !strings.Contains(err.Error(), want) || strings.Contains(err.Error(), "secret") {
			t.Errorf("got %v, want %q", err, want)
		}
	}
}

func TestRun_ReturnsNilIfCancelledBeforeStart(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for _, member := range []string{"127.0.0.1:1", "localhost:1"} {
		if err := worker.Run(ctx, worker.Config{Join: []string{member}, Logger: discardLogger}); err != nil {
			t.Errorf("%s: %v", member, err)
		}
	}
}
