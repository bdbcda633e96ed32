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

// This file runs a comparison, in which Millrace and other programs do the same task. The programs take turns in each
// round, so that a change in the machine's load affects them alike, and the report shows the median of the rounds.

// comparison is a benchmark in which Millrace and other programs do the same task.
type comparison struct {
	name, description string
	ensureInput       func(*bench) (folder string, err error)
	programs          []comparedProgram // Millrace is the first
}

// comparedProgram is a program in a comparison.
type comparedProgram struct {
	name string
	// targetSpeedup is the goal: how many times faster than this program Millrace should be. It is 0 if there is no
	// goal.
	targetSpeedup float64
	command       func(b *bench, files string) *exec.Cmd
	// installCheckCommand is a command that fails if the program isn't installed. It is nil for a program that bench
	// builds.
	installCheckCommand []string
	installHint         string // how to get the program
}

const comparisonHeader = "            wall s    CPU s  peak MiB   ratio  wanted"

// runComparison runs all programs of a comparison, in several rounds. The first round warms the page cache and
// checks that their results agree.
func (b *bench) runComparison(c comparison) error {
	fmt.Printf("%s: %s\n", c.name, c.description)
	folder, err := c.ensureInput(b)
	if err != nil {
		return fmt.Errorf("generate the input: %w", err)
	}

	contenders := slices.DeleteFunc(slices.Clone(c.programs), func(p comparedProgram) bool {
		return p.installCheckCommand != nil && exec.Command(p.installCheckCommand[0], p.installCheckCommand[1:]...).Run() != nil
	})
	var ours string
	runs := map[string][]processRun{}
	for round := range b.runCount + 1 {
		for i, p := range contenders {
			if err := os.RemoveAll(b.resultFilePath()); err != nil {
				return err
			}
			run, err := runAndMeasure(p.command(b, location.Join(folder, "*")))
			if result, missing := os.Stat(b.resultFilePath()); missing == nil {
				run.resultFileBytes = result.Size()
			}

			// Round 0 isn't measured. In it, Millrace runs first, and its result is the reference for the others.
			switch {
			case err != nil:
			case round > 0:
				runs[p.name] = append(runs[p.name], run)
			case i == 0:
				ours, err = b.comparableResult(run)
			default:
				err = b.checkRunMatches(run, ours)
			}
			if err != nil {
				return fmt.Errorf("%s: %w", p.name, err)
			}
		}
	}

	for _, p := range c.programs {
		fmt.Println(p.formatResultLine(runs[p.name], runs[c.programs[0].name]))
	}
	return os.RemoveAll(b.resultFilePath())
}

// formatResultLine formats a program's line in the results: its median times, its peak memory, and its wall time
// divided by Millrace's. The parameter ours holds Millrace's runs.
func (p comparedProgram) formatResultLine(runs, ours []processRun) string {
	if len(runs) == 0 {
		return fmt.Sprintf("  %-8s is missing; to get it: %s", p.name, p.installHint)
	}
	memory := int64(0)
	for _, run := range runs {
		memory = max(memory, run.peakMemoryBytes)
	}

	ratio := medianWallTime(runs).Seconds() / medianWallTime(ours).Seconds()
	line := fmt.Sprintf("  %-8s %7.2f %8.2f %9d %7.2f", p.name, medianWallTime(runs).Seconds(), medianCPUTime(runs).Seconds(), memory>>20, ratio)
	if p.targetSpeedup > 0 {
		line += fmt.Sprintf(" %7.2f", p.targetSpeedup)
	}
	if ratio < p.targetSpeedup {
		line += "  missed"
	}

	if written := runs[0].resultFileBytes; written > 0 {
		line += fmt.Sprintf("  wrote %.1f MB", float64(written)/1e6)
	}
	return line
}

// processRun is the time, memory and output of one run of a program.
type processRun struct {
	wallTime, cpuTime time.Duration
	peakMemoryBytes   int64 // peak resident set, in bytes
	stdout            string
	resultFileBytes   int64 // the size of the result's file in bytes; 0 if there is none
	stderr            string
}

// runAndMeasure runs a command to its end. If the command fails, the error includes its standard error.
func runAndMeasure(cmd *exec.Cmd) (processRun, error) {
	var out, errs strings.Builder
	cmd.Stdout, cmd.Stderr = &out, &errs
	start := time.Now()
	if err := cmd.Run(); err != nil {
		return processRun{}, fmt.Errorf("%s: %w\n%s", strings.Join(cmd.Args, " "), err, errs.String())
	}

	state := cmd.ProcessState
	return processRun{
		time.Since(start),
		state.UserTime() + state.SystemTime(),
		state.SysUsage().(*syscall.Rusage).Maxrss << 10,
		out.String(),
		0,
		errs.String(),
	}, nil
}

// medianWallTime returns the median wall time.
func medianWallTime(runs []processRun) time.Duration {
	sorted := slices.SortedFunc(slices.Values(runs), func(a, b processRun) int { return cmp.Compare(a.wallTime, b.wallTime) })
	return sorted[len(sorted)/2].wallTime
}

// medianCPUTime returns the median CPU time.
func medianCPUTime(runs []processRun) time.Duration {
	sorted := slices.SortedFunc(slices.Values(runs), func(a, b processRun) int { return cmp.Compare(a.cpuTime, b.cpuTime) })
	return sorted[len(sorted)/2].cpuTime
}

// resultFilePath returns the path to which programs write a Parquet result.
func (b *bench) resultFilePath() string { return filepath.Join(b.workDir, "result.parquet") }

// comparableResult returns a run's result in a form that can be compared. If the run wrote a Parquet file, that is
// a checksum of the rows and their order. Otherwise it is the run's standard output.
func (b *bench) comparableResult(run processRun) (string, error) {
	if _, err := os.Stat(b.resultFilePath()); err != nil {
		return run.stdout, nil //nolint:nilerr // most runs write no file
	}
	sum, err := runAndMeasure(exec.Command(b.binaryPath("baseline"), "duckdb", fmt.Sprintf(
		"SELECT count(*) AS n, hex(bit_xor(hash(r))) || 'h' AS checksum FROM read_parquet('%s', file_row_number = true) r", b.resultFilePath())))
	return sum.stdout, err
}

// checkRunMatches returns an error if a run's result differs from Millrace's result, which is in the parameter ours.
func (b *bench) checkRunMatches(run processRun, ours string) error {
	theirs, err := b.comparableResult(run)
	if err != nil {
		return err
	}
	return checkSameCSV(theirs, ours)
}

// checkSameCSV compares two CSV texts.
func checkSameCSV(theirs, ours string) error {
	return checkSameCSVFunc(theirs, ours, fieldsNearlyEqual)
}

func checkSameCSVFunc(theirs, ours string, same func(a, b string) bool) error {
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

// fieldsNearlyEqual compares two CSV fields. It allows numbers to differ in their last digits, because floating-point
// sums depend on the order of additions.
func fieldsNearlyEqual(a, b string) bool {
	x, errA := strconv.ParseFloat(a, 64)
	y, errB := strconv.ParseFloat(b, 64)
	return a == b || errA == nil && errB == nil && strings.Contains(a+b, ".") && math.Abs(x-y) <= 1e-9*math.Abs(x)
}
