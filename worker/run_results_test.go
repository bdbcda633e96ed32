package worker_test

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"reflect"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/drivers"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/worker"
)

func TestRun_JSONResultDecodesIntoOutputType(t *testing.T) {
	type address struct {
		City  string    `json:"city"`
		Since time.Time `json:"since"`
	}
	type parcel struct {
		Tags    []string        `json:"tags"`
		Unset   []string        `json:"unset"`
		To      address         `json:"to"`
		From    *address        `json:"from"`
		Via     *address        `json:"via"`
		Weights map[int]float64 `json:"weights"`
		Extra   any             `json:"extra"`
		Raw     json.RawMessage `json:"raw"`
		Note    string          `json:"note"`
		At      time.Time       `json:"at"`
	}
	at := time.Date(2026, 3, 1, 8, 0, 0, 0, time.UTC)
	want := parcel{
		Tags: []string{"a", "b"}, To: address{"Linz", at}, From: &address{"Graz", at}, Weights: map[int]float64{1: 2.5},
		Extra: "x", Raw: json.RawMessage(`{"a":1}`), Note: `["a string"]`, At: at,
	}
	client, _, _ := startHostedWorker(t, worker.Config{SQL: drivers.DuckDB.IsLinked()},
		worker.Map("pack", func(_ context.Context, _ string, emit func(parcel)) error { emit(want); return nil }),
		worker.Map("forward", func(_ context.Context, p parcel, emit func(parcel)) error { emit(p); return nil }),
		worker.Keyed("group", func(_ context.Context, line string, emit func(string, []string)) error {
			emit("k", []string{line})
			return nil
		}, func(a, b []string) []string { return append(a, b...) }))

	chains := []string{"{function: pack}", "{function: pack}, {function: forward}"}
	if drivers.DuckDB.IsLinked() {
		chains = append(chains, "{function: pack}, {sql: 'FROM input ORDER BY note'}, {function: forward}")
	}
	for _, stages := range chains {
		text := submit(client, "{source: {records: [a]}, stages: ["+stages+"], sink: {format: json}}")()
		var got parcel
		if err := json.Unmarshal([]byte(text), &got); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("%s gives %s: %v", stages, text, err)
		}
	}
	grouped := submit(client, "{source: {records: [a, b, c]}, stages: [{function: group}], batch: {records: 1}, sink: {format: json}}")()
	if want := `{"key":"k","value":["a","b","c"]}` + "\n"; grouped != want {
		t.Errorf("got %s, want %s", grouped, want)
	}
}

func TestRun_JobWaitsForCompatibleBuild(t *testing.T) {
	type total struct{ Orders, Cents int64 }
	type reordered struct{ Cents, Orders int64 }
	add := func(a, b total) total { return total{a.Orders + b.Orders, a.Cents + b.Cents} }
	gossip, client, stop := startCoordinator()
	t.Cleanup(stop)
	deploy := func(f worker.Function) (drain func()) {
		ctx, cancel := context.WithCancel(t.Context())
		ended := make(chan struct{})
		go func() {
			defer close(ended)
			if err := worker.Run(ctx, worker.Config{Join: []string{gossip}, Slots: 1, DrainWithin: time.Millisecond, Logger: discardLogger}, f); err != nil {
				t.Error(err)
			}
		}()
		t.Cleanup(func() { <-ended })
		return func() { cancel(); <-ended }
	}

	// The old build finishes the first record, and is stopped during the second.
	began := make(chan struct{})
	drainOld := deploy(worker.Keyed("sum", func(ctx context.Context, line string, emit func(string, total)) error {
		if line == "b" {
			close(began)
			<-ctx.Done()
		}
		emit("shop", total{Orders: 1, Cents: 100})
		return ctx.Err()
	}, add))
	spec := must.Get(api.ParseJob([]byte("{source: {records: [a, b]}, stages: [{function: sum}], batch: {records: 1}, sink: {format: csv}}"), "job.yaml"))
	id := must.Get(client.Submit(t.Context(), spec, "")).GetId()
	<-began
	deploy(worker.Keyed("sum", func(context.Context, string, func(string, reordered)) error {
		t.Error("an incompatible build runs a batch")
		return nil
	}, func(a, _ reordered) reordered { return a }))
	drainOld()
	pollUntilOK(t, func() error {
		job, err := client.Get(t.Context(), id)
		if !t.Failed() && !strings.Contains(job.String(), "no Go function `sum` with the key, value and result types") {
			return errors.Join(err, fmt.Errorf("the job doesn't say why it waits: %v", job))
		}
		return nil
	})

	deploy(worker.Keyed("sum", func(_ context.Context, _ []byte, emit func(string, total)) error {
		emit("shop", total{Orders: 1, Cents: 100})
		return nil
	}, add))
	result := must.Get(client.Result(t.Context(), id))
	defer result.Close()
	if got, want := string(must.Get(io.ReadAll(result))), "key,Orders,Cents\nshop,2,200\n"; got != want {
		t.Errorf("got %q, want %q", got, want)
	}
}

func TestRun_AdvertisesLabels(t *testing.T) {
	client, _, _ := startHostedWorker(t, worker.Config{Labels: map[string]string{"release": "42"}})
	if got := awaitWorkerState(t, client, pb.WorkerState_WORKER_STATE_READY).GetLabels(); got["release"] != "42" {
		t.Errorf("the worker has the labels %v", got)
	}
}
