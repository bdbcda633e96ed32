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

// memoryLimit is the memory limit of each program or worker in the benchmarks that force data to spill
// to disk. The flag -size doesn't change it.
const memoryLimit = "1GiB"

// spreadMeasurements measure joins, groups, windows and sorts. The argument "spread" on the command line
// runs all of them.
var spreadMeasurements = []measurement{
	{"tpch1", "TPC-H at scale factor 1, Parquet, against DuckDB (wanted: 0.87 in sum, 0.67 for each query), clusters (wanted: two workers within 1.25) and Spark",
		spread(tpch(1), everyWay, onSpark)},
	{"tpch10", "the same at scale factor 10 (wanted: two workers 1.7 times as fast as one)", spread(tpch(10), everyWay, onSpark)},
	{"join", "two tables of 50 million rows and 5 GB of values each, 1 GiB per worker, two workers against one (wanted: 1.5)",
		spread(largeJoin, twoAgainstOne(memoryLimit))},
	{"groups", "GROUP BY of 100 million rows with 20 million keys into Parquet, against DuckDB, both with 1 GiB (wanted: 0.77)",
		spread(manyGroups, againstDuckDB(memoryLimit))},
	{"window", "a window per user over 20 million rows into Parquet, two workers against one (wanted: 1.5)", spread(userWindow, twoAgainstOne(""))},
	{"sort", "5 GB of lines sorted into files, against GNU sort on all cores, both with 1 GiB; needs 15 GB of disk (wanted: 0.83)",
		spread(largeSort, againstGNUSort)},
}

// task is a query over files.
type task struct {
	name, sql string
	tables    map[string]string // file patterns, by table name; the table "input" is the job's main input
	format    string            // the format of the result's files; empty to print CSV
	// answer is the answer of the first program that ran the task. Every later run must match it.
	answer string
}

// entrant is a program whose speed is compared. Its field command builds the command line for a task. That command
// writes any result files to the folder named by out.
type entrant struct {
	name    string
	command func(t task, out string) *exec.Cmd
}

// match is a benchmark that compares the speed of programs on the given tasks.
type match func(b *bench, tasks []task) error

