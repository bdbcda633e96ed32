package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/sleep"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// This file measures calls of deployed functions. Every request squares one number, and every answer is checked. Each
// round starts new clusters and a new Ray, one after another, so that only one of them runs at any time. The Python
// client and the Ray side are in python/serving/measure.py.

const (
	servingFolder = "scripts/bench/python/serving"

	servingClientCount = 256
	servingCallCount   = 50_000 // the Go calls in one measurement, before -size
	servingJobCount    = 4_000
	slowStoreWriteTime = 50 * time.Millisecond
	backfillSlotCount  = 8
	backfillItemCount  = 40_000 // of 20 ms each, which outlast the measurement
)

// pythonFigures is the output of measure.py.
type pythonFigures struct {
	Rate         float64 `json:"rate"`
	MedianMillis float64 `json:"median_ms"`
	Setting      string  `json:"setting"` // Ray Serve's fastest setting
}

// servingRound has one measurement of everything.
type servingRound struct {
	ray, idle, slowStore, besideBackfill pythonFigures
	goCallRate, goJobRate                float64
}

// servingAims are the rows of the report. Each divides one figure of a round by another.
var servingAims = []struct {
	name, format, wanted string
	figures              func(servingRound) (measured, reference float64)
}{
	{"Python calls/s, over Ray Serve's", "%.0f", "at least 2", func(r servingRound) (_, _ float64) { return r.idle.Rate, r.ray.Rate }},
	{"Go calls/s, over jobs of one record", "%.0f", "at least 12", func(r servingRound) (_, _ float64) { return r.goCallRate, r.goJobRate }},
	{"lone Python call in ms, over a Ray task", "%.3f", "at most 1",
		func(r servingRound) (_, _ float64) { return r.idle.MedianMillis, r.ray.MedianMillis }},
	{"with a slow store, over a local one", "%.3f", "at most 1.2",
		func(r servingRound) (_, _ float64) { return r.slowStore.MedianMillis, r.idle.MedianMillis }},
	{"beside a backfill, over an idle cluster", "%.3f", "at most 1.5",
		func(r servingRound) (_, _ float64) { return r.besideBackfill.MedianMillis, r.idle.MedianMillis }},
}

func (b *bench) measureServing() error {
	if err := exec.Command(b.rayPython, "-c", "import grpc, google.rpc, ray.serve").Run(); err != nil {
		return fmt.Errorf("%s cannot import Ray Serve and gRPC (%w): pip install -r %s/requirements.txt, or set -ray", b.rayPython, err, servingFolder)
	}

	rounds := make([]servingRound, b.runCount)
	for i := range rounds {
		r := &rounds[i]
		for _, measure := range []func(*servingRound) error{b.measurePythonServing, b.measureSlowStoreServing, b.measureGoServing} {
			if err := measure(r); err != nil {
				return err
			}
		}
		var err error
		r.ray, err = b.runServingClient("--setting", rounds[0].ray.Setting)
		if err != nil {
			return err
		}
	}

	fmt.Printf("\n%-42s %10s %10s %7s  %s\n", fmt.Sprint("medians of ", len(rounds), " rounds"), "measured", "reference", "ratio", "wanted")
	for _, aim := range servingAims {
		median := func(of func(measured, reference float64) float64) float64 {
			return medianOf(len(rounds), func(i int) float64 { return of(aim.figures(rounds[i])) })
		}
		fmt.Printf("%-42s %10s %10s %7.2f  %s\n", aim.name,
			fmt.Sprintf(aim.format, median(func(measured, _ float64) float64 { return measured })),
			fmt.Sprintf(aim.format, median(func(_, reference float64) float64 { return reference })),
			median(func(measured, reference float64) float64 { return measured / reference }), aim.wanted)
	}
	return nil
}

// runServingClient runs measure.py, which measures Ray unless the flags name a server.
func (b *bench) runServingClient(flags ...string) (figures pythonFigures, _ error) {
	cmd := exec.Command(b.rayPython, append([]string{servingFolder + "/measure.py", "--size", fmt.Sprint(b.sizeFactor)}, flags...)...)
	cmd.Env = append(os.Environ(), "MILLRACE_PROGRAM="+b.binaryPath("functions"), "PYTHONPATH=python/src")
	cmd.Stderr = os.Stderr
	output, err := cmd.Output()
	if err != nil {
		return figures, fmt.Errorf("measure.py %s: %w", strings.Join(flags, " "), err)
	}
	err = json.Unmarshal(output, &figures)
	return figures, err
}

