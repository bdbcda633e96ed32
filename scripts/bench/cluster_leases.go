package main

import (
	"context"
	"errors"
	"fmt"
	"os"
	"runtime/debug"
	"slices"
	"strconv"
	"time"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// Each round of the leases benchmark warms up for leaseWarmUp, and then counts finished leases for
// leaseMeasureTime.
const (
	leaseWarmUp      = 2 * time.Second
	leaseMeasureTime = 3 * time.Second
	// emptyBatchCount is the number of batches in the benchmark's job. It is so large that the job still
	// runs when the measurement ends.
	emptyBatchCount = 10_000_000
)

// leaseCost is the result of one round of the leases benchmark.
type leaseCost struct {
	leasesPerSecond   float64
	cpuMicrosPerLease float64 // CPU microseconds per lease, summed over all processes
}

// measureLeaseThroughput measures the cost of handing a batch to a worker (a lease) in three cluster setups, and
// compares each setup with the previous one. It reports both leases per second and CPU time per lease.
// On a busy machine, only the CPU times are reliable.
func (b *bench) measureLeaseThroughput() error {
	setups := []struct {
		name  string
		start func() (*cluster, error)
	}{
		{"bare streams", b.startGRPCBaseline},
		{"without a log", func() (*cluster, error) { return startEmptyBatchJob(b.startInMemoryCluster()) }},
		{"with a log", func() (*cluster, error) { return startEmptyBatchJob(b.startCluster()) }},
	}

	// Give all processes the same garbage collection setting. Otherwise this process would collect more
	// often than a real coordinator, which allocates a heap ballast.
	os.Setenv("GOGC", "400")
	debug.SetGCPercent(400)
	rounds := make([][]leaseCost, len(setups))
	for range b.runCount {
		for i, setup := range setups {
			cost, err := sampleLeaseCost(setup.start())
			if err != nil {
				return fmt.Errorf("%s: %w", setup.name, err)
			}
			rounds[i] = append(rounds[i], cost)
		}
	}

	fmt.Printf("%-15s %9s %6s %15s %9s\n", "", "leases/s", "µs", "ratio of rates", "of times")
	for i, setup := range setups {
		costs := rounds[i]
		before := rounds[max(i-1, 0)]
		fmt.Printf("%-15s %9.0f %6.1f %15.2f %9.2f\n", setup.name,
			medianOf(b.runCount, func(r int) float64 { return costs[r].leasesPerSecond }),
			medianOf(b.runCount, func(r int) float64 { return costs[r].cpuMicrosPerLease }),
			medianOf(b.runCount, func(r int) float64 { return costs[r].leasesPerSecond / before[r].leasesPerSecond }),
			medianOf(b.runCount, func(r int) float64 { return before[r].cpuMicrosPerLease / costs[r].cpuMicrosPerLease }))
	}
	return nil
}

// medianOf returns the median of n values.
func medianOf(n int, value func(i int) float64) float64 {
	all := make([]float64, n)
	for i := range all {
		all[i] = value(i)
	}
	slices.Sort(all)
	return all[n/2]
}

// sampleLeaseCost measures the lease rate and CPU time of a cluster that is running a job. It then stops
// the cluster.
func sampleLeaseCost(c *cluster, err error) (cost leaseCost, _ error) {
	if err != nil {
		return cost, err
	}
	defer c.stop()

	time.Sleep(leaseWarmUp)
	began := time.Now()
	leases, ticks, err1 := c.readLeasesAndCPU()
	time.Sleep(leaseMeasureTime)
	leasesAfter, ticksAfter, err2 := c.readLeasesAndCPU()
	leased := float64(leasesAfter - leases)
	return leaseCost{
		leased / time.Since(began).Seconds(), float64(ticksAfter-ticks) / cpuTicksPerSecond * 1e6 / leased,
	}, errors.Join(err1, err2)
}

// readLeasesAndCPU returns the number of finished leases, and the total CPU time of the coordinator and the
// workers.
func (c *cluster) readLeasesAndCPU() (leases int64, ticks int, err error) {
	processes := []int{os.Getpid()}
	if c.leader != nil {
		processes[0] = c.leader.Process.Pid
	}

	for _, cmd := range c.workersByName {
		children, err := longtest.ChildPIDs(cmd.Process.Pid)
		if err != nil {
			return 0, 0, err
		}
		processes = append(append(processes, cmd.Process.Pid), children...)
	}

	for _, pid := range processes {
		n, err := processCPUTicks(pid)
		if err != nil {
			return 0, 0, err
		}
		ticks += n
	}
	leases, err = c.countFinishedLeases()
	return leases, ticks, err
}

// startEmptyBatchJob adds three workers to a cluster, and submits a job of empty batches.
func startEmptyBatchJob(c *cluster, err error) (*cluster, error) {
	if err != nil {
		return c, err
	}
	for i := range 3 {
		if err := c.addWorker("w" + strconv.Itoa(i)); err != nil {
			return c, err
		}
	}

	client, err := api.Dial(c.serverAddress)
	if err != nil {
		return c, err
	}

	job, err := client.Submit(context.Background(), integerRangeJob(emptyBatchCount, "nothing"), "")
	c.countFinishedLeases = func() (int64, error) {
		now, err := client.Get(context.Background(), job.GetId())
		if now.GetState() != pb.JobState_JOB_STATE_RUNNING {
			err = errors.Join(err, fmt.Errorf("the job is %s: %s", now.GetState(), now.GetFailure().GetMessage()))
		}
		return now.GetStats().GetBatchesDone(), err
	}
	return c, err
}

// integerRangeJob returns a job of n batches that hold one integer each.
func integerRangeJob(n int64, function string) *pb.JobSpec {
	return &pb.JobSpec{
		Source: &pb.Source{Range: &pb.IntegerRange{To: n}},
		Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: function}}},
		Batch:  &pb.Batching{Batches: uint64(n)},
	}
}