// spread returns a benchmark that first calls generate to create tasks and their input files. It then runs each of
// the given matches on these tasks. It deletes the input afterwards, because the files are large.
func spread(generate func(b *bench, folder string) ([]task, error), matches ...match) func(*bench) error {
	return func(b *bench) error {
		folder, err := os.MkdirTemp(b.folder, "spread-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(folder)
		tasks, err := generate(b, folder)
		if err != nil {
			return fmt.Errorf("generate the input: %w", err)
		}
		fmt.Printf("medians of %d runs, inputs at %g of their size\n", b.runs, b.size)
		for _, run := range matches {
			err = errors.Join(err, run(b, tasks))
		}
		return err
	}
}

// flags returns the arguments with which `millrace run` or `millrace submit` runs the task.
func (t task) flags(out string) []string {
	args := []string{"--quiet", "--sql", t.sql}
	for _, name := range slices.Sorted(maps.Keys(t.tables)) {
		if name == "input" {
			args = append(args, t.tables[name])
		} else {
			args = append(args, "--table", name+"="+t.tables[name])
		}
	}
	if t.format == "" {
		return append(args, "--output-format", "csv")
	}
	return append(args, "--output-format", t.format, "--output", out+"/")
}

// memoryFlags returns the flags that limit Millrace's memory. For an empty limit it returns none, which
// keeps the default.
func memoryFlags(limit string) []string {
	if limit == "" {
		return nil
	}
	return []string{"--max-memory", limit}
}

// local returns the program that runs tasks with `millrace run`, under the given memory limit.
func (b *bench) local(memory string) entrant {
	return entrant{"Millrace", func(t task, out string) *exec.Cmd {
		return exec.Command(b.program("millrace"), slices.Concat([]string{"run"}, memoryFlags(memory), t.flags(out))...)
	}}
}

func againstDuckDB(memory string) match {
	return func(b *bench, tasks []task) error {
		_, err := b.race(tasks, b.local(memory), b.plainDuckDB(memory))
		return err
	}
}

// plainDuckDB returns the program that runs tasks in DuckDB, under the given memory limit.
func (b *bench) plainDuckDB(memory string) entrant {
	return entrant{"DuckDB", func(t task, out string) *exec.Cmd {
		statements := []string{fmt.Sprintf("SET temp_directory = '%s'", filepath.Join(b.folder, "spill"))}
		if memory != "" {
			statements = append(statements, fmt.Sprintf("SET memory_limit = '%s'", memory))
		}
		for name, pattern := range t.tables {
			statements = append(statements, fmt.Sprintf("CREATE VIEW %s AS FROM '%s'", name, pattern))
		}
		if t.format != "" {
			t.sql = fmt.Sprintf("COPY (%s) TO '%s/part-0.%s'", t.sql, out, t.format)
		}
		return b.duckdb(append(statements, t.sql)...)
	}}
}

// duckdb runs statements in a plain DuckDB, which prints the answer to the last one as CSV.
func (b *bench) duckdb(statements ...string) *exec.Cmd {
	return exec.Command(b.program("baseline"), "duckdb", strings.Join(statements, ";\n"))
}

func againstGNUSort(b *bench, tasks []task) error {
	_, err := b.race(tasks, b.local(memoryLimit), entrant{"GNU sort", func(t task, out string) *exec.Cmd {
		const script = `LC_ALL=C exec sort --buffer-size "$0" --temporary-directory "$1" --output "$2"/part-0.txt "$3"/*`
		return exec.Command("sh", "-c", script, strings.TrimSuffix(memoryLimit, "iB"), b.folder, out, filepath.Dir(t.tables["input"]))
	}})
	return err
}

// twoAgainstOne compares a cluster of two workers with a cluster of one.
func twoAgainstOne(memory string) match {
	return func(b *bench, tasks []task) error {
		return b.withClusters(memory, func(one, two entrant) error {
			_, err := b.race(tasks, two, one)
			return err
		})
	}
}

// everyWay compares `millrace run` with DuckDB, and with clusters of one and two workers.
func everyWay(b *bench, tasks []task) error {
	return b.withClusters("", func(one, two entrant) error {
		sums, err := b.race(tasks, b.local(""), b.plainDuckDB(""), one, two)
		if err == nil {
			fmt.Printf("two workers are %.2f times as fast as one\n", sums[2].Seconds()/sums[3].Seconds())
		}
		return err
	})
}

// withClusters starts a cluster of one worker and a cluster of two, and passes both to the function use. Each
// cluster has its store in a folder. Each worker has one slot, and its Go code runs on one core.
func (b *bench) withClusters(memory string, use func(one, two entrant) error) error {
	var entrants []entrant
	for i, name := range []string{"1 worker", "2 workers"} {
		c, err := b.startCluster()
		if err != nil {
			return err
		}
		defer c.stop()
		c.env = []string{"GOMAXPROCS=1"}
		for w := range i + 1 {
			if err := c.addWorker("w"+strconv.Itoa(w), memoryFlags(memory)...); err != nil {
				return err
			}
		}
		entrants = append(entrants, entrant{name, func(t task, out string) *exec.Cmd {
			return c.client(append([]string{"submit", "--wait"}, t.flags(out)...)...)
		}})
	}
	return use(entrants[0], entrants[1])
}

// race runs programs on the tasks, and returns each program's total time. It prints a line for each task, and one
// for the total. A line has the programs' median times, and then their times relative to the first program.
func (b *bench) race(tasks []task, entrants ...entrant) ([]time.Duration, error) {
	fmt.Printf("%-8s", "seconds")
	for _, e := range entrants {
		fmt.Printf(" %10s", e.name)
	}
	fmt.Println(strings.Repeat("   ratio", len(entrants)-1))
	report := func(name string, times []time.Duration) {
		printSeconds(name, times...)
		for _, other := range times[1:] {
			fmt.Printf(" %7.2f", other.Seconds()/times[0].Seconds())
		}
		fmt.Println()
	}
	sums := make([]time.Duration, len(entrants))
	for i, t := range tasks {
		runs, err := b.turns(&tasks[i], entrants)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", t.name, err)
		}
		times := make([]time.Duration, len(entrants))
		for e := range times {
			times[e] = median(runs[e])
			sums[e] += times[e]
		}
		report(t.name, times)
	}
	if len(tasks) > 1 {
		report("sum", sums)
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

// turns runs programs on a task alternately, for several rounds. The first round warms the caches
// and checks that the answers agree.
func (b *bench) turns(t *task, entrants []entrant) ([][]measured, error) {
	runs := make([][]measured, len(entrants))
	out := filepath.Join(b.folder, "out")
	defer os.RemoveAll(out)
	for turn := range b.runs + 1 {
		for i, e := range entrants {
			if err := errors.Join(os.RemoveAll(out), os.Mkdir(out, 0o755)); err != nil {
				return runs, err
			}
			run, err := measure(e.command(*t, out))
			if turn > 0 {
				runs[i] = append(runs[i], run)
			} else if err == nil {
				err = b.verify(t, run, out)
			}
			if err != nil {
				return runs, fmt.Errorf("%s: %w", e.name, err)
			}
		}
	}
	return runs, nil
}

// verify checks that a run gives the same answer as the task's first run. The answer is the printed output or, if
// the task writes files, their checksum. The checksum depends on the order of text lines, but not on the order of
// Parquet rows.
func (b *bench) verify(t *task, run measured, out string) (err error) {
	switch t.format {
	case "parquet":
		run, err = measure(b.duckdb(fmt.Sprintf("SELECT count(*) AS n, sum(hash(r)) || 'h' AS checksum FROM '%s/part-*.parquet' r", out)))
	case "lines":
		run, err = measure(exec.Command("bash", "-o", "pipefail", "-c", `cat "$0"/part-* | cksum`, out))
	}
	if err != nil {
		return err
	}
	answer := strings.ReplaceAll(run.output, `"`, "") // ignore quotes, because the programs quote CSV fields differently
	t.answer = cmp.Or(t.answer, answer)
	return sameAnswer(answer, t.answer)
}
