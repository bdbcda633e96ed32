package main

import (
	"bufio"
	"cmp"
	"fmt"
	"math/big"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"sync"
)

// This file defines the jobs of the scaling benchmark, and computes their expected results in plain Go. The queries all
// read the same random rows, which are stored as CSV for the scan and as Parquet for the others. The workload "python"
// grows with the cluster (weak scaling), whereas all others have a fixed size (strong scaling).

// The default sizes of the scaling benchmark's jobs. The flag -size multiplies them.
const (
	callsPerWorker  = 150
	shortCallCount  = 400
	scalingRowCount = 4_000_000
	scalingKeyCount = 1_000_000
)

// scalingFileCount is the number of files in each table.
const scalingFileCount = 16

// scanCopiesPerRow is how often the scan's input repeats each row, so that fixed costs don't dominate this cheap query.
const scanCopiesPerRow = 10

// The Python function repeats a modular multiplication, whose result Go can check with one exponentiation.
const (
	longCallIterations  = 48_000 // about 20 ms on a slow core
	shortCallIterations = longCallIterations / 4
	lcgMultiplier       = 48271
	lcgModulus          = 1<<31 - 1
	lcgPythonTemplate   = `def compute(line):
    x = int(line)
    for _ in range(%d):
        x = x * %d %% %d
    return str(x)
`
)

// scalingWorkload is one curve of the scaling benchmark.
type scalingWorkload struct {
	name              string
	jobsByWorkerCount map[int]verifiableJob // by the number of workers
}

// verifiableJob is a job whose result was computed without Millrace or DuckDB.
type verifiableJob struct {
	args           []string // for millrace submit or run
	recordCount    int
	expectedOutput string
}

// scalingInput is one way to store the rows that the queries read.
type scalingInput struct {
	name         string
	copiesPerRow int // how often the files contain each row
	write        func(folder string, rows []scalingRow) error
}

// prepareScalingWorkloads prepares the inputs and expected results of the selected workloads. It does so in advance, so
// that this work doesn't compete with a measurement.
func (b *bench) prepareScalingWorkloads() (list []scalingWorkload, _ error) {
	rows := sync.OnceValue(b.randomScalingRows)
	query := func(input scalingInput, sql string, answer func([]scalingRow) string) func(int) (verifiableJob, error) {
		expected := sync.OnceValue(func() string { return answer(rows()) })
		return func(int) (verifiableJob, error) {
			folder, err := b.ensureScaledInput("scaling-"+input.name, func(folder string) error { return input.write(folder, rows()) })
			args := []string{"--sql", sql, filepath.Join(folder, "input-*")}
			if strings.Contains(sql, "JOIN b") {
				args = append(args, "--table", "b="+filepath.Join(folder, "b-*"))
			}
			return verifiableJob{args, input.copiesPerRow * len(rows()), expected()}, err
		}
	}

	text := scalingInput{"text", scanCopiesPerRow, writeScanInput}
	sorted := scalingInput{"sorted", 1, func(folder string, rows []scalingRow) error { return b.writeJoinTables(folder, rows, rows) }}
	unsorted := scalingInput{"unsorted", 1, func(folder string, rows []scalingRow) error {
		return b.writeJoinTables(folder, permuteRows(rows, 1), permuteRows(rows, 2))
	}}

	const joinSQL = "SELECT count(*) n, sum(v * w) total FROM input JOIN b USING (id)"
	known := map[string]func(workers int) (verifiableJob, error){
		"python": func(workers int) (verifiableJob, error) {
			return b.preparePythonJob(workers*b.scaledCount(callsPerWorker), longCallIterations)
		},
		"short": func(int) (verifiableJob, error) {
			return b.preparePythonJob(b.scaledCount(shortCallCount), shortCallIterations)
		},
		"scan":     query(text, "SELECT count(*) n, sum(k * v) total FROM input", expectedScanResult),
		"group":    query(sorted, "SELECT count(*) n, sum(s * s) total FROM (SELECT k, sum(v) s FROM input GROUP BY k)", expectedGroupResult),
		"join":     query(sorted, joinSQL, expectedJoinResult),
		"unsorted": query(unsorted, joinSQL, expectedJoinResult),
		"sort":     query(sorted, "SELECT id FROM input ORDER BY k, id", expectedSortResult),
	}

	for name := range strings.SplitSeq(b.scaling.workloadNames, ",") {
		if known[name] == nil {
			return nil, fmt.Errorf("there is no workload %q; -help lists them under -workloads", name)
		}
		w := scalingWorkload{name, map[int]verifiableJob{}}
		for _, workers := range b.scaling.clusterSizes() {
			job, err := known[name](workers)
			if err != nil {
				return nil, fmt.Errorf("prepare %s: %w", name, err)
			}
			w.jobsByWorkerCount[workers] = job
		}
		list = append(list, w)
	}
	return list, nil
}

