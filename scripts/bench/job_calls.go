package main

import (
	"bufio"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// fixedSleepPython is a Python module whose functions only wait. The exception is the function memory: for the record
// "999", it returns the combined peak memory of its own process and the Millrace process, in kB.
const fixedSleepPython = `import os, time
def memory(x):
    if x != "999":
        return "0"
    return str(sum(int(open("/proc/%d/status" % pid).read().split("VmHWM:")[1].split()[0]) for pid in (os.getpid(), os.getppid())))
def plain(x):
    time.sleep(0.01)
    return "0"
async def waits(x):
    import asyncio
    await asyncio.sleep(0.05)
    return memory(x)
`

// ensureNumberFile returns a folder with one file, which lists the numbers below n.
func (b *bench) ensureNumberFile(n int) (string, error) {
	return b.ensureInput(fmt.Sprint("numbers", n), func(folder string) error {
		return writeFile(filepath.Join(folder, "numbers.txt"), func(w *bufio.Writer) {
			for i := range n {
				fmt.Fprintln(w, i)
			}
		})
	})
}

// measurePythonCalls compares the wall time of whole runs with the ideal time: the total time of all calls, divided by
// their concurrency.
func (b *bench) measurePythonCalls() error {
	for _, c := range []struct {
		function       string
		records, slots int
		each           time.Duration
	}{{"plain", 1000, 20, 10 * time.Millisecond}, {"waits", 2000, 64, 50 * time.Millisecond}} {
		folder, err := b.ensureNumberFile(c.records)
		if err != nil {
			return err
		}
		module := filepath.Join(b.workDir, "waiting.py")
		if err := os.WriteFile(module, []byte(fixedSleepPython), 0o600); err != nil {
			return err
		}
		runs := make([]processRun, b.runCount)
		memory := 0
		for i := range runs {
			runs[i], err = runAndMeasure(exec.Command(b.binaryPath("millrace"), "run", "-q", "-j", strconv.Itoa(c.slots), "--python", module+":"+c.function, folder))
			if err != nil {
				return err
			}
			results := strings.Fields(runs[i].stdout)
			if len(results) != 1+c.records {
				return fmt.Errorf("%s gave %d lines for %d records", c.function, len(results), c.records)
			}

			// The output has a header, so the result of the record "999" is at index 1000.
			kB, _ := strconv.Atoi(results[1000])
			memory = max(memory, kB<<10)
		}
		took := medianWallTime(runs)
		ideal := c.each * time.Duration(c.records) / time.Duration(c.slots)
		fmt.Printf("%d calls of %v, -j %d: %.2f s, %.2f of the ideal", c.records, c.each, c.slots, took.Seconds(), took.Seconds()/ideal.Seconds())
		if memory > 0 {
			fmt.Printf(", %d MB in both processes", memory/1e6)
		}
		fmt.Println()
	}
	return nil
}

// variableSleepPython is a Python module whose functions take a number as their record, and sleep for that many
// seconds.
const variableSleepPython = `import asyncio, time
def plain(x):
    if x != "0":
        time.sleep(int(x))
async def waits(x):
    if x != "0":
        await asyncio.sleep(int(x))
`

// measureAdjacentSlowRecords measures a job with a run of consecutive slow records in the middle of 60,000 fast
// records. There are as many slow records as slots, so the job ideally takes as long as one slow record.
func (b *bench) measureAdjacentSlowRecords() error {
	module := filepath.Join(b.workDir, "sleeping.py")
	input := filepath.Join(b.workDir, "adjacent.txt")
	for _, c := range []struct {
		function       string
		slots, seconds int
	}{{"plain", 8, 20}, {"plain", 8, 30}, {"waits", 64, 20}} {
		fast := strings.Repeat("0\n", 30_000)
		slow := strings.Repeat(fmt.Sprintln(c.seconds), c.slots)
		if err := errors.Join(
			os.WriteFile(module, []byte(variableSleepPython), 0o600), os.WriteFile(input, []byte(fast+slow+fast), 0o600),
		); err != nil {
			return err
		}
		run, err := runAndMeasure(exec.Command(b.binaryPath("millrace"), "run", "-q", "-j", strconv.Itoa(c.slots), "--format", "lines", "--python", module+":"+c.function, input))
		if err != nil {
			return err
		}
		took := run.wallTime.Seconds()
		fmt.Printf("%s, %d records of %d s: %.1f s, %.2f of the ideal\n", c.function, c.slots, c.seconds, took, took/float64(c.seconds))
	}
	return nil
}

// comparePythonPackage runs the comparisons of the Python package, which are written in Python.
func (b *bench) comparePythonPackage() error {
	cmd := exec.Command("python3", "scripts/bench/python/compare.py", "--folder", b.workDir, "--runs", strconv.Itoa(b.runCount), "--size", fmt.Sprint(b.sizeFactor))
	cmd.Env = append(os.Environ(), "MILLRACE_PROGRAM="+b.binaryPath("millrace"))
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	return cmd.Run()
}
