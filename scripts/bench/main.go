// Command bench compares Millrace with other programs that do the same work on the same machine. It runs
// the programs alternately, and checks that their answers agree. It prints each program's median wall
// time divided by Millrace's, so a ratio above 1 means that Millrace is faster. Inputs are generated
// once, and kept in the folder that -folder names.
//
//	go run ./scripts/bench                             everything
//	go run ./scripts/bench text                        reading text: DuckDB, Polars and plain Go
//	go run ./scripts/bench -runs 1 spread              TPC-H, and large joins, groups, windows and sorts
//	go run ./scripts/bench -size 0.1 csv16 jsonl       two comparisons, with a tenth of the data
//	go run ./scripts/bench -millrace ./millrace csv1   a binary that is already built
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
	folder  string
	runs    int
	size    float64           // the factor by which input sizes are multiplied
	crowded time.Duration     // how long the attacks of the crowd benchmark last
	older   string            // the path of an older Millrace binary; may be empty
	spark   string            // the Python interpreter that has pyspark installed
	given   map[string]string // paths of programs that are already built, by name
	curve   curveSettings
}

// packages maps the name of each program that bench builds to its Go package.
var packages = map[string]string{"millrace": "./cmd/millrace", "functions": "./scripts/bench/functions", "baseline": "./scripts/bench/baseline"}

func main() {
	b := &bench{given: map[string]string{}}
	flag.IntVar(&b.runs, "runs", 5, "measured runs of each program, after one to warm up; at most 3 in scaling")
	flag.Float64Var(&b.size, "size", 1, "scale the inputs of comparisons by this `factor`")
	flag.StringVar(&b.folder, "folder", filepath.Join(os.TempDir(), "millrace-bench"), "the `folder` that keeps inputs between runs")
	flag.DurationVar(&b.crowded, "crowded", 10*time.Second, "how long crowd lasts")
	flag.StringVar(&b.older, "older", "", "an earlier millrace `binary`, with which driver compares CPU time")
	flag.StringVar(&b.spark, "spark", "python3", "the `python` that has pyspark, for tpch1 and tpch10; empty to leave Spark out")
	for name, pkg := range packages {
		flag.Func(name, "use this `binary` instead of building "+pkg, func(path string) (err error) {
			b.given[name], err = filepath.Abs(path)
			return err
		})
	}
	b.curve.addFlags()
	profile := flag.String("cpuprofile", "", "write a processor profile of this process to a `file`")
	list := flag.Bool("list", false, "list the benchmarks")
	attacked := flag.String("attack", "", "act as hostile clients of this `server` (used by crowd)")
	flag.Parse()
	// Keep the journals of benchmark runs out of the user's own state folder.
	os.Setenv("XDG_STATE_HOME", filepath.Join(b.folder, "state"))
	var err error
	switch {
	case *attacked != "":
		err = runAttackers(*attacked, b.folder)
	case *list:
		printNames()
	case b.runs < 1 || b.size <= 0:
		err = errors.New("-runs and -size must be positive")
	default:
		err = profiled(*profile, func() error { return b.run(flag.Args()) })
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "bench:", err)
		os.Exit(1)
	}
}

// profiled calls run. If path is not empty, it writes a CPU profile of the call to that file.
func profiled(path string, run func() error) error {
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

func printNames() {
	fmt.Printf("%-10s the next %d\n", "text", len(textComparisons))
	for _, c := range slices.Concat(textComparisons, otherComparisons) {
		fmt.Printf("%-10s %s\n", c.name, c.about)
	}
	fmt.Printf("%-10s the next %d\n", "spread", len(spreadMeasurements))
	for _, m := range slices.Concat(spreadMeasurements, measurements) {
		fmt.Printf("%-10s %s\n", m.name, m.about)
	}
}

// run runs the named benchmarks, or all of them.
func (b *bench) run(names []string) error {
	unknown := slices.Clone(names)
	wanted := func(aliases ...string) bool {
		named := func(name string) bool { return slices.Contains(aliases, name) }
		unknown = slices.DeleteFunc(unknown, named)
		return len(names) == 0 || slices.ContainsFunc(names, named)
	}
	compared := slices.Concat(
		slices.DeleteFunc(slices.Clone(textComparisons), func(c comparison) bool { return !wanted(c.name, "text") }),
		slices.DeleteFunc(slices.Clone(otherComparisons), func(c comparison) bool { return !wanted(c.name) }))
	measuring := slices.Concat(
		slices.DeleteFunc(slices.Clone(spreadMeasurements), func(m measurement) bool { return !wanted(m.name, "spread") }),
		slices.DeleteFunc(slices.Clone(measurements), func(m measurement) bool { return !wanted(m.name) }))
	if len(unknown) > 0 {
		return fmt.Errorf("there is no benchmark %q: -list shows the names, and flags come before names", unknown[0])
	}
	folder, err := filepath.Abs(b.folder) // workers on other hosts have a different working directory
	if err != nil {
		return err
	}
	b.folder = folder
	if err := os.MkdirAll(b.folder, 0o755); err != nil {
		return err
	}
	if err := b.build(names); err != nil {
		return err
	}
	if len(compared) > 0 {
		fmt.Printf("medians of %d runs, inputs at %g of their size\n%s\n", b.runs, b.size, comparisonHeader)
	}
	var failed error
	for _, c := range compared {
		if err := b.compare(c); err != nil {
			failed = errors.Join(failed, fmt.Errorf("%s: %w", c.name, err))
		}
	}
	for _, m := range measuring {
		fmt.Printf("\n== %s: %s\n", m.name, m.about)
		if err := m.run(b); err != nil {
			failed = errors.Join(failed, fmt.Errorf("%s: %w", m.name, err))
		}
	}
	return failed
}

// build compiles the programs that the named benchmarks measure.
func (b *bench) build(benchmarks []string) error {
	needsAll := len(benchmarks) == 0 || slices.ContainsFunc(benchmarks, func(name string) bool { return name != "scale" && name != "scaling" })
	for name, pkg := range packages {
		needed := needsAll || name == "millrace"
		if !needed || b.given[name] != "" {
			continue
		}
		build := exec.Command("go", "build", "-o", b.program(name), pkg)
		build.Stderr = os.Stderr
		if err := build.Run(); err != nil {
			return fmt.Errorf("build %s: %w", pkg, err)
		}
	}
	return nil
}

func (b *bench) program(name string) string {
	return cmp.Or(b.given[name], filepath.Join(b.folder, "bin", name))
}
