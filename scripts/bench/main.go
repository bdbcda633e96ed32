// Command bench compares Millrace with other programs that do the same work on the same machine. It runs
// the programs alternately, and checks that their results agree. It prints each program's median wall
// time divided by Millrace's, so a ratio above 1 means that Millrace is faster. Inputs are generated
// once, and kept in the folder that -folder names.
//
//	go run ./scripts/bench                             everything
//	go run ./scripts/bench text                        reading text: DuckDB, Polars and plain Go
//	go run ./scripts/bench -runs 1 spread              TPC-H, and large joins, groups, windows and sorts
//	go run ./scripts/bench -size 0.1 csv16 jsonl       two comparisons, with a tenth of the data
//	go run ./scripts/bench -millrace ./millrace csv1   a binary that is already built
//	go run ./scripts/bench cpu                         the CPU time of all processes, divided by an alternative's
//	go run ./scripts/bench scaling                     real work on 1 to 16 workers with CPU quotas, as root
//	go run ./scripts/bench -list                       all names
//
// Further benchmarks measure clusters and their behaviour under faults. The time to restore a
// coordinator's state is measured by a Go benchmark instead:
//
//	go test ./coordinator/ledger/state -run - -bench Restore
package main

import (
	"cmp"
	"errors"
	"flag"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime/pprof"
	"slices"
	"time"
)

// bench holds the settings of a run.
type bench struct {
	workDir          string
	runCount         int
	sizeFactor       float64           // the factor by which input sizes are multiplied
	attackDuration   time.Duration     // how long the attacks of the benchmark "crowd" last
	olderBinary      string            // the path of an older Millrace binary; may be empty
	sparkPython      string            // the Python interpreter that has pyspark installed
	rayPython        string            // the Python interpreter that has Ray Serve and the package's extra grpc installed
	prebuiltBinaries map[string]string // paths of programs that are already built, by name
	scaling          scalingSettings
}

// packagesByBinary maps the name of each program that bench builds to its Go package.
var packagesByBinary = map[string]string{"millrace": "./cmd/millrace", "functions": "./scripts/bench/functions", "baseline": "./scripts/bench/baseline"}

