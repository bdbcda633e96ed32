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

// maxCurveRuns limits -runs in the scaling benchmark, where one run of a job can take minutes.
const maxCurveRuns = 3

// curveSettings holds the flags of the benchmark named "scaling".
type curveSettings struct {
	workloads string   // names, separated by commas
	workers   []int    // the cluster sizes; empty for the default
	quota     float64  // the cores of each worker; unused with hosts
	hosts     []string // ssh hosts; empty to use cgroups on this machine
}

func (s *curveSettings) addFlags() {
	flag.StringVar(&s.workloads, "workloads", "python,short,scan,group,join,unsorted,sort", "the `list` of jobs that scaling runs")
	flag.Float64Var(&s.quota, "quota", 0.05, "the `cores` of each worker in scaling")
	flag.Func("ssh", "run scaling without quotas on this `list` of hosts, which must share -folder", func(list string) error {
		s.hosts = strings.Split(list, ",")
		return nil
	})
	flag.Func("workers", "the `list` of cluster sizes in scaling (default 1,2,4,… up to 16, or all hosts)", func(list string) error {
		for word := range strings.SplitSeq(list, ",") {
			n, err := strconv.Atoi(word)
			if err != nil || n < 1 {
				return fmt.Errorf("%q is not a positive number", word)
			}
			s.workers = append(s.workers, n)
		}
		return nil
	})
}

// sizes returns the numbers of workers to measure.
func (s *curveSettings) sizes() (sizes []int) {
	if len(s.workers) > 0 {
		return s.workers
	}
	most := 16
	if s.hosts != nil {
		most = len(s.hosts)
	}
	for n := 1; n < most; n *= 2 {
		sizes = append(sizes, n)
	}
	return append(sizes, most)
}

// isLocalRun reports whether millrace run takes the place of a cluster. The baseline must be the best plan for one
// worker, but a cluster of one expects to grow, and therefore shuffles rows to itself.
func (s *curveSettings) isLocalRun(workers int) bool { return workers == 1 && s.hosts == nil }

// capacity returns how many workers can run at once without competing for a CPU, and fails if the largest cluster
// exceeds that number.
func (s *curveSettings) capacity() (int, error) {
	most := slices.Max(s.sizes())
	switch {
	case s.hosts != nil && most > len(s.hosts):
		return 0, fmt.Errorf("-workers asks for %d hosts, but -ssh names only %d", most, len(s.hosts))
	case s.hosts != nil:
		return len(s.hosts), nil
	case s.quota < 0.01:
		return 0, errors.New("-quota must be at least 0.01, which is the kernel's minimum")
	case s.quota*float64(most) >= 1:
		return 0, fmt.Errorf("the quotas of %d workers must add up to less than one core; lower -quota or -workers", most)
	}
	return int(math.Ceil(1/s.quota)) - 1, nil
}

// curvePoint is one run of a workload on one cluster.
type curvePoint struct {
	workers int
	records int
	wall    time.Duration
	usage   cpuUsage // summed over the workers; zero for ssh hosts
}

// curveRuns contains all runs of a workload on one cluster, from the fastest to the slowest.
type curveRuns []curvePoint

func (r curveRuns) median() curvePoint { return r[len(r)/2] }

// speedup compares records per second, so that it also applies to a job that grows with the cluster.
func (p curvePoint) speedup(base curvePoint) float64 {
	return float64(p.records) / float64(base.records) * base.wall.Seconds() / p.wall.Seconds()
}

// scaling times whole jobs on clusters of several sizes. The method and its limits are explained in
// docs/performance.md.
func (b *bench) scaling() error {
	capacity, err := b.curve.capacity()
	if err != nil {
		return err
	}
	workloads, err := b.workloads()
	if err != nil {
		return err
	}
	// Cgroups and namespaces outlive this process, so an interrupted run must still clean up.
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	group, ctx := errgroup.WithContext(ctx)
	if b.curve.hosts != nil {
		group.SetLimit(1) // all clusters use the first host
	}
	free := semaphore.NewWeighted(int64(capacity))
	sizes := b.curve.sizes()
	results := make([][]curveRuns, len(sizes))
	for i, workers := range sizes {
		results[i] = make([]curveRuns, len(workloads))
		// Local runs take longest and have no cluster to share, so each workload has its own, in parallel.
		perFleet := len(workloads)
		if b.curve.isLocalRun(workers) {
			perFleet = 1
		}
		for first := 0; first < len(workloads); first += perFleet {
			if err := free.Acquire(ctx, int64(workers)); err != nil {
				return cmp.Or(group.Wait(), err)
			}
			group.Go(func() error {
				defer free.Release(int64(workers))
				runs, err := b.measureFleet(ctx, workers, workloads[first:first+perFleet])
				copy(results[i][first:], runs)
				return err
			})
		}
	}
	if err := group.Wait(); err != nil {
		return err
	}
	b.curve.print(workloads, results)
	return nil
}

// measureFleet starts a cluster, and returns the runs of each workload.
func (b *bench) measureFleet(ctx context.Context, workers int, workloads []workload) (results []curveRuns, err error) {
	f := &fleet{bench: b, workers: workers}
	defer func() { err = errors.Join(err, f.stop()) }()
	if err := f.start(ctx); err != nil {
		return nil, fmt.Errorf("start %d workers: %w", workers, err)
	}
	for _, w := range workloads {
		var runs curveRuns
		for range min(b.runs, maxCurveRuns) {
			p, err := f.measure(ctx, w.jobs[workers])
			if err != nil {
				return nil, fmt.Errorf("%s on %d workers: %w", w.name, workers, err)
			}
			fmt.Fprintf(os.Stderr, "finished %s on a cluster of %d in %.1f s\n", w.name, workers, p.wall.Seconds())
			runs = append(runs, p)
		}
		slices.SortFunc(runs, func(a, b curvePoint) int { return cmp.Compare(a.wall, b.wall) })
		results = append(results, runs)
	}
	return results, nil
}

// print prints the results, which are indexed by cluster and then by workload. Apart from the range, each row describes
// the median run. Speedups refer to the first cluster.
func (s *curveSettings) print(workloads []workload, results [][]curveRuns) {
	fmt.Printf("%-8s %7s %9s %8s %7s %7s %8s", "workload", "workers", "records", "median s", "min s", "max s", "speedup")
	if s.hosts == nil {
		fmt.Printf(" %8s %11s %8s %10s", "CPU s", "quota used", "periods", "throttled")
	}
	fmt.Println()
	for i, w := range workloads {
		for _, cluster := range results {
			runs := cluster[i]
			p := runs.median()
			fmt.Printf("%-8s %7d %9d %8.1f %7.1f %7.1f %8.2f", w.name, p.workers, p.records,
				p.wall.Seconds(), runs[0].wall.Seconds(), runs[len(runs)-1].wall.Seconds(), p.speedup(results[0][i].median()))
			if s.hosts == nil {
				used := p.usage.time.Seconds() / (p.wall.Seconds() * s.quota * float64(p.workers))
				fmt.Printf(" %8.2f %9.0f %% %8d %10d", p.usage.time.Seconds(), 100*used, p.usage.periods, p.usage.throttled)
			}
			fmt.Println()
		}
	}
}
