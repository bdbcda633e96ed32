package main

import (
	"cmp"
	"errors"
	"fmt"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"
)

// This file measures queries that shuffle their data: joins, large aggregations, windows and sorts. A benchmark
// consists of a generator of tasks (job_shuffle_inputs.go) and one or more comparisons. A comparison runs every task on
// several engines, such as DuckDB and clusters of different sizes, and checks that their results agree.

// spillMemoryLimit is the memory limit of each program or worker in the benchmarks that force data to spill
// to disk. The flag -size doesn't change it.
const spillMemoryLimit = "1GiB"

// shuffleBenchmarks measure joins, groups, windows and sorts. The argument "spread" on the command line
// runs all of them.
var shuffleBenchmarks = []standaloneBenchmark{
	{"tpch1", "TPC-H at scale factor 1, Parquet, against DuckDB (wanted: 0.87 in sum, 0.67 for each query, and 1.15 times the CPU time of one connection), clusters (wanted: two workers within 1.25) and Spark",
		newShuffleBenchmark(tpchGenerator(1), compareDuckDBAndClusters, measureOnSpark)},
	{"tpch10", "the same at scale factor 10 (wanted: two workers 1.7 times as fast as one)",
		newShuffleBenchmark(tpchGenerator(10), compareDuckDBAndClusters, measureOnSpark)},
	{"join", "two tables of 50 million rows and 5 GB of values each, 1 GiB per worker, two workers against one (wanted: 1.5)",
		newShuffleBenchmark(generateLargeJoin, oneVsTwoWorkers(spillMemoryLimit))},
	{"groups", "GROUP BY of 100 million rows with 20 million keys into Parquet, against DuckDB, both with 1 GiB (wanted: 0.77)",
		newShuffleBenchmark(generateLargeGroupBy, duckDBComparison(spillMemoryLimit))},
	{"window", "a window per user over 20 million rows into Parquet, two workers against one (wanted: 1.5)",
		newShuffleBenchmark(generateWindowQuery, oneVsTwoWorkers(""))},
	{"sort", "5 GB of lines sorted into files, against GNU sort on all cores, both with 1 GiB; needs 15 GB of disk (wanted: 0.83)",
		newShuffleBenchmark(generateLargeSort, compareWithGNUSort)},
}

// queryTask is a query over files.
type queryTask struct {
	name, sql    string
	globsByTable map[string]string // file patterns, by table name; the table "input" is the job's main input
	outputFormat string            // the format of the result's files; empty to print CSV
	// referenceResult is the result of the first program that ran the task. Every later run must match it.
	referenceResult string
}

// queryEngine is a program whose speed is compared. Its field command builds the command line for a task. That command
// writes any result files to the folder named by out.
type queryEngine struct {
	name    string
	command func(t queryTask, out string) *exec.Cmd
}

// engineComparison is a benchmark that compares the speed of programs on the given tasks.
type engineComparison func(b *bench, tasks []queryTask) error