func main() {
	b := &bench{prebuiltBinaries: map[string]string{}}
	flag.IntVar(&b.runCount, "runs", 5, "measured runs of each program, after one to warm up; at most 3 in scaling")
	flag.Float64Var(&b.sizeFactor, "size", 1, "scale the inputs of comparisons by this `factor`")
	flag.StringVar(&b.workDir, "folder", filepath.Join(os.TempDir(), "millrace-bench"), "the `folder` that keeps inputs between runs")
	flag.DurationVar(&b.attackDuration, "crowded", 10*time.Second, "how long crowd lasts")
	flag.StringVar(&b.olderBinary, "older", "", "an earlier `binary` to compare with: of cmd/millrace for driver, or of scripts/bench/functions for peers")
	flag.StringVar(&b.sparkPython, "spark", "python3", "the `python` that has pyspark, for tpch1 and tpch10; empty to leave Spark out")
	flag.StringVar(&b.rayPython, "ray", "python3", "the `python` that has scripts/bench/python/serving/requirements.txt, for serving")
	for name, pkg := range packagesByBinary {
		flag.Func(name, "use this `binary` instead of building "+pkg, func(path string) (err error) {
			b.prebuiltBinaries[name], err = filepath.Abs(path)
			return err
		})
	}

	b.scaling.addFlags()
	profile := flag.String("cpuprofile", "", "write a processor profile of this process to a `file`")
	list := flag.Bool("list", false, "list the benchmarks")
	attackTarget := flag.String("attack", "", "act as hostile clients of this `server` (used by crowd)")
	flag.Parse()

	// Keep the journals of benchmark runs out of the user's own state folder.
	os.Setenv("XDG_STATE_HOME", filepath.Join(b.workDir, "state"))
	var err error
	switch {
	case *attackTarget != "":
		err = runAttackers(*attackTarget, b.workDir)
	case *list:
		printBenchmarkList()
	case b.runCount < 1 || b.sizeFactor <= 0:
		err = errors.New("-runs and -size must be positive")
	default:
		err = runWithCPUProfile(*profile, func() error { return b.runBenchmarks(flag.Args()) })
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

// runWithCPUProfile calls run. If path is not empty, it writes a CPU profile of the call to that file.
func runWithCPUProfile(path string, run func() error) error {
	if path == "" {
		return run()
	}
	file, err := os.Create(path)
	if err != nil {
		return err
	}
	defer file.Close()
	if err := pprof.StartCPUProfile(file); err != nil {
		return err
	}
	defer pprof.StopCPUProfile()
	return run()
}

func printBenchmarkList() {
	fmt.Printf("%-10s the next %d\n", "text", len(textComparisons))
	for _, c := range slices.Concat(textComparisons, otherComparisons) {
		fmt.Printf("%-10s %s\n", c.name, c.description)
	}
	fmt.Printf("%-10s the next %d\n", "cpu", len(cpuRows))
	for _, row := range cpuRows {
		fmt.Printf("%-10s %s\n", row.name, row.description)
	}
	fmt.Printf("%-10s the next %d\n", "spread", len(shuffleBenchmarks))
	for _, m := range slices.Concat(shuffleBenchmarks, standaloneBenchmarks) {
		fmt.Printf("%-10s %s\n", m.name, m.description)
	}
}

// runBenchmarks runs the named benchmarks, or all of them.
func (b *bench) runBenchmarks(names []string) error {
	// isSelected also removes the names that it recognizes from unknown, so it must see every benchmark first.
	unknown := slices.Clone(names)
	isSelected := func(aliases ...string) bool {
		named := func(name string) bool { return slices.Contains(aliases, name) }
		unknown = slices.DeleteFunc(unknown, named)
		return len(names) == 0 || slices.ContainsFunc(names, named)
	}
	comparisons := slices.Concat(
		slices.DeleteFunc(slices.Clone(textComparisons), func(c comparison) bool { return !isSelected(c.name, "text") }),
		slices.DeleteFunc(slices.Clone(otherComparisons), func(c comparison) bool { return !isSelected(c.name) }))
	standalone := slices.Concat(
		slices.DeleteFunc(slices.Clone(shuffleBenchmarks), func(m standaloneBenchmark) bool { return !isSelected(m.name, "spread") }),
		slices.DeleteFunc(slices.Clone(standaloneBenchmarks), func(m standaloneBenchmark) bool { return !isSelected(m.name) }))
	rows := slices.DeleteFunc(slices.Clone(cpuRows), func(row cpuRow) bool { return !isSelected(row.name, "cpu") })
	if len(unknown) > 0 {
		return fmt.Errorf("there is no benchmark %q: -list shows the names, and flags come before names", unknown[0])
	}

	folder, err := filepath.Abs(b.workDir) // workers on other hosts have a different working directory
	if err != nil {
		return err
	}

	b.workDir = folder
	if err := os.MkdirAll(b.workDir, 0o755); err != nil {
		return err
	}
	if err := b.buildBinaries(names); err != nil {
		return err
	}
	if len(comparisons) > 0 {
		fmt.Printf("medians of %d runs, inputs at %g of their size\n%s\n", b.runCount, b.sizeFactor, comparisonHeader)
	}

	var failed error
	for _, c := range comparisons {
		if err := b.runComparison(c); err != nil {
			failed = errors.Join(failed, fmt.Errorf("%s: %w", c.name, err))
		}
	}

	if len(rows) > 0 {
		fmt.Printf("\n== cpu: medians of %d runs, inputs at %g of their size\n%s\n", b.runCount, b.sizeFactor, cpuHeader)
	}
	for _, row := range rows {
		if err := b.runCPURow(row); err != nil {
			failed = errors.Join(failed, fmt.Errorf("%s: %w", row.name, err))
		}
	}

	for _, m := range standalone {
		fmt.Printf("\n== %s: %s\n", m.name, m.description)
		if err := m.run(b); err != nil {
			failed = errors.Join(failed, fmt.Errorf("%s: %w", m.name, err))
		}
	}
	return failed
}

// buildBinaries compiles the programs that the named benchmarks measure.
func (b *bench) buildBinaries(benchmarks []string) error {
	onlyBinaryByBenchmark := map[string]string{"scale": "millrace", "scaling": "millrace", "peers": "functions", "serving": "functions"}
	for _, row := range pythonCPURows {
		onlyBinaryByBenchmark[row.name] = "millrace"
	}
	for name, pkg := range packagesByBinary {
		needed := len(benchmarks) == 0 || slices.ContainsFunc(benchmarks, func(benchmark string) bool {
			return cmp.Or(onlyBinaryByBenchmark[benchmark], name) == name
		})
		if !needed || b.prebuiltBinaries[name] != "" {
			continue
		}
		build := exec.Command("go", "build", "-o", b.binaryPath(name), pkg)
		build.Stderr = os.Stderr
		if err := build.Run(); err != nil {
			return fmt.Errorf("build %s: %w", pkg, err)
		}
	}
	return nil
}

func (b *bench) binaryPath(name string) string {
	return cmp.Or(b.prebuiltBinaries[name], filepath.Join(b.workDir, "bin", name))
}
