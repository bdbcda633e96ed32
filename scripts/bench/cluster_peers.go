package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/testservers"
)

// This file compares Millrace's small durable jobs with those of two job queues: River on PostgreSQL, and asynq on
// Redis. Every job squares one number. The benchmark first tries several settings of each queue, and keeps the fastest.
// It then measures all systems in turns, each time with new servers, so that only one of them runs at any time.

const (
	peerClientCount    = 64
	peerJobCount       = 8_000 // the jobs in one measurement, before -size
	peerTrialJobCount  = 3_000 // the jobs with which a queue's setting is tried
	peerWarmUpJobCount = 500
	loneClientJobCount = 300
)

// jobQueue is a library that scripts/bench/peers can run.
type jobQueue struct {
	name, library string
	startServer   func() (*testservers.Server, error)
	addressFormat string   // turns the server's host:port into the flag -address
	settings      []string // the flags to try; none of them affects durability
}

var jobQueues = []jobQueue{
	{"River", "river", testservers.StartPostgres, "postgres://postgres@%s/postgres?sslmode=disable", []string{
		"-connections 4 -cooldown 1ms", "-connections 16 -cooldown 1ms", "-connections 64 -cooldown 1ms",
		"-connections 4 -cooldown 50ms", "-connections 16 -cooldown 50ms", "-connections 64 -cooldown 50ms",
	}},
	{"asynq", "asynq", testservers.StartRedis, "%s", []string{"-slots 4", "-slots 16", "-slots 64"}},
}

// smallJobCosts is one measurement of one system.
type smallJobCosts struct {
	jobsPerSecond    float64
	cpuMicrosPerJob  float64 // of the whole machine, which includes the clients and the kernel
	loneMedianMillis float64 // 0 for a queue, whose clients don't wait for results
}

// smallJobSystem is a system under comparison, with one measurement for each round.
type smallJobSystem struct {
	name    string
	measure func() (smallJobCosts, error)
	rounds  []smallJobCosts
}

func (b *bench) compareSmallJobsWithPeers() error {
	build := exec.Command("go", "build", "-C", "scripts/bench/peers", "-o", b.binaryPath("peers"))
	if output, err := build.CombinedOutput(); err != nil {
		return fmt.Errorf("build scripts/bench/peers: %w: %s", err, output)
	}

	current := b.binaryPath("functions")
	systems := []*smallJobSystem{{name: "Millrace", measure: func() (smallJobCosts, error) { return b.measureMillraceJobs(current) }}}
	if b.olderBinary != "" {
		measure := func() (smallJobCosts, error) { return b.measureMillraceJobs(b.olderBinary) }
		systems = append(systems, &smallJobSystem{name: "older Millrace", measure: measure})
	}
	for _, queue := range jobQueues {
		setting, err := b.findFastestSetting(queue)
		if err != nil {
			return fmt.Errorf("%s: %w", queue.name, err)
		}
		measure := func() (smallJobCosts, error) { return b.measureQueueJobs(queue, setting, b.scaledCount(peerJobCount)) }
		systems = append(systems, &smallJobSystem{name: queue.name, measure: measure})
	}

	for range b.runCount {
		for _, system := range systems {
			costs, err := system.measure()
			if err != nil {
				return fmt.Errorf("%s: %w", system.name, err)
			}
			system.rounds = append(system.rounds, costs)
		}
	}
	printSmallJobCosts(systems)
	return nil
}

// printSmallJobCosts prints each system's medians, and the median over the rounds of the first system's figure divided
// by each other system's.
func printSmallJobCosts(systems []*smallJobSystem) {
	printRow := func(name, format string, figure func(round int, of func(smallJobCosts) float64) float64) {
		fmt.Printf("%-30s", name)
		for _, of := range []func(smallJobCosts) float64{
			func(c smallJobCosts) float64 { return c.jobsPerSecond },
			func(c smallJobCosts) float64 { return c.cpuMicrosPerJob },
			func(c smallJobCosts) float64 { return c.loneMedianMillis },
		} {
			text := "-"
			if median := medianOf(len(systems[0].rounds), func(r int) float64 { return figure(r, of) }); median > 0 {
				text = fmt.Sprintf(format, median)
			}
			fmt.Printf(" %16s", text)
		}
		fmt.Println()
	}

	fmt.Printf("\n%-30s %16s %16s %16s\n", fmt.Sprint("medians of ", len(systems[0].rounds), " rounds"), "jobs/s", "CPU µs per job", "lone client, ms")
	for _, s := range systems {
		printRow(s.name, "%.1f", func(r int, of func(smallJobCosts) float64) float64 { return of(s.rounds[r]) })
	}
	for _, s := range systems[1:] {
		printRow(systems[0].name+" / "+s.name, "%.2f", func(r int, of func(smallJobCosts) float64) float64 {
			if of(s.rounds[r]) == 0 {
				return 0
			}
			return of(systems[0].rounds[r]) / of(s.rounds[r])
		})
	}
}

func (b *bench) findFastestSetting(queue jobQueue) (fastest string, _ error) {
	var highestRate float64
	for _, setting := range queue.settings {
		costs, err := b.measureQueueJobs(queue, setting, b.scaledCount(peerTrialJobCount))
		if err != nil {
			return "", err
		}
		fmt.Printf("%s with %s: %.0f jobs/s\n", queue.name, setting, costs.jobsPerSecond)
		if costs.jobsPerSecond > highestRate {
			fastest, highestRate = setting, costs.jobsPerSecond
		}
	}
	fmt.Printf("%s is measured with %s\n", queue.name, fastest)
	return fastest, nil
}

