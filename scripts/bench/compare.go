package main

import (
	"cmp"
	"fmt"
	"math"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"time"
)

// comparison is one task that several programs do.
type comparison struct {
	name, about string
	input       func(*bench) (folder string, err error)
	contenders  []contender // Millrace is the first
}

// contender is a program in a comparison.
type contender struct {
	name    string
	wanted  float64 // the least wanted ratio of its wall time to ours; 0 for no goal
	command func(b *bench, files string) *exec.Cmd
	probe   []string // a command that fails if the program is missing; nil if we build it
	install string   // how to get the program
}

const comparisonHeader = "            wall s    CPU s  peak MiB   ratio  wanted"

// compare runs the contenders in turns. The first turn warms the page cache and checks the answers.
func (b *bench) compare(c comparison) error {
	fmt.Printf("%s: %s\n", c.name, c.about)
	folder, err := c.input(b)
	if err != nil {
		return fmt.Errorf("generate the input: %w", err)
	}
	contenders := slices.DeleteFunc(slices.Clone(c.contenders), func(p contender) bool {
		return p.probe != nil && exec.Command(p.probe[0], p.probe[1:]...).Run() != nil
	})
	var ours string
	runs := map[string][]measured{}
	for turn := range b.runs + 1 {
		for i, p := range contenders {
			if err := os.RemoveAll(b.resultFile()); err != nil {
				return err
			}
			run, err := measure(p.command(b, filepath.Join(folder, "*")))
			switch {
			case err != nil:
			case turn > 0:
				runs[p.name] = append(runs[p.name], run)
			case i == 0:
				ours, err = b.answer(run)
			default:
				err = b.agrees(run, ours)
			}
			if err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
		}
	}
	for _, p := range c.contenders {
		fmt.Println(p.report(runs[p.name], runs[c.contenders[0].name]))
	}
	return os.RemoveAll(b.resultFile())
}

// report is a contender's line: median times, the highest peak of memory, and the ratio.
func (p contender) report(runs, ours []measured) string {
	if len(runs) == 0 {
		return fmt.Sprintf("  %-8s is missing; to get it: %s", p.name, p.install)
	}
	cpu, memory := make([]time.Duration, len(runs)), int64(0)
	for i, run := range runs {
		cpu[i], memory = run.cpu, max(memory, run.memory)
	}
	slices.Sort(cpu)
	ratio := median(runs).Seconds() / median(ours).Seconds()
	line := fmt.Sprintf("  %-8s %7.2f %8.2f %9d %7.2f", p.name, median(runs).Seconds(), cpu[len(cpu)/2].Seconds(), memory>>20, ratio)
	if p.wanted > 0 {
		line += fmt.Sprintf(" %7.2f", p.wanted)
	}
	if ratio < p.wanted {
		line += "  missed"
	}
	return line
}

// measured is one run of a program.
type measured struct {
	wall, cpu time.Duration
	memory    int64 // peak resident set, in bytes
	output    string
}

func measure(cmd *exec.Cmd) (measured, error) {
	var out, errs strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &errs
	start := time.Now()
	if err := cmd.Run(); err != nil {
		return measured{}, fmt.Errorf("%s: %w\n%s", strings.Join(cmd.Args, " "), err, errs.String())
	}
	state := cmd.ProcessState
	return measured{time.Since(start), state.UserTime() + state.SystemTime(), state.SysUsage().(*syscall.Rusage).Maxrss << 10, out.String()}, nil
}

// median returns the median wall time.
func median(runs []measured) time.Duration {
	sorted := slices.SortedFunc(slices.Values(runs), func(a, b measured) int { return cmp.Compare(a.wall, b.wall) })
	return sorted[len(sorted)/2].wall
}

// resultFile is the path of a result that is written as Parquet.
func (b *bench) resultFile() string { return filepath.Join(b.folder, "result.parquet") }

// answer returns the output of a run, or a checksum of the rows in its result file and of their order.
func (b *bench) answer(run measured) (string, error) {
	if _, err := os.Stat(b.resultFile()); err != nil {
		return run.output, nil //nolint:nilerr // most runs write no file
	}
	sum, err := measure(exec.Command(b.program("baseline"), "duckdb", fmt.Sprintf(
		"SELECT count(*) AS n, hex(bit_xor(hash(r))) || 'h' AS checksum FROM read_parquet('%s', file_row_number = true) r", b.resultFile())))
	return sum.output, err
}

// agrees checks that a run's answer is ours.
func (b *bench) agrees(run measured, ours string) error {
	theirs, err := b.answer(run)
	if err != nil {
		return err
	}
	return sameAnswer(theirs, ours)
}

// sameAnswer compares two texts of CSV.
func sameAnswer(theirs, ours string) error {
	want, got := strings.Split(strings.TrimSpace(ours), "\n"), strings.Split(strings.TrimSpace(theirs), "\n")
	if len(got) != len(want) {
		return fmt.Errorf("the answer has %d lines, but ours has %d", len(got), len(want))
	}
	for i := range got {
		if !slices.EqualFunc(strings.Split(got[i], ","), strings.Split(want[i], ","), sameValue) {
			return fmt.Errorf("line %d of the answer is %q, but ours is %q", i+1, got[i], want[i])
		}
	}
	return nil
}

// sameValue compares two fields. Sums of fractions depend on the order of additions, so they
// may differ in their last digits.
func sameValue(a, b string) bool {
	x, errA := strconv.ParseFloat(a, 64)
	y, errB := strconv.ParseFloat(b, 64)
	return a == b || errA == nil && errB == nil && strings.Contains(a+b, ".") && math.Abs(x-y) <= 1e-9*math.Abs(x)
}
