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

// This file measures streams whose function is so slow that they need executors, which are slots in addition to the
// driver's. Each scenario starts a cluster and a stream, lets the stream warm up, and may then disturb it, for example
// by killing a worker. Every message carries the time at which it was sent, from which its result's latency follows.

const slowFunctionsPython = `import time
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

// streamScenario is one run of a stream with a slow function. The stream reads one Kafka partition and writes to
// another. It runs on four workers with four slots each.
type streamScenario struct {
	name              string
	pythonFunction    string   // a function in slowFunctionsPython
	submitFlags       []string // for `millrace submit`
	backlogMessages   int      // the number of messages that are waiting when the stream starts
	messagesPerSecond int
	// afterWarmUp is called when the stream has settled and the measurement begins. It may be nil.
	afterWarmUp func(*scenarioRun) error
	goalText    string
	// maxAcceptableLatency, if set, is the highest latency at which the stream counts as keeping up with its input.
	// Setting it also makes the measurement begin at the scenario's start.
	maxAcceptableLatency time.Duration
}

var streamScenarios = []streamScenario{
	{name: "a backlog, one slot", pythonFunction: "waits", submitFlags: []string{"-j", "1"}, backlogMessages: 100_000, goalText: "first 1 s"},
	{name: "a backlog, 16 slots", pythonFunction: "waits", backlogMessages: 100_000, goalText: "13 times one slot"},
	{name: "500/s", pythonFunction: "waits", messagesPerSecond: 500, goalText: "p99 200 ms"},
	{name: "30/s, then 90/s", pythonFunction: "waits", messagesPerSecond: 30,
		afterWarmUp: func(r *scenarioRun) error { r.startProducer(60); return nil }, goalText: "late until 3 s"},
	{name: "300/s, an executor is killed", pythonFunction: "waits", messagesPerSecond: 300,
		afterWarmUp: executorSignaler(syscall.SIGKILL), goalText: "max 1,000 ms"},
	{name: "the same, frozen, --speculate", pythonFunction: "waits", submitFlags: []string{"--speculate"}, messagesPerSecond: 300,
		afterWarmUp: executorSignaler(syscall.SIGSTOP), goalText: "max 1,000 ms"},
	{name: "90/s, a job fills the fleet", pythonFunction: "waits", messagesPerSecond: 90,
		afterWarmUp: (*scenarioRun).occupyAllSlots, goalText: "gap 1,000 ms"},
	{name: "5/s, calls of 2 s", pythonFunction: "thinks", submitFlags: []string{"-j", "24"}, messagesPerSecond: 5, maxAcceptableLatency: 3 * time.Second, goalText: "late until 10 s"},
	{name: "1 ms of CPU, one slot", pythonFunction: "computes", submitFlags: []string{"-j", "1"}, backlogMessages: 100_000},
	{name: "1 ms of CPU, two slots", pythonFunction: "computes", submitFlags: []string{"-j", "2"}, backlogMessages: 100_000, goalText: "1.7 times one slot"},
}

const (
	scenarioTargetLatency = 200 * time.Millisecond
	// A scenario is measured from scenarioWarmUp until scenarioDuration. The stream's first leases end within this
	// period. Before scenarioWarmUp, the stream clears the backlog that has built up while it had only one slot.
	scenarioWarmUp, scenarioDuration = 18 * time.Second, 30 * time.Second
)

// scenarioRun is a scenario in progress.
type scenarioRun struct {
	*cluster
	ctx                     context.Context
	brokerAddress           string
	inputTopic, outputTopic string
	jobID                   string
	backgroundTasks         sync.WaitGroup
}

// measureStreamExecutors measures streams that need many slots.
func (b *bench) measureStreamExecutors() error {
	broker, err := testservers.StartKafka()
	if err != nil {
		return err
	}
	defer broker.Close()

	fmt.Printf("%-30s %7s %9s %6s %6s %6s %6s %12s  %s\n", "", "first s", "records/s", "gap ms", "p50 ms", "p99 ms", "max ms", "late until s", "wanted")
	var failed error
	for i, scenario := range streamScenarios {
		r := &scenarioRun{brokerAddress: broker.Address, inputTopic: fmt.Sprint("in", i), outputTopic: fmt.Sprint("out", i)}
		r.cluster, err = b.startCluster()
		if err == nil {
			err = r.run(scenario)
			r.stop()
		}
		if err != nil {
			failed = errors.Join(failed, fmt.Errorf("%s: %w", scenario.name, err))
		}
	}
	return failed
}

func (r *scenarioRun) run(scenario streamScenario) error {
	defer r.backgroundTasks.Wait()
	ctx, stop := context.WithCancel(context.Background())
	defer stop()
	r.ctx = ctx
	reader, err := kgo.NewClient(kgo.SeedBrokers(r.brokerAddress), kgo.ConsumeTopics(r.outputTopic),
		kgo.FetchIsolationLevel(kgo.ReadCommitted()),
		kgo.FetchMaxWait(100*time.Millisecond), kgo.MetadataMinAge(100*time.Millisecond))
	if err != nil {
		return err
	}
	defer reader.Close()
	_, err = kadm.NewClient(reader).CreateTopics(ctx, 1, 1, nil, r.inputTopic, r.outputTopic)
	for i := range 4 {
		err = errors.Join(err, r.addWorker(fmt.Sprint("w", i), "--slots", "4", "--sandbox", "off"))
	}
	if err = errors.Join(err,
		produceMessages(ctx, r.brokerAddress, r.inputTopic, kafkaWorkload{}, max(scenario.backlogMessages, 1))); err != nil {
		return err
	}
	began := time.Now()
	if err := r.submitStream(scenario); err != nil {
		return err
	}
	r.startProducer(scenario.messagesPerSecond)
	early := readArrivals(reader, began.Add(scenarioWarmUp))

	// Disturb the stream in the background, so that the reader keeps timing the results.
	disturbed := make(chan error, 1)
	if scenario.afterWarmUp == nil {
		disturbed <- nil
	} else {
		go func() { disturbed <- scenario.afterWarmUp(r) }()
	}
	measured := readArrivals(reader, began.Add(scenarioDuration))
	if err := <-disturbed; err != nil {
		return err
	}
	if len(early) == 0 || len(measured) == 0 {
		status, _ := r.clientCommand("get", r.jobID).CombinedOutput()
		return fmt.Errorf("no result arrived:\n%s", status)
	}
	if first := early[0].receivedAt; scenario.maxAcceptableLatency > 0 {
		scenario.printResults(began, first, 0, append(early, measured...))
	} else {
		scenario.printResults(began, first, scenarioWarmUp, measured)
	}
	return nil
}

func (r *scenarioRun) submitStream(scenario streamScenario) error {
	module := filepath.Join(r.tempDir, "slow.py")
	job := filepath.Join(r.tempDir, "job.yaml")
	text := fmt.Appendf(nil, `