// preparePythonJob returns a job that calls a CPU-bound Python function for each number below calls. For the number i,
// the function returns i * lcgMultiplier^rounds modulo lcgModulus.
func (b *bench) preparePythonJob(calls, rounds int) (verifiableJob, error) {
	numbers, err := b.ensureNumberFile(calls)
	if err != nil {
		return verifiableJob{}, err
	}

	code, err := b.ensureInput(fmt.Sprint("compute", rounds), func(folder string) error {
		return os.WriteFile(filepath.Join(folder, "compute.py"), fmt.Appendf(nil, lcgPythonTemplate, rounds, lcgMultiplier, lcgModulus), 0o644)
	})
	power := new(big.Int).Exp(big.NewInt(lcgMultiplier), big.NewInt(int64(rounds)), big.NewInt(lcgModulus)).Int64()
	var answer strings.Builder
	answer.WriteString("line\n")
	for i := range int64(calls) {
		fmt.Fprintln(&answer, i*power%lcgModulus)
	}
	args := []string{"--python", filepath.Join(code, "compute.py") + ":compute", filepath.Join(numbers, "numbers.txt")}
	return verifiableJob{args, calls, answer.String()}, err
}

// scalingRow is a row of the table input (id, k, v), together with its match in the table b (id, w).
type scalingRow struct{ id, groupKey, leftValue, rightValue int }

// randomScalingRows returns the same rows in every run, so that they match the files of an earlier run.
func (b *bench) randomScalingRows() []scalingRow {
	r := rand.New(rand.NewPCG(1, 1))
	rows := make([]scalingRow, b.scaledCount(scalingRowCount/scalingFileCount)*scalingFileCount)
	for id := range rows {
		rows[id] = scalingRow{id, r.IntN(b.scaledCount(scalingKeyCount)), r.IntN(1000), r.IntN(1000)}
	}
	return rows
}

func permuteRows(rows []scalingRow, seed uint64) []scalingRow {
	rows = slices.Clone(rows)
	rand.New(rand.NewPCG(seed, 0)).Shuffle(len(rows), func(i, j int) { rows[i], rows[j] = rows[j], rows[i] })
	return rows
}

// splitIntoFiles returns the rows of each file of a table.
func splitIntoFiles(rows []scalingRow) [][]scalingRow {
	return slices.Collect(slices.Chunk(rows, len(rows)/scalingFileCount))
}

func writeScalingCSV(path string, rows []scalingRow, repeats int) error {
	var lines []byte
	for _, r := range rows {
		lines = fmt.Appendf(lines, "%d,%d,%d,%d\n", r.id, r.groupKey, r.leftValue, r.rightValue)
	}
	return writeFile(path, func(w *bufio.Writer) {
		w.WriteString("id,k,v,w\n")
		for range repeats {
			w.Write(lines)
		}
	})
}

func writeScanInput(folder string, rows []scalingRow) error {
	for i, part := range splitIntoFiles(rows) {
		if err := writeScalingCSV(filepath.Join(folder, fmt.Sprintf("input-%02d.csv", i)), part, scanCopiesPerRow); err != nil {
			return err
		}
	}
	return nil
}

// writeJoinTables writes the tables input and b as Parquet, each in the order of its rows.
func (b *bench) writeJoinTables(folder string, inputRows, bRows []scalingRow) error {
	if err := b.writeParquetFiles(filepath.Join(folder, "input"), "id, k, v", inputRows); err != nil {
		return err
	}
	return b.writeParquetFiles(filepath.Join(folder, "b"), "id, w", bRows)
}

func (b *bench) writeParquetFiles(prefix, columns string, rows []scalingRow) error {
	csv := prefix + ".csv"
	for i, part := range splitIntoFiles(rows) {
		if err := writeScalingCSV(csv, part, 1); err != nil {
			return err
		}
		parquet := fmt.Sprintf("%s-%02d.parquet", prefix, i)
		convert := exec.Command(b.binaryPath("millrace"), "run", "--quiet", "SELECT "+columns+" FROM input", csv, "-o", parquet)
		if _, err := runAndMeasure(convert); err != nil {
			return err
		}
	}
	return os.Remove(csv)
}

func formatCountAndTotal(count, total int) string {
	return fmt.Sprintf("n,total\n%d,%d\n", count, total)
}

func expectedScanResult(rows []scalingRow) string {
	total := 0
	for _, r := range rows {
		total += r.groupKey * r.leftValue
	}
	return formatCountAndTotal(scanCopiesPerRow*len(rows), scanCopiesPerRow*total)
}

func expectedGroupResult(rows []scalingRow) string {
	sums := map[int]int{}
	for _, r := range rows {
		sums[r.groupKey] += r.leftValue
	}
	total := 0
	for _, s := range sums {
		total += s * s
	}
	return formatCountAndTotal(len(sums), total)
}

func expectedJoinResult(rows []scalingRow) string {
	total := 0
	for _, r := range rows {
		total += r.leftValue * r.rightValue
	}
	return formatCountAndTotal(len(rows), total)
}

func expectedSortResult(rows []scalingRow) string {
	rows = slices.Clone(rows)
	slices.SortFunc(rows, func(a, b scalingRow) int { return cmp.Or(a.groupKey-b.groupKey, a.id-b.id) })
	var answer strings.Builder
	answer.WriteString("id\n")
	for _, r := range rows {
		fmt.Fprintln(&answer, r.id)
	}
	return answer.String()
}
