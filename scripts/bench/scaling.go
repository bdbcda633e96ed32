package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"math"
	"os"
	"os/signal"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"

	"golang.org/x/sync/errgroup"
	"golang.org/x/sync/semaphore"
)

// This file measures how jobs speed up as workers are added. To imitate many machines on one, each worker runs in a
// cgroup with a small CPU quota, such as 0.05 cores. The quotas of all running workers add up to less than one core, so
// the workers never compete for a CPU. With -ssh, the workers run on real hosts instead.

// maxScalingRuns limits -runs in the scaling benchmark, where one run of a job can take minutes.
const maxScalingRuns = 3

// scalingSettings holds the flags of the benchmark named "scaling".
type scalingSettings struct {
	workloadNames  string   // names, separated by commas
	workerCounts   []int    // the cluster sizes; empty for the default
	coresPerWorker float64  // the cores of each worker; unused with hosts
	sshHosts       []string // ssh hosts; empty to use cgroups on this machine
}

func (s *scalingSettings) addFlags() {
	flag.StringVar(&s.workloadNames, "workloads", "python,short,scan,group,join,unsorted,sort", "the `list` of jobs that scaling runs")
	flag.Float64Var(&s.coresPerWorker, "quota", 0.05, "the `cores` of each worker in scaling")
	flag.Func("ssh", "run scaling without quotas on this `list` of hosts, which must share -folder", func(list string) error {
		s.sshHosts = strings.Split(list, ",")
		return nil
	})
	flag.Func("workers", "the `list` of cluster sizes in scaling (default 1,2,4,… up to 16, or all hosts)", func(list string) error {
		for word := range strings.SplitSeq(list, ",") {
			n, err := strconv.Atoi(word)
			if err != nil || n < 1 {
				return fmt.Errorf("%q is not a positive number", word)
			}
			s.workerCounts = append(s.workerCounts, n)
		}
		return nil
	})
}

// clusterSizes returns the numbers of workers to measure.
func (s *scalingSettings) clusterSizes() (sizes []int) {
	if len(s.workerCounts) > 0 {
		return s.workerCounts
	}
	largest := 16
	if s.sshHosts != nil {
		largest = len(s.sshHosts)
	}
	for n := 1; n < largest; n *= 2 {
		sizes = append(sizes, n)
	}
	return append(sizes, largest)
}

// isLocalRun reports whether millrace run takes the place of a cluster. The baseline must be the best plan for one
// worker, but a cluster of one expects to grow, and therefore shuffles rows to itself.
func (s *scalingSettings) isLocalRun(workers int) bool { return workers == 1 && s.sshHosts == nil }

// maxConcurrentWorkers returns how many workers can run at once without competing for a CPU, and fails if the largest
// cluster exceeds that number.
func (s *scalingSettings) maxConcurrentWorkers() (int, error) {
	largest := slices.Max(s.clusterSizes())
	switch {
	case s.sshHosts != nil && largest > len(s.sshHosts):
		return 0, fmt.Errorf("-workers asks for %d hosts, but -ssh names only %d", largest, len(s.sshHosts))
	case s.sshHosts != nil:
		return len(s.sshHosts), nil
	case s.coresPerWorker < 0.01:
		return 0, errors.New("-quota must be at least 0.01, which is the kernel's minimum")
	case s.coresPerWorker*float64(largest) >= 1:
		return 0, fmt.Errorf("the quotas of %d workers must add up to less than one core; lower -quota or -workers", largest)
	}

	// This is the largest number whose quotas add up to less than one core: 19 for a quota of 0.05.
	return int(math.Ceil(1/s.coresPerWorker)) - 1, nil
}

// scalingRun is one run of a workload on one cluster.
type scalingRun struct {
	workerCount int
	recordCount int
	wallTime    time.Duration
	cpu         cpuUsage // summed over the workers; zero for ssh hosts
}

// sortedScalingRuns contains all runs of a workload on one cluster, from the fastest to the slowest.
type sortedScalingRuns []scalingRun

func (r sortedScalingRuns) median() scalingRun { return r[len(r)/2] }

// speedupOver compares records per second, so that it also applies to a job that grows with the cluster.
func (r scalingRun) speedupOver(base scalingRun) float64 {
	return float64(r.recordCount) / float64(base.recordCount) * base.wallTime.Seconds() / r.wallTime.Seconds()
}

