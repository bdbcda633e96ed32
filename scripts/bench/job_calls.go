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

// waitingModule is a Python module whose functions only wait. The exception is the function memory: for the record
// "999", it returns the combined peak memory of its own process and the Millrace process, in kB.
const waitingModule = `import os, time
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

// numberFile returns a folder with one file, which lists the numbers below n.
func (b *bench) numberFile(n int) (string, error) {
	return b.once(fmt.Sprint("numbers", n), func(folder string) error {
		return writeFile(filepath.Join(folder, "numbers.txt"), func(w *bufio.Writer) {
			for i := range n {
				fmt.Fprintln(w, i)
			}
		})
	})
}

// calls compares the wall time of whole runs with the ideal time: the total time of all calls, divided by their
// concurrency.
func (b *bench) calls() error {
	for _, c := range []struct {
		function       string
		records, slots int
		each           time.Duration
	}{{"plain", 1000, 20, 10 * time.Millisecond}, {"waits", 2000, 64, 50 * time.Millisecond}} {
		folder, err := b.numberFile(c.records)
		if err != nil {
			return err
		}
		module := filepath.Join(b.folder, "waiting.py")
		if err := os.WriteFile(module, []byte(waitingModule), 0o600); err != nil {
			return err
		}
		runs := make([]measured, b.runs)
		memory := 0
		for i := range runs {
			runs[i], err = measure(exec.Command(b.program("millrace"), "run", "-q", "-j", strconv.Itoa(c.slots), "--python", module+":"+c.function, folder))
			if err != nil {
				return err
			}
			results := strings.Fields(runs[i].output)
			if len(results) != 1+c.records {
				return fmt.Errorf("%s gave %d lines for %d records", c.function, len(results), c.records)
			}
			kB, _ := strconv.Atoi(results[1000])
			memory = max(memory, kB<<10)
		}
		took := median(runs)
		ideal := c.each * time.Duration(c.records) / time.Duration(c.slots)
		fmt.Printf("%d calls of %v, -j %d: %.2f s, %.2f of the ideal", c.records, c.each, c.slots, took.Seconds(), took.Seconds()/ideal.Seconds())
		if memory > 0 {
			fmt.Printf(", %d MB in both processes", memory/1e6)
		}
		fmt.Println()
	}
	return nil
}

// sleepingModule is a Python module whose functions take a number as their record, and sleep for that many
// seconds.
const sleepingModule = `import asyncio, time
def plain(x):
    if x != "0":
        time.sleep(int(x))
async def waits(x):
    if x != "0":
        await asyncio.sleep(int(x))
`

// adjacent measures a job with a run of consecutive slow records in the middle of 60,000 fast records. There are
// as many slow records as slots, so the job ideally takes as long as one slow record.
func (b *bench) adjacent() error {
	module := filepath.Join(b.folder, "sleeping.py")
	input := filepath.Join(b.folder, "adjacent.txt")
	for _, c := range []struct {
		function       string
		slots, seconds int
	}{{"plain", 8, 20}, {"plain", 8, 30}, {"waits", 64, 20}} {
		fast := strings.Repeat("0\n", 30_000)
		slow := strings.Repeat(fmt.Sprintln(c.seconds), c.slots)
		if err := errors.Join(
			os.WriteFile(module, []byte(sleepingModule), 0o600), os.WriteFile(input, []byte(fast+slow+fast), 0o600),
		); err != nil {
			return err
		}
		run, err := measure(exec.Command(b.program("millrace"), "run", "-q", "-j", strconv.Itoa(c.slots), "--format", "lines", "--python", module+":"+c.function, input))
		if err != nil {
			return err
		}
		took := run.wall.Seconds()
		fmt.Printf("%s, %d records of %d s: %.1f s, %.2f of the ideal\n", c.function, c.slots, c.seconds, took, took/float64(c.seconds))
	}
	return nil
}

// pythonPackage runs the comparisons of the Python package, which are written in Python.
func (b *bench) pythonPackage() error {
	cmd := exec.Command("python3", "scripts/bench/python/compare.py", "--folder", b.folder, "--runs", strconv.Itoa(b.runs), "--size", fmt.Sprint(b.size))
	cmd.Env = append(os.Environ(), "MILLRACE_PROGRAM="+b.program("millrace"))
	cmd.Stdout = os.Stdout
	cmd.Stderr = os.Stderr
	return cmd.Run()
}
