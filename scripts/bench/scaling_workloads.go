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

// The default sizes of the scaling benchmark's jobs. The flag -size multiplies them.
const (
	callsPerWorker = 150
	shortCalls     = 400
	curveRows      = 4_000_000
	curveKeys      = 1_000_000
)

// curveFiles is the number of files in each table.
const curveFiles = 16

// scanRepeats is how often the scan's input repeats each row, so that fixed costs don't dominate this cheap query.
const scanRepeats = 10

// The Python function repeats a modular multiplication, whose result Go can check with one exponentiation.
const (
	longRounds  = 48_000 // about 20 ms on a slow core
	shortRounds = longRounds / 4
	callFactor  = 48271
	callModulus = 1<<31 - 1
	callModule  = `def compute(line):
    x = int(line)
    for _ in range(%d):
        x = x * %d %% %d
    return str(x)
`
)

// workload is one curve of the scaling benchmark.
type workload struct {
	name string
	jobs map[int]checkedJob // by the number of workers
}

// checkedJob is a job whose answer was computed without Millrace or DuckDB.
type checkedJob struct {
	args    []string // for millrace submit or run
	records int
	answer  string
}

// curveInput is one way to store the rows that the queries read.
type curveInput struct {
	name    string
	repeats int // how often the files contain each row
	write   func(folder string, rows []curveRow) error
}

// workloads prepares the inputs and answers of the selected workloads. It does so in advance, so that this work
// doesn't compete with a measurement.
func (b *bench) workloads() (list []workload, _ error) {
	rows := sync.OnceValue(b.randomRows)
	query := func(input curveInput, sql string, answer func([]curveRow) string) func(int) (checkedJob, error) {
		expected := sync.OnceValue(func() string { return answer(rows()) })
		return func(int) (checkedJob, error) {
			folder, err := b.sized("scaling-"+input.name, func(folder string) error { return input.write(folder, rows()) })
			args := []string{"--sql", sql, filepath.Join(folder, "input-*")}
			if strings.Contains(sql, "JOIN b") {
				args = append(args, "--table", "b="+filepath.Join(folder, "b-*"))
			}
			return checkedJob{args, input.repeats * len(rows()), expected()}, err
		}
	}
	text := curveInput{"text", scanRepeats, writeScanInput}
	sorted := curveInput{"sorted", 1, func(folder string, rows []curveRow) error { return b.writeTables(folder, rows, rows) }}
	unsorted := curveInput{"unsorted", 1, func(folder string, rows []curveRow) error {
		return b.writeTables(folder, permuteRows(rows, 1), permuteRows(rows, 2))
	}}

	const joinSQL = "SELECT count(*) n, sum(v * w) total FROM input JOIN b USING (id)"
	known := map[string]func(workers int) (checkedJob, error){
		"python": func(workers int) (checkedJob, error) {
			return b.pythonJob(workers*b.scaled(callsPerWorker), longRounds)
		},
		"short":    func(int) (checkedJob, error) { return b.pythonJob(b.scaled(shortCalls), shortRounds) },
		"scan":     query(text, "SELECT count(*) n, sum(k * v) total FROM input", scanAnswer),
		"group":    query(sorted, "SELECT count(*) n, sum(s * s) total FROM (SELECT k, sum(v) s FROM input GROUP BY k)", groupAnswer),
		"join":     query(sorted, joinSQL, joinAnswer),
		"unsorted": query(unsorted, joinSQL, joinAnswer),
		"sort":     query(sorted, "SELECT id FROM input ORDER BY k, id", sortAnswer),
	}
	for name := range strings.SplitSeq(b.curve.workloads, ",") {
		if known[name] == nil {
			return nil, fmt.Errorf("there is no workload %q; -help lists them under -workloads", name)
		}
		w := workload{name, map[int]checkedJob{}}
		for _, workers := range b.curve.sizes() {
			job, err := known[name](workers)
			if err != nil {
				return nil, fmt.Errorf("prepare %s: %w", name, err)
			}
			w.jobs[workers] = job
		}
		list = append(list, w)
	}
	return list, nil
}

