package main

import (
	"cmp"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"time"
)

// This file runs the group "cpu". Each of its rows compares the CPU time of a Millrace workload with that of its usual
// alternative. The time includes every process that takes part: the client, the coordinator, the workers and all their
// children. Unlike wall time, it depends little on the number of cores and on the machine's load.

// cpuRows lists the rows of the group. Each subject defines its rows in a file of its own.
var cpuRows = slices.Concat(
	failureCPURows,
	pythonCPURows,
	nativeCPURows,
)

// cpuRow is a workload and its alternative, which must print the same answer.
type cpuRow struct {
	name, description string
	maxRatio          float64                                 // the goal for Millrace's CPU time divided by the alternative's
	ensureInput       func(*bench) (folder string, err error) // nil if the programs make their own input
	millrace          cpuProgram
	alternative       cpuProgram
}

// cpuProgram is one side of a cpuRow.
type cpuProgram struct {
	// command returns the command to measure. It runs with MILLRACE_PROGRAM set to the Millrace binary, and with
	// MILLRACE_SERVER set if it has a cluster.
	command func(cpuRun) *exec.Cmd
	// answer returns the CSV text to compare, and its own CPU time doesn't count. If it is nil, the answer is the
	// command's standard output.
	answer func(run cpuRun, stdout string) (string, error)
	// onCluster gives each run a new cluster of the Millrace binary, which has two workers with one slot each.
	onCluster   bool
	workerFlags []string
	// isInputDataRoot makes the input's folder the workers' only data root. A worker with a sandbox needs this, because
	// it refuses a data root that contains its private files.
	isInputDataRoot bool
}

// cpuRun describes one run of a cpuProgram.
type cpuRun struct {
	*bench
	inputDir  string // the folder from the row's ensureInput
	outputDir string // an empty folder, which is removed after the run
}

const cpuHeader = "CPU seconds of all processes  Millrace  alternative   ratio  wanted"

// runCPURow runs the two programs of a row alternately, and prints their median CPU times. The first round only warms
// the caches, but every round checks the answers.
func (b *bench) runCPURow(row cpuRow) error {
	run := cpuRun{bench: b, outputDir: filepath.Join(b.workDir, "cpu-output")}
	if row.ensureInput != nil {
		folder, err := row.ensureInput(b)
		if err != nil {
			return fmt.Errorf("generate the input: %w", err)
		}
		run.inputDir = folder
	}

	var ourTimes, theirTimes []time.Duration
	for round := range b.runCount + 1 {
		ourTime, ours, err := row.millrace.measure(run)
		if err != nil {
			return err
		}
		theirTime, theirs, err := row.alternative.measure(run)
		if err != nil {
			return fmt.Errorf("the alternative: %w", err)
		}
		if err := checkSameCSV(theirs, ours); err != nil {
			return fmt.Errorf("the alternative: %w", err)
		}
		if round > 0 {
			ourTimes = append(ourTimes, ourTime)
			theirTimes = append(theirTimes, theirTime)
		}
	}

	slices.Sort(ourTimes)
	slices.Sort(theirTimes)
	ours, theirs := ourTimes[b.runCount/2].Seconds(), theirTimes[b.runCount/2].Seconds()
	verdict := ""
	if ours/theirs > row.maxRatio {
		verdict = "missed"
	}
	fmt.Printf("%-28s %9.2f %12.2f %7.2f %7.2f  %-6s  %s\n", row.name, ours, theirs, ours/theirs, row.maxRatio, verdict, row.description)
	return nil
}

// measure runs the program once, and returns its CPU time and its answer. Starting its cluster doesn't count.
func (p cpuProgram) measure(run cpuRun) (_ time.Duration, answer string, _ error) {
	if err := errors.Join(os.RemoveAll(run.outputDir), os.Mkdir(run.outputDir, 0o755)); err != nil {
		return 0, "", err
	}
	defer os.RemoveAll(run.outputDir)

	cmd := p.command(run)
	cmd.Env = append(cmd.Environ(), "MILLRACE_PROGRAM="+run.binaryPath("millrace"))
	if p.onCluster {
		c, err := run.newCluster()
		if err != nil {
			return 0, "", err
		}
		defer c.stop()
		if p.isInputDataRoot {
			c.dataRoot = run.inputDir
		}
		if err := c.startWithTwoWorkers(p.workerFlags); err != nil {
			return 0, "", err
		}
		cmd.Env = append(cmd.Env, "MILLRACE_SERVER="+c.serverAddress)
	}

	cpuTime, err := measureDescendantCPU(func() error {
		result, err := runAndMeasure(cmd)
		answer = result.stdout
		return err
	})
	if err != nil {
		return 0, "", err
	}

	if p.answer != nil {
		answer, err = p.answer(run, answer)
	}
	if answer == "" {
		return 0, "", cmp.Or(err, errors.New("the program gave no answer to check"))
	}
	return cpuTime, answer, err
}

func (c *cluster) startWithTwoWorkers(workerFlags []string) error {
	c.binaryPath = c.bench.binaryPath("millrace")
	if err := c.startLeader("127.0.0.1:0", "127.0.0.1:0"); err != nil {
		return err
	}
	for _, name := range []string{"w0", "w1"} {
		if err := c.addWorker(name, workerFlags...); err != nil {
			return err
		}
	}
	return nil
}