// measureQueueJobs runs jobs on a queue with a new server.
func (b *bench) measureQueueJobs(queue jobQueue, setting string, jobCount int) (smallJobCosts, error) {
	server, err := queue.startServer()
	if err != nil {
		return smallJobCosts{}, err
	}
	defer server.Close()

	flags := fmt.Sprintf("%s -address %s -clients %d -warm-up %d -jobs %d %s", setting, fmt.Sprintf(queue.addressFormat, server.Address),
		peerClientCount, b.scaledCount(peerWarmUpJobCount), jobCount, queue.library)
	cmd := exec.Command(b.binaryPath("peers"), strings.Fields(flags)...)
	cmd.Stderr = os.Stderr
	out, err := cmd.StdoutPipe()
	if err != nil {
		return smallJobCosts{}, err
	}
	if err := cmd.Start(); err != nil {
		return smallJobCosts{}, err
	}

	// The program prints one line before the measured jobs, and one after them. If it fails, Wait reports that.
	lines := bufio.NewScanner(out)
	lines.Scan()
	costs, err := measureRateAndCPU(jobCount, func() error {
		lines.Scan()
		return lines.Err()
	})
	return costs, errors.Join(err, cmd.Wait())
}

// measureMillraceJobs runs jobs on a new cluster with one worker. Both processes log at their default level, to
// the file peers.log in the work directory.
func (b *bench) measureMillraceJobs(binary string) (none smallJobCosts, _ error) {
	c, err := b.newCluster()
	if err != nil {
		return none, err
	}
	defer c.stop()

	c.logOutput, err = os.Create(filepath.Join(b.workDir, "peers.log"))
	if err != nil {
		return none, err
	}
	defer c.logOutput.Close()

	c.binaryPath = binary
	if err := c.startLeader("127.0.0.1:0", "127.0.0.1:0"); err != nil {
		return none, fmt.Errorf("%w; see %s", err, c.logOutput.Name())
	}
	if err := c.addWorker("w1", "--slots", strconv.Itoa(peerClientCount)); err != nil {
		return none, fmt.Errorf("%w; see %s", err, c.logOutput.Name())
	}

	client, err := api.Dial(c.serverAddress)
	if err != nil {
		return none, err
	}
	defer client.Close()
	if _, err := runSquares(client, runSquareJob, peerClientCount, b.scaledCount(peerWarmUpJobCount)); err != nil {
		return none, err
	}

	latencies, err := runSquares(client, runSquareJob, 1, b.scaledCount(loneClientJobCount))
	if err != nil {
		return none, err
	}
	costs, err := measureRateAndCPU(b.scaledCount(peerJobCount), func() error {
		_, err := runSquares(client, runSquareJob, peerClientCount, b.scaledCount(peerJobCount))
		return err
	})
	costs.loneMedianMillis = medianOf(len(latencies), func(i int) float64 { return latencies[i].Seconds() * 1e3 })
	return costs, err
}

// squareFunc lets a cluster square a number, and checks the result.
type squareFunc func(ctx context.Context, client *api.Client, n int) error

// runSquares squares numbers from several goroutines, each of which waits for a result before it sends the next number.
// It returns the latency of each request.
func runSquares(client *api.Client, square squareFunc, goroutines, count int) ([]time.Duration, error) {
	ctx, cancel := context.WithCancelCause(context.Background())
	defer cancel(nil)
	latencies := make([]time.Duration, count)
	var last atomic.Int64
	var group sync.WaitGroup
	for range goroutines {
		group.Go(func() {
			for n := int(last.Add(1)); n <= count && ctx.Err() == nil; n = int(last.Add(1)) {
				began := time.Now()
				if err := square(ctx, client, n); err != nil {
					cancel(err)
				}
				latencies[n-1] = time.Since(began)
			}
		})
	}
	group.Wait()
	return latencies, context.Cause(ctx)
}

func runSquareJob(ctx context.Context, client *api.Client, n int) error {
	result, err := client.Run(ctx, &pb.JobSpec{
		Source: &pb.Source{Records: []string{strconv.Itoa(n)}, Format: pb.Format_FORMAT_LINES},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: "square"}}},
	}, "")
	if err != nil {
		return err
	}
	if string(result) != strconv.Itoa(n*n)+"\n" {
		return fmt.Errorf("the job that squares %d returned %q", n, result)
	}
	return nil
}

// measureRateAndCPU measures a function that runs the given number of jobs.
func measureRateAndCPU(jobCount int, run func() error) (smallJobCosts, error) {
	ticksBefore, err := machineCPUTicks()
	if err != nil {
		return smallJobCosts{}, err
	}
	began := time.Now()
	if err := run(); err != nil {
		return smallJobCosts{}, err
	}

	elapsed := time.Since(began)
	ticksAfter, err := machineCPUTicks()
	return smallJobCosts{
		jobsPerSecond:   float64(jobCount) / elapsed.Seconds(),
		cpuMicrosPerJob: float64(ticksAfter-ticksBefore) / cpuTicksPerSecond * 1e6 / float64(jobCount),
	}, err
}

// machineCPUTicks returns how long all processors together have been busy; see proc_stat(5).
func machineCPUTicks() (int, error) {
	text, err := os.ReadFile("/proc/stat")
	if err != nil {
		return 0, err
	}
	var user, nice, system, idle, ioWait, irq, softIRQ int
	_, err = fmt.Sscanf(string(text), "cpu %d %d %d %d %d %d %d", &user, &nice, &system, &idle, &ioWait, &irq, &softIRQ)
	return user + nice + system + irq + softIRQ, err
}