func (b *bench) pythonJob(calls, rounds int) (checkedJob, error) {
	numbers, err := b.numberFile(calls)
	if err != nil {
		return checkedJob{}, err
	}
	code, err := b.once(fmt.Sprint("compute", rounds), func(folder string) error {
		return os.WriteFile(filepath.Join(folder, "compute.py"), fmt.Appendf(nil, callModule, rounds, callFactor, callModulus), 0o644)
	})
	power := new(big.Int).Exp(big.NewInt(callFactor), big.NewInt(int64(rounds)), big.NewInt(callModulus)).Int64()
	var answer strings.Builder
	answer.WriteString("line\n")
	for i := range int64(calls) {
		fmt.Fprintln(&answer, i*power%callModulus)
	}
	args := []string{"--python", filepath.Join(code, "compute.py") + ":compute", filepath.Join(numbers, "numbers.txt")}
	return checkedJob{args, calls, answer.String()}, err
}

// curveRow is a row of the table input (id, k, v), together with its match in the table b (id, w).
type curveRow struct{ id, k, v, w int }

// randomRows returns the same rows in every run, so that they match the files of an earlier run.
func (b *bench) randomRows() []curveRow {
	r := rand.New(rand.NewPCG(1, 1))
	rows := make([]curveRow, b.scaled(curveRows/curveFiles)*curveFiles)
	for id := range rows {
		rows[id] = curveRow{id, r.IntN(b.scaled(curveKeys)), r.IntN(1000), r.IntN(1000)}
	}
	return rows
}

func permuteRows(rows []curveRow, seed uint64) []curveRow {
	rows = slices.Clone(rows)
	rand.New(rand.NewPCG(seed, 0)).Shuffle(len(rows), func(i, j int) { rows[i], rows[j] = rows[j], rows[i] })
	return rows
}

// splitIntoFiles returns the rows of each file of a table.
func splitIntoFiles(rows []curveRow) [][]curveRow {
	return slices.Collect(slices.Chunk(rows, len(rows)/curveFiles))
}

func writeCurveCSV(path string, rows []curveRow, repeats int) error {
	var lines []byte
	for _, r := range rows {
		lines = fmt.Appendf(lines, "%d,%d,%d,%d\n", r.id, r.k, r.v, r.w)
	}
	return writeFile(path, func(w *bufio.Writer) {
		w.WriteString("id,k,v,w\n")
		for range repeats {
			w.Write(lines)
		}
	})
}

func writeScanInput(folder string, rows []curveRow) error {
	for i, part := range splitIntoFiles(rows) {
		if err := writeCurveCSV(filepath.Join(folder, fmt.Sprintf("input-%02d.csv", i)), part, scanRepeats); err != nil {
			return err
		}
	}
	return nil
}

// writeTables writes the tables input and b as Parquet, each in the order of its rows.
func (b *bench) writeTables(folder string, inputRows, bRows []curveRow) error {
	if err := b.writeParquetFiles(filepath.Join(folder, "input"), "id, k, v", inputRows); err != nil {
		return err
	}
	return b.writeParquetFiles(filepath.Join(folder, "b"), "id, w", bRows)
}

func (b *bench) writeParquetFiles(prefix, columns string, rows []curveRow) error {
	csv := prefix + ".csv"
	for i, part := range splitIntoFiles(rows) {
		if err := writeCurveCSV(csv, part, 1); err != nil {
			return err
		}
		parquet := fmt.Sprintf("%s-%02d.parquet", prefix, i)
		convert := exec.Command(b.program("millrace"), "run", "--quiet", "SELECT "+columns+" FROM input", csv, "-o", parquet)
		if _, err := measure(convert); err != nil {
			return err
		}
	}
	return os.Remove(csv)
}

func countAndTotal(count, total int) string { return fmt.Sprintf("n,total\n%d,%d\n", count, total) }

func scanAnswer(rows []curveRow) string {
	total := 0
	for _, r := range rows {
		total += r.k * r.v
	}
	return countAndTotal(scanRepeats*len(rows), scanRepeats*total)
}

func groupAnswer(rows []curveRow) string {
	sums := map[int]int{}
	for _, r := range rows {
		sums[r.k] += r.v
	}
	total := 0
	for _, s := range sums {
		total += s * s
	}
	return countAndTotal(len(sums), total)
}

func joinAnswer(rows []curveRow) string {
	total := 0
	for _, r := range rows {
		total += r.v * r.w
	}
	return countAndTotal(len(rows), total)
}

func sortAnswer(rows []curveRow) string {
	rows = slices.Clone(rows)
	slices.SortFunc(rows, func(a, b curveRow) int { return cmp.Or(a.k-b.k, a.id-b.id) })
	var answer strings.Builder
	answer.WriteString("id\n")
	for _, r := range rows {
		fmt.Fprintln(&answer, r.id)
	}
	return answer.String()
}
