package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/tests/testservers"
)

const slowModule = `import time
def waits(r):
    time.sleep(0.02)
    return {"sent": r["sent"]}
def thinks(r):
    time.sleep(2)
    return {"sent": r["sent"]}
def computes(r):
    end = time.process_time() + 0.001
    while time.process_time() < end:
        pass
    return {"sent": r["sent"]}
`

// trial is one run of a stream with a slow function. The stream reads one Kafka partition and writes to another.
// It runs on four workers with four slots each.
type trial struct {
	name     string
	function string   // a function in slowModule
	flags    []string // for `millrace submit`
	backlog  int      // the number of messages that are waiting when the stream starts
	rate     int      // messages per second
	// event is called when the stream has settled and the measurement begins. It may be nil.
	event  func(*trialRun) error
	wanted string
	// keptUp, if set, is the highest latency at which the stream counts as keeping up with its input. Setting it
	// also makes the measurement begin at the trial's start.
	keptUp time.Duration
}

var trials = []trial{
	{name: "a backlog, one slot", function: "waits", flags: []string{"-j", "1"}, backlog: 100_000, wanted: "first 1 s"},
	{name: "a backlog, 16 slots", function: "waits", backlog: 100_000, wanted: "13 times one slot"},
	{name: "500/s", function: "waits", rate: 500, wanted: "p99 200 ms"},
	{name: "30/s, then 90/s", function: "waits", rate: 30, event: func(r *trialRun) error { r.produce(60); return nil }, wanted: "late until 3 s"},
	{name: "300/s, an executor is killed", function: "waits", rate: 300, event: signalExecutor(syscall.SIGKILL), wanted: "max 1,000 ms"},
	{name: "the same, frozen, --speculate", function: "waits", flags: []string{"--speculate"}, rate: 300, event: signalExecutor(syscall.SIGSTOP), wanted: "max 1,000 ms"},
	{name: "90/s, a job fills the fleet", function: "waits", rate: 90, event: (*trialRun).fillFleet, wanted: "gap 1,000 ms"},
	{name: "5/s, calls of 2 s", function: "thinks", flags: []string{"-j", "24"}, rate: 5, keptUp: 3 * time.Second, wanted: "late until 10 s"},
	{name: "1 ms of CPU, one slot", function: "computes", flags: []string{"-j", "1"}, backlog: 100_000},
	{name: "1 ms of CPU, two slots", function: "computes", flags: []string{"-j", "2"}, backlog: 100_000, wanted: "1.7 times one slot"},
}

const (
	trialTarget = 200 * time.Millisecond
	// A trial is measured from trialSettles until trialEnds. The stream's first leases end within this period.
	// Before trialSettles, the stream clears the backlog that has built up while it had only one slot.
	trialSettles, trialEnds = 18 * time.Second, 30 * time.Second
)

// trialRun is a trial in progress.
type trialRun struct {
	*cluster
	ctx        context.Context
	broker     string
	in, out    string // topics
	job        string
	background sync.WaitGroup
}

// executors measures streams that need many slots.
func (b *bench) executors() error {
	broker, err := testservers.Kafka()
	if err != nil {
		return err
	}
	defer broker.Close()
	fmt.Printf("%-30s %7s %9s %6s %6s %6s %6s %12s  %s\n", "", "first s", "records/s", "gap ms", "p50 ms", "p99 ms", "max ms", "late until s", "wanted")
	var failed error
	for i, t := range trials {
		r := &trialRun{broker: broker.Address, in: fmt.Sprint("in", i), out: fmt.Sprint("out", i)}
		r.cluster, err = b.startCluster()
		if err == nil {
			err = r.run(t)
			r.stop()
		}
		if err != nil {
			failed = errors.Join(failed, fmt.Errorf("%s: %w", t.name, err))
		}
	}
	return failed
}

func (r *trialRun) run(t trial) error {
	defer r.background.Wait()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	r.ctx = ctx
	reader, err := kgo.NewClient(kgo.SeedBrokers(r.broker), kgo.ConsumeTopics(r.out), kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.FetchMaxWait(100*time.Millisecond), kgo.MetadataMinAge(100*time.Millisecond))
	if err != nil {
		return err
	}
	defer reader.Close()
	_, err = kadm.NewClient(reader).CreateTopics(ctx, 1, 1, nil, r.in, r.out)
	for i := range 4 {
		err = errors.Join(err, r.addWorker(fmt.Sprint("w", i), "--slots", "4", "--sandbox", "off"))
	}
	if err = errors.Join(err, produce(ctx, r.broker, r.in, flow{}, max(t.backlog, 1))); err != nil {
		return err
	}
	began := time.Now()
	if err := r.submit(t); err != nil {
		return err
	}
	r.produce(t.rate)
	early := readArrivals(reader, began.Add(trialSettles))
	happened := make(chan error, 1)
	if t.event == nil {
		happened <- nil
	} else {
		go func() { happened <- t.event(r) }()
	}
	measured := readArrivals(reader, began.Add(trialEnds))
	if err := <-happened; err != nil {
		return err
	}
	if len(early) == 0 || len(measured) == 0 {
		status, _ := r.client("get", r.job).CombinedOutput()
		return fmt.Errorf("no result arrived:\n%s", status)
	}
	if first := early[0].at; t.keptUp > 0 {
		t.print(began, first, 0, append(early, measured...))
	} else {
		t.print(began, first, trialSettles, measured)
	}
	return nil
}