// measureScaling times whole jobs on clusters of several sizes. The method and its limits are explained in
// docs/performance.md.
func (b *bench) measureScaling() error {
	capacity, err := b.scaling.maxConcurrentWorkers()
	if err != nil {
		return err
	}

	workloads, err := b.prepareScalingWorkloads()
	if err != nil {
		return err
	}

	// Cgroups and namespaces outlive this process, so an interrupted run must still clean up.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	group, ctx := errgroup.WithContext(ctx)
	if b.scaling.sshHosts != nil {
		group.SetLimit(1) // all clusters use the first host
	}

	// Clusters of different sizes run at the same time, as far as their workers fit into the capacity.
	free := semaphore.NewWeighted(int64(capacity))
	sizes := b.scaling.clusterSizes()
	results := make([][]sortedScalingRuns, len(sizes))
	for i, workers := range sizes {
		results[i] = make([]sortedScalingRuns, len(workloads))
		// Local runs take longest and have no cluster to share, so each workload has its own, in parallel.
		perCluster := len(workloads)
		if b.scaling.isLocalRun(workers) {
			perCluster = 1
		}
		for first := 0; first < len(workloads); first += perCluster {
			if err := free.Acquire(ctx, int64(workers)); err != nil {
				return cmp.Or(group.Wait(), err)
			}
			group.Go(func() error {
				defer free.Release(int64(workers))
				runs, err := b.measureClusterSize(ctx, workers, workloads[first:first+perCluster])
				copy(results[i][first:], runs)
				return err
			})
		}
	}

	if err := group.Wait(); err != nil {
		return err
	}
	b.scaling.printResults(workloads, results)
	return nil
}

// measureClusterSize starts a cluster, and returns the runs of each workload.
func (b *bench) measureClusterSize(ctx context.Context, workers int, workloads []scalingWorkload) (results []sortedScalingRuns, err error) {
	c := &scalingCluster{bench: b, workerCount: workers}
	defer func() { err = errors.Join(err, c.stop()) }()
	if err := c.start(ctx); err != nil {
		return nil, fmt.Errorf("start %d workers: %w", workers, err)
	}

	for _, w := range workloads {
		var runs sortedScalingRuns
		for range min(b.runCount, maxScalingRuns) {
			run, err := c.measureJob(ctx, w.jobsByWorkerCount[workers])
			if err != nil {
				return nil, fmt.Errorf("%s on %d workers: %w", w.name, workers, err)
			}
			fmt.Fprintf(os.Stderr, "finished %s on a cluster of %d in %.1f s\n", w.name, workers, run.wallTime.Seconds())
			runs = append(runs, run)
		}
		slices.SortFunc(runs, func(a, b scalingRun) int { return cmp.Compare(a.wallTime, b.wallTime) })
		results = append(results, runs)
	}
	return results, nil
}

// printResults prints the results, which are indexed by cluster and then by workload. Apart from the range, each row
// describes the median run. Speedups refer to the first cluster.
func (s *scalingSettings) printResults(workloads []scalingWorkload, results [][]sortedScalingRuns) {
	fmt.Printf("%-8s %7s %9s %8s %7s %7s %8s", "workload", "workers", "records", "median s", "min s", "max s", "speedup")
	if s.sshHosts == nil {
		fmt.Printf(" %8s %11s %8s %10s", "CPU s", "quota used", "periods", "throttled")
	}
	fmt.Println()
	for i, w := range workloads {
		for _, cluster := range results {
			runs := cluster[i]
			median := runs.median()
			fmt.Printf("%-8s %7d %9d %8.1f %7.1f %7.1f %8.2f", w.name, median.workerCount, median.recordCount,
				median.wallTime.Seconds(), runs[0].wallTime.Seconds(), runs[len(runs)-1].wallTime.Seconds(),
				median.speedupOver(results[0][i].median()))
			if s.sshHosts == nil {
				used := median.cpu.cpuTime.Seconds() / (median.wallTime.Seconds() * s.coresPerWorker * float64(median.workerCount))
				fmt.Printf(" %8.2f %9.0f %% %8d %10d", median.cpu.cpuTime.Seconds(), 100*used, median.cpu.quotaPeriods, median.cpu.throttledPeriods)
			}
			fmt.Println()
		}
	}
}