source: {kafka: {brokers: [%q], topics: [%s]}, format: json}
follow: {latency: %v}
stages: [{python: %q, columns: sent BIGINT}]
sink: {kafka: {brokers: [%q], topics: [%s]}}
`, r.brokerAddress, r.inputTopic, scenarioTargetLatency, module+":"+scenario.pythonFunction, r.brokerAddress, r.outputTopic)

	if err := errors.Join(os.WriteFile(module, []byte(slowFunctionsPython), 0o644), os.WriteFile(job, text, 0o644)); err != nil {
		return err
	}
	submitted, err := runAndMeasure(r.clientCommand(append([]string{"submit", job}, scenario.submitFlags...)...))
	r.jobID = strings.TrimSpace(submitted.stdout)
	return err
}

// startProducer sends input messages at the given rate until the scenario ends. It ignores errors, because they show up
// as a lower rate of results.
func (r *scenarioRun) startProducer(rate int) {
	if rate > 0 {
		r.backgroundTasks.Go(func() {
			produceMessages(r.ctx, r.brokerAddress, r.inputTopic, kafkaWorkload{messagesPerSecond: rate}, 0)
		})
	}
}

// occupyAllSlots occupies the cluster with a job that has more long batches than there are slots.
func (r *scenarioRun) occupyAllSlots() error {
	input, err := r.bench.ensureNumberFile(100)
	if err == nil {
		_, err = runAndMeasure(r.clientCommand("submit", "--batch", "1", "--command", "sleep 30", input))
	}
	return err
}

// executorSignaler returns an afterWarmUp function that sends a signal to a worker that runs executors but not the
// driver.
func executorSignaler(signal syscall.Signal) func(*scenarioRun) error {
	return func(r *scenarioRun) error {
		client, err := api.Dial(r.serverAddress)
		if err != nil {
			return err
		}
		defer client.Close()

		running, err := rpc.ListRunningBatches(r.ctx, client, r.jobID)
		if err != nil {
			return err
		}

		drives := map[string]bool{}
		for _, lease := range running {
			drives[lease.GetWorker()] = drives[lease.GetWorker()] || lease.GetKind() != pb.LeaseKind_LEASE_KIND_EXECUTE
		}

		for worker, isDriver := range drives {
			if !isDriver {
				r.backgroundTasks.Go(func() { <-r.ctx.Done(); r.signalWorker(worker, syscall.SIGCONT) })
				return r.signalWorker(worker, signal)
			}
		}
		return errors.New("the stream runs on one worker")
	}
}

// resultArrival records when a result was read, and how old its input message was by then.
type resultArrival struct {
	receivedAt time.Time
	latency    time.Duration
}

// readArrivals reads results until the given time, and records when each has arrived.
func readArrivals(from *kgo.Client, until time.Time) (all []resultArrival) {
	ctx, cancel := context.WithDeadline(context.Background(), until)
	defer cancel()
	for ctx.Err() == nil {
		from.PollFetches(ctx).EachRecord(func(r *kgo.Record) {
			var row struct{ Sent int64 }
			if json.Unmarshal(r.Value, &row) == nil {
				all = append(all, resultArrival{time.Now(), time.Since(time.UnixMilli(row.Sent))})
			}
		})
	}
	return all
}

// printResults prints a scenario's line of the report. began is the time of the submission, first is that of the first
// result, and the measurement starts at from after began. The gap is the longest time without a result, and lateUntil
// is the time from the start of the measurement to the last result that was too late.
func (s streamScenario) printResults(began, first time.Time, from time.Duration, measured []resultArrival) {
	var ages []int64
	var gap, lateUntil time.Duration
	last := began.Add(from)
	for _, a := range measured {
		ages = append(ages, a.latency.Milliseconds())
		gap = max(gap, a.receivedAt.Sub(last))
		last = a.receivedAt
		if a.latency > max(scenarioTargetLatency, s.maxAcceptableLatency) {
			lateUntil = a.receivedAt.Sub(began) - from
		}
	}

	gap = max(gap, scenarioDuration-last.Sub(began))
	slices.Sort(ages)
	n := len(ages)
	latency := ""
	if s.backlogMessages == 0 {
		latency = fmt.Sprintf("%6d %6d %6d %12.1f", ages[n/2], ages[n*99/100], ages[n-1], lateUntil.Seconds())
	}
	rate := float64(n) / (scenarioDuration - from).Seconds()
	fmt.Printf("%-30s %7.1f %9.0f %6d %33s  %s\n", s.name, first.Sub(began).Seconds(), rate, gap.Milliseconds(), latency, s.goalText)
}