func (r *trialRun) submit(t trial) error {
	module := filepath.Join(r.folder, "slow.py")
	job := filepath.Join(r.folder, "job.yaml")
	text := fmt.Appendf(nil, `
source: {kafka: {brokers: [%q], topics: [%s]}, format: json}
follow: {latency: %v}
stages: [{python: %q, columns: sent BIGINT}]
sink: {kafka: {brokers: [%q], topics: [%s]}}
`, r.broker, r.in, trialTarget, module+":"+t.function, r.broker, r.out)
	if err := errors.Join(os.WriteFile(module, []byte(slowModule), 0o644), os.WriteFile(job, text, 0o644)); err != nil {
		return err
	}
	submitted, err := measure(r.client(append([]string{"submit", job}, t.flags...)...))
	r.job = strings.TrimSpace(submitted.output)
	return err
}

// produce sends input messages at the given rate until the trial ends. It ignores errors, because they show up as
// a lower rate of results.
func (r *trialRun) produce(rate int) {
	if rate > 0 {
		r.background.Go(func() { produce(r.ctx, r.broker, r.in, flow{rate: rate}, 0) })
	}
}

// fillFleet occupies the cluster with a job that has more long batches than there are slots.
func (r *trialRun) fillFleet() error {
	input, err := r.bench.numberFile(100)
	if err == nil {
		_, err = measure(r.client("submit", "--batch", "1", "--command", "sleep 30", input))
	}
	return err
}

// signalExecutor returns an event that sends a signal to a worker that runs executors but not the driver.
func signalExecutor(signal syscall.Signal) func(*trialRun) error {
	return func(r *trialRun) error {
		client, err := api.Dial(r.server)
		if err != nil {
			return err
		}
		defer client.Close()
		running, err := rpc.Running(r.ctx, client, r.job)
		if err != nil {
			return err
		}
		drives := map[string]bool{}
		for _, lease := range running {
			drives[lease.GetWorker()] = drives[lease.GetWorker()] || lease.GetKind() != pb.LeaseKind_LEASE_KIND_EXECUTE
		}
		for worker, isDriver := range drives {
			if !isDriver {
				r.background.Go(func() { <-r.ctx.Done(); r.signal(worker, syscall.SIGCONT) })
				return r.signal(worker, signal)
			}
		}
		return errors.New("the stream runs on one worker")
	}
}

// arrival records when a result was read, and how old its input message was by then.
type arrival struct {
	at  time.Time
	age time.Duration
}

func readArrivals(from *kgo.Client, until time.Time) (all []arrival) {
	ctx, cancel := context.WithDeadline(context.Background(), until)
	defer cancel()
	for ctx.Err() == nil {
		from.PollFetches(ctx).EachRecord(func(r *kgo.Record) {
			var row struct{ Sent int64 }
			if json.Unmarshal(r.Value, &row) == nil {
				all = append(all, arrival{time.Now(), time.Since(time.UnixMilli(row.Sent))})
			}
		})
	}
	return all
}

func (t trial) print(began, first time.Time, from time.Duration, measured []arrival) {
	var ages []int64
	var gap, lateUntil time.Duration
	last := began.Add(from)
	for _, a := range measured {
		ages = append(ages, a.age.Milliseconds())
		gap = max(gap, a.at.Sub(last))
		last = a.at
		if a.age > max(trialTarget, t.keptUp) {
			lateUntil = a.at.Sub(began) - from
		}
	}
	gap = max(gap, trialEnds-last.Sub(began))
	slices.Sort(ages)
	n := len(ages)
	latency := ""
	if t.backlog == 0 {
		latency = fmt.Sprintf("%6d %6d %6d %12.1f", ages[n/2], ages[n*99/100], ages[n-1], lateUntil.Seconds())
	}
	rate := float64(n) / (trialEnds - from).Seconds()
	fmt.Printf("%-30s %7.1f %9.0f %6d %33s  %s\n", t.name, first.Sub(began).Seconds(), rate, gap.Milliseconds(), latency, t.wanted)
}
