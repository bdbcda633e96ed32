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

	"github.com/millrace/millrace/internal/base/location"
)

// comparison is a benchmark in which Millrace and other programs do the same task.
type comparison struct {
	name, about string
	input       func(*bench) (folder string, err error)
	contenders  []contender // Millrace is the first
}

// contender is a program in a comparison.
type contender struct {
	name string
	// wanted is the goal: how many times faster than this program Millrace should be. It is 0 if there is no goal.
	wanted  float64
	command func(b *bench, files string) *exec.Cmd
	// probe is a command that fails if the program isn't installed. It is nil for a program that bench builds.
	probe   []string
	install string // how to get the program
}

const comparisonHeader = "            wall s    CPU s  peak MiB   ratio  wanted"

// compare runs all programs of a comparison, in several rounds. The first round warms the page cache and
// checks that their answers agree.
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
			run, err := measure(p.command(b, location.Join(folder, "*")))
			if result, missing := os.Stat(b.resultFile()); missing == nil {
				run.written = result.Size()
			}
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

// report formats a program's line in the results: its median times, its peak memory, and its wall time divided by
// Millrace's. The parameter ours holds Millrace's runs.
func (p contender) report(runs, ours []measured) string {
	if len(runs) == 0 {
		return fmt.Sprintf("  %-8s is missing; to get it: %s", p.name, p.install)
	}
	cpu := make([]time.Duration, len(runs))
	memory := int64(0)
	for i, run := range runs {
		cpu[i] = run.cpu
		memory = max(memory, run.memory)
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
	if written := runs[0].written; written > 0 {
		line += fmt.Sprintf("  wrote %.1f MB", float64(written)/1e6)
	}
	return line
}

// measured is the time, memory and output of one run of a program.
type measured struct {
	wall, cpu time.Duration
	memory    int64 // peak resident set, in bytes
	output    string
	written   int64 // the size of the result's file in bytes; 0 if there is none
	stderr    string
}

func measure(cmd *exec.Cmd) (measured, error) {
	var out, errs strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &errs
	start := time.Now()
	if err := cmd.Run(); err != nil {
		return measured{}, fmt.Errorf("%s: %w\n%s", strings.Join(cmd.Args, " "), err, errs.String())
	}
	state := cmd.ProcessState
	return measured{
		time.Since(start),
		state.UserTime() + state.SystemTime(),
		state.SysUsage().(*syscall.Rusage).Maxrss << 10,
		out.String(),
		0,
		errs.String(),
	}, nil
}

// median returns the median wall time.
func median(runs []measured) time.Duration {
	sorted := slices.SortedFunc(slices.Values(runs), func(a, b measured) int { return cmp.Compare(a.wall, b.wall) })
	return sorted[len(sorted)/2].wall
}

// resultFile returns the path to which programs write a Parquet result.
func (b *bench) resultFile() string { return filepath.Join(b.folder, "result.parquet") }

// answer returns a run's result in a form that can be compared. If the run wrote a Parquet file, that is
// a checksum of the rows and their order. Otherwise it is the run's standard output.
func (b *bench) answer(run measured) (string, error) {
	if _, err := os.Stat(b.resultFile()); err != nil {
		return run.output, nil //nolint:nilerr // most runs write no file
	}
	sum, err := measure(exec.Command(b.program("baseline"), "duckdb", fmt.Sprintf(
		"SELECT count(*) AS n, hex(bit_xor(hash(r))) || 'h' AS checksum FROM read_parquet('%s', file_row_number = true) r", b.resultFile())))
	return sum.output, err
}

// agrees returns an error if a run's answer differs from Millrace's answer, which is in the parameter ours.
func (b *bench) agrees(run measured, ours string) error {
	theirs, err := b.answer(run)
	if err != nil {
		return err
	}
	return sameAnswer(theirs, ours)
}

// sameAnswer compares two CSV texts.
func sameAnswer(theirs, ours string) error { return sameAnswerBy(theirs, ours, sameValue) }

func sameAnswerBy(theirs, ours string, same func(a, b string) bool) error {
	want := strings.Split(strings.TrimSpace(ours), "\n")
	got := strings.Split(strings.TrimSpace(theirs), "\n")
	if len(got) != len(want) {
		return fmt.Errorf("the answer has %d lines, but ours has %d", len(got), len(want))
	}
	for i := range got {
		if !slices.EqualFunc(strings.Split(got[i], ","), strings.Split(want[i], ","), same) {
			return fmt.Errorf("line %d of the answer is %q, but ours is %q", i+1, got[i], want[i])
		}
	}
	return nil
}

// sameValue compares two CSV fields. It allows numbers to differ in their last digits, because floating-point sums
// depend on the order of additions.
func sameValue(a, b string) bool {
	x, errA := strconv.ParseFloat(a, 64)
	y, errB := strconv.ParseFloat(b, 64)
	return a == b || errA == nil && errB == nil && strings.Contains(a+b, ".") && math.Abs(x-y) <= 1e-9*math.Abs(x)
}