// newShuffleBenchmark returns a benchmark that first calls generate to create tasks and their input files. It then runs
// each of the comparisons on these tasks. It deletes the input afterwards, because the files are large.
func newShuffleBenchmark(generate func(b *bench, folder string) ([]queryTask, error), comparisons ...engineComparison) func(*bench) error {
	return func(b *bench) error {
		folder, err := os.MkdirTemp(b.workDir, "spread-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(folder)
		tasks, err := generate(b, folder)
		if err != nil {
			return fmt.Errorf("generate the input: %w", err)
		}
		fmt.Printf("medians of %d runs, inputs at %g of their size\n", b.runCount, b.sizeFactor)
		for _, run := range comparisons {
			err = errors.Join(err, run(b, tasks))
		}
		return err
	}
}

// millraceArgs returns the arguments with which `millrace run` or `millrace submit` runs the task.
func (t queryTask) millraceArgs(out string) []string {
	args := []string{"--quiet", "--sql", t.sql}
	for _, name := range slices.Sorted(maps.Keys(t.globsByTable)) {
		if name == "input" {
			args = append(args, t.globsByTable[name])
		} else {
			args = append(args, "--table", name+"="+t.globsByTable[name])
		}
	}
	if t.outputFormat == "" {
		return append(args, "--output-format", "csv")
	}
	return append(args, "--output-format", t.outputFormat, "--output", out+"/")
}

// memoryFlags returns the flags that limit Millrace's memory. For an empty limit it returns none, which
// keeps the default.
func memoryFlags(limit string) []string {
	if limit == "" {
		return nil
	}
	return []string{"--max-memory", limit}
}

// localMillraceEngine returns the engine that runs tasks with `millrace run`, under the given memory limit.
func (b *bench) localMillraceEngine(memory string) queryEngine {
	return queryEngine{"Millrace", func(t queryTask, out string) *exec.Cmd {
		return exec.Command(b.binaryPath("millrace"), slices.Concat([]string{"run"}, memoryFlags(memory), t.millraceArgs(out))...)
	}}
}

func duckDBComparison(memory string) engineComparison {
	return func(b *bench, tasks []queryTask) error {
		_, err := b.compareEngines(tasks, b.localMillraceEngine(memory), b.duckDBEngine(memory))
		return err
	}
}

// duckDBEngine returns the engine that runs tasks in DuckDB, under the given memory limit.
func (b *bench) duckDBEngine(memory string) queryEngine {
	return queryEngine{"DuckDB", func(t queryTask, out string) *exec.Cmd {
		statements := []string{fmt.Sprintf("SET temp_directory = '%s'", filepath.Join(b.workDir, "spill"))}
		if memory != "" {
			statements = append(statements, fmt.Sprintf("SET memory_limit = '%s'", memory))
		}
		for name, pattern := range t.globsByTable {
			statements = append(statements, fmt.Sprintf("CREATE VIEW %s AS FROM '%s'", name, pattern))
		}
		if t.outputFormat != "" {
			t.sql = fmt.Sprintf("COPY (%s) TO '%s/part-0.%s'", t.sql, out, t.outputFormat)
		}
		return b.duckDBCommand(append(statements, t.sql)...)
	}}
}

// duckDBCommand runs statements in a plain DuckDB, which prints the result to the last one as CSV.
func (b *bench) duckDBCommand(statements ...string) *exec.Cmd {
	return exec.Command(b.binaryPath("baseline"), "duckdb", strings.Join(statements, ";\n"))
}

func compareWithGNUSort(b *bench, tasks []queryTask) error {
	_, err := b.compareEngines(tasks, b.localMillraceEngine(spillMemoryLimit), queryEngine{"GNU sort", func(t queryTask, out string) *exec.Cmd {
		const script = `LC_ALL=C exec sort --buffer-size "$0" --temporary-directory "$1" --output "$2"/part-0.txt "$3"/*`
		return exec.Command("sh", "-c", script, strings.TrimSuffix(spillMemoryLimit, "iB"), b.workDir, out, filepath.Dir(t.globsByTable["input"]))
	}})
	return err
}

// oneVsTwoWorkers compares a cluster of two workers with a cluster of one.
func oneVsTwoWorkers(memory string) engineComparison {
	return func(b *bench, tasks []queryTask) error {
		return b.withOneAndTwoWorkers(memory, func(one, two queryEngine) error {
			_, err := b.compareEngines(tasks, two, one)
			return err
		})
	}
}

// compareDuckDBAndClusters compares `millrace run` with DuckDB, and with clusters of one and two workers.
func compareDuckDBAndClusters(b *bench, tasks []queryTask) error {
	return b.withOneAndTwoWorkers("", func(one, two queryEngine) error {
		sums, err := b.compareEngines(tasks, b.localMillraceEngine(""), b.duckDBEngine(""), one, two)
		if err != nil {
			return err
		}
		fmt.Printf("two workers are %.2f times as fast as one\n", sums[2].wall.Seconds()/sums[3].wall.Seconds())

		connectionCPU, err := b.measureDuckDBConnection(tasks)
		if err != nil {
			return fmt.Errorf("DuckDB with one connection: %w", err)
		}
		ours := sums[0].cpu.Seconds()
		fmt.Printf("Millrace takes %.2f CPU seconds: %.2f times as much as DuckDB with one connection for all queries, "+
			"and %.2f times as much as DuckDB with a process for each\n", ours, ours/connectionCPU.Seconds(), ours/sums[1].cpu.Seconds())
		return nil
	})
}

// measureDuckDBConnection returns the median CPU time of one DuckDB process that runs all tasks, and so pays for
// starting only once. The tasks must print their results, and already have a referenceResult.
func (b *bench) measureDuckDBConnection(tasks []queryTask) (time.Duration, error) {
	all := queryTask{globsByTable: map[string]string{}}
	var statements []string
	for _, t := range tasks {
		maps.Copy(all.globsByTable, t.globsByTable)
		statements = append(statements, fmt.Sprintf("COPY (%s) TO '/dev/stdout' (FORMAT csv, HEADER)", t.sql))
		all.referenceResult += t.referenceResult
	}
	all.sql = strings.Join(statements, ";\n")

	runs, err := b.runAlternately(&all, []queryEngine{b.duckDBEngine("")})
	if err != nil {
		return 0, err
	}
	return medianCPUTime(runs[0]), nil
}

// withOneAndTwoWorkers starts a cluster of one worker and a cluster of two, and passes both to the function use. Each
// cluster has its store in a folder. Each worker has one slot, and its Go code runs on one core.
func (b *bench) withOneAndTwoWorkers(memory string, use func(one, two queryEngine) error) error {
	var engines []queryEngine
	for i, name := range []string{"1 worker", "2 workers"} {
		c, err := b.startCluster()
		if err != nil {
			return err
		}
		defer c.stop()
		c.extraEnv = []string{"GOMAXPROCS=1"}
		for w := range i + 1 {
			if err := c.addWorker("w"+strconv.Itoa(w), memoryFlags(memory)...); err != nil {
				return err
			}
		}
		engines = append(engines, queryEngine{name, func(t queryTask, out string) *exec.Cmd {
			return c.clientCommand(append([]string{"submit", "--wait"}, t.millraceArgs(out)...)...)
		}})
	}
	return use(engines[0], engines[1])
}

// engineTimes are the sums of a program's median times. The CPU time of a cluster covers only its client.
type engineTimes struct{ wall, cpu time.Duration }

// compareEngines runs programs on the tasks, and returns each program's total time. It prints a line for each task, and
// one for the total. A line has the programs' median times, and then their times relative to the first program.
func (b *bench) compareEngines(tasks []queryTask, engines ...queryEngine) ([]engineTimes, error) {
	fmt.Printf("%-8s", "seconds")
	for _, e := range engines {
		fmt.Printf(" %10s", e.name)
	}

	fmt.Println(strings.Repeat("   ratio", len(engines)-1))
	report := func(name string, times []time.Duration) {
		printSeconds(name, times...)
		for _, other := range times[1:] {
			fmt.Printf(" %7.2f", other.Seconds()/times[0].Seconds())
		}
		fmt.Println()
	}
	sums := make([]engineTimes, len(engines))
	for i, t := range tasks {
		runs, err := b.runAlternately(&tasks[i], engines)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", t.name, err)
		}
		times := make([]time.Duration, len(engines))
		for e := range times {
			times[e] = medianWallTime(runs[e])
			sums[e].wall += times[e]
			sums[e].cpu += medianCPUTime(runs[e])
		}
		report(t.name, times)
	}

	if len(tasks) > 1 {
		var times []time.Duration
		for _, sum := range sums {
			times = append(times, sum.wall)
		}
		report("sum", times)
	}
	return sums, nil
}