// startServing starts a cluster's coordinator, and one worker that offers the Python function and the Go functions.
func (c *cluster) startServing(slots int) error {
	if err := c.startLeader("127.0.0.1:0", "127.0.0.1:0"); err != nil {
		return err
	}
	python, err := exec.LookPath(c.bench.rayPython)
	if err != nil {
		return err
	}
	module := strings.ReplaceAll(servingFolder, "/", ".") + ".squares"
	return c.addWorker("w1", "--slots", strconv.Itoa(slots), "--function", "python-square="+module+":square_all?python-batches&python="+python)
}

// measurePythonServing measures an idle cluster, and then the same cluster while a job fills its slots.
func (b *bench) measurePythonServing(r *servingRound) error {
	c, err := b.newCluster()
	if err != nil {
		return err
	}
	defer c.stop()
	taskLog := filepath.Join(c.tempDir, "tasks")
	c.extraEnv = []string{"BENCH_TASK_LOG=" + taskLog}
	if err := c.startServing(backfillSlotCount); err != nil {
		return err
	}
	r.idle, err = b.runServingClient("--server", c.serverAddress, "--rate")
	if err != nil {
		return err
	}

	client, err := api.Dial(c.serverAddress)
	if err != nil {
		return err
	}
	defer client.Close()
	_, err = client.Submit(context.Background(), &pb.JobSpec{
		Source: &pb.Source{Records: slices.Repeat([]string{"task"}, backfillItemCount), Format: pb.Format_FORMAT_LINES},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: "task"}}},
	}, "")
	if err != nil {
		return err
	}

	if err := awaitFullSlots(taskLog); err != nil {
		return err
	}
	r.besideBackfill, err = b.runServingClient("--server", c.serverAddress)
	if err != nil {
		return err
	}
	return awaitFullSlots(taskLog) // the backfill has lasted
}

// awaitFullSlots waits until the log of the function "task" shows a running task in every slot.
func awaitFullSlots(taskLog string) error {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	err := sleep.Until(ctx, time.Millisecond, 50*time.Millisecond, func() bool {
		events, _ := os.ReadFile(taskLog) // the first task creates the file
		return strings.Count(string(events), "begin ")-strings.Count(string(events), "end ") == backfillSlotCount
	})
	if err != nil {
		return fmt.Errorf("the backfill doesn't fill all %d slots: %w", backfillSlotCount, err)
	}
	return nil
}

// measureSlowStoreServing measures a cluster whose store is a bucket in MinIO, behind a proxy that delays each write.
func (b *bench) measureSlowStoreServing(r *servingRound) error {
	server, err := storetest.StartServer("s3")
	if err != nil {
		return err
	}
	defer server.Close()
	var writes atomic.Int64
	proxy := startLatencyProxy(server.Endpoint(), func(request *http.Request) time.Duration {
		if request.Method == http.MethodGet || request.Method == http.MethodHead {
			return 0
		}
		writes.Add(1)
		return slowStoreWriteTime
	})
	defer proxy.Close()

	c, err := b.newCluster(server.Env()...)
	if err != nil {
		return err
	}
	defer c.stop()
	c.storeURL = strings.Replace(server.URL(), server.Endpoint(), proxy.URL, 1)
	if err := c.startServing(backfillSlotCount); err != nil {
		return err
	}
	r.slowStore, err = b.runServingClient("--server", c.serverAddress)
	if err != nil {
		return err
	}
	if writes.Load() == 0 {
		return errors.New("the coordinator has not written to its store through the proxy")
	}
	return nil
}

// measureGoServing measures calls and jobs of the same Go function, on a worker with as many slots as in "peers".
func (b *bench) measureGoServing(r *servingRound) error {
	c, err := b.startCluster()
	if err != nil {
		return err
	}
	defer c.stop()
	if err := c.addWorker("w1", "--slots", strconv.Itoa(peerClientCount)); err != nil {
		return err
	}
	client, err := api.Dial(c.serverAddress)
	if err != nil {
		return err
	}
	defer client.Close()

	measure := func(square squareFunc, count int) (float64, error) {
		if _, err := runSquares(client, square, servingClientCount, b.scaledCount(count/10)); err != nil {
			return 0, err
		}
		began := time.Now()
		latencies, err := runSquares(client, square, servingClientCount, b.scaledCount(count))
		return float64(len(latencies)) / time.Since(began).Seconds(), err
	}
	r.goJobRate, err = measure(runSquareJob, servingJobCount)
	if err != nil {
		return err
	}
	r.goCallRate, err = measure(runSquareCall, servingCallCount)
	return err
}

func runSquareCall(ctx context.Context, client *api.Client, n int) error {
	results, err := api.Call[string, string](ctx, client, "square", []string{strconv.Itoa(n)})
	if err != nil {
		return err
	}
	if result := results[0]; result.Err != nil || result.Value != strconv.Itoa(n*n) {
		return fmt.Errorf("the call that squares %d returned %q, and the error %v", n, result.Value, result.Err)
	}
	return nil
}