// printSeconds begins a line of a table of times.
func printSeconds(name string, times ...time.Duration) {
	fmt.Printf("%-8s", name)
	for _, t := range times {
		fmt.Printf(" %10.2f", t.Seconds())
	}
}

// runAlternately runs programs on a task alternately, for several rounds. The first round warms the caches
// and checks that the results agree.
func (b *bench) runAlternately(t *queryTask, engines []queryEngine) ([][]processRun, error) {
	runs := make([][]processRun, len(engines))
	out := filepath.Join(b.workDir, "out")
	defer os.RemoveAll(out)
	for round := range b.runCount + 1 {
		for i, e := range engines {
			if err := errors.Join(os.RemoveAll(out), os.Mkdir(out, 0o755)); err != nil {
				return runs, err
			}
			run, err := runAndMeasure(e.command(*t, out))
			if round > 0 {
				runs[i] = append(runs[i], run)
			} else if err == nil {
				err = b.recordOrCheckResult(t, run, out)
			}
			if err != nil {
				return runs, fmt.Errorf("%s: %w", e.name, err)
			}
		}
	}
	return runs, nil
}

// recordOrCheckResult checks that a run gives the same result as the task's first run. The result is the printed output
// or, if the task writes files, their checksum. The checksum depends on the order of text lines, but not on the order
// of Parquet rows.
func (b *bench) recordOrCheckResult(t *queryTask, run processRun, out string) (err error) {
	switch t.outputFormat {
	case "parquet":
		run, err = runAndMeasure(b.duckDBCommand(fmt.Sprintf("SELECT count(*) AS n, sum(hash(r)) || 'h' AS checksum FROM '%s/part-*.parquet' r", out)))
	case "lines":
		run, err = runAndMeasure(exec.Command("bash", "-o", "pipefail", "-c", `cat "$0"/part-* | cksum`, out))
	}
	if err != nil {
		return err
	}
	answer := strings.ReplaceAll(run.stdout, `"`, "") // ignore quotes, because the programs quote CSV fields differently
	t.referenceResult = cmp.Or(t.referenceResult, answer)
	return checkSameCSV(answer, t.referenceResult)
}
