package main

import (
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"syscall"
	"time"
)

const (
	cgroupRoot        = "/sys/fs/cgroup"
	quotaPeriodMicros = 100_000
)

// cgroup limits and counts the CPU time of a process and its children. Cgroup v1 has a folder for each of these two
// purposes, while in v2 both paths are the same.
type cgroup struct{ limitsDir, accountingDir string }

func newCgroup(root, name string) cgroup {
	if _, err := os.Stat(filepath.Join(root, "cgroup.controllers")); err == nil {
		return cgroup{filepath.Join(root, name), filepath.Join(root, name)}
	}
	return cgroup{filepath.Join(root, "cpu", name), filepath.Join(root, "cpuacct", name)}
}

func (g cgroup) isV2() bool { return g.limitsDir == g.accountingDir }

// create creates the cgroup with a quota of the given number of cores.
func (g cgroup) create(cores float64) error {
	for _, folder := range []string{g.limitsDir, g.accountingDir} {
		// Even in v1, the two paths may lead to the same folder.
		if err := os.Mkdir(folder, 0o755); err != nil && !errors.Is(err, fs.ErrExist) {
			return err
		}
	}

	set := func(file, value string) error {
		return os.WriteFile(filepath.Join(g.limitsDir, file), []byte(value), 0o644)
	}
	quota := fmt.Sprintf("%.0f", cores*quotaPeriodMicros)
	period := strconv.Itoa(quotaPeriodMicros)
	if g.isV2() {
		return errors.Join(set("../cgroup.subtree_control", "+cpu"), set("cpu.max", quota+" "+period))
	}
	return errors.Join(set("cpu.cfs_period_us", period), set("cpu.cfs_quota_us", quota))
}

// wrapCommand returns a command line that enters the cgroup before it runs args, so that no child escapes the quota.
func (g cgroup) wrapCommand(args ...string) []string {
	const script = `echo $$ >"$1/cgroup.procs"; echo $$ >"$2/cgroup.procs"; shift 2; exec "$@"`
	return append([]string{"sh", "-ec", script, "sh", g.limitsDir, g.accountingDir}, args...)
}

// cpuUsage holds the counters of one or more cgroups.
type cpuUsage struct {
	cpuTime          time.Duration
	quotaPeriods     int64 // the quota periods in which the cgroup was active
	throttledPeriods int64 // the periods in which it exhausted its quota
}

func (u cpuUsage) plus(v cpuUsage) cpuUsage {
	return cpuUsage{u.cpuTime + v.cpuTime, u.quotaPeriods + v.quotaPeriods, u.throttledPeriods + v.throttledPeriods}
}

func (u cpuUsage) minus(v cpuUsage) cpuUsage {
	return cpuUsage{u.cpuTime - v.cpuTime, u.quotaPeriods - v.quotaPeriods, u.throttledPeriods - v.throttledPeriods}
}

func (g cgroup) readCPUUsage() (cpuUsage, error) {
	text, err := os.ReadFile(filepath.Join(g.limitsDir, "cpu.stat"))
	if err != nil {
		return cpuUsage{}, err
	}

	stat := map[string]int64{}
	for line := range strings.Lines(string(text)) {
		var name string
		var value int64
		if _, err := fmt.Sscan(line, &name, &value); err != nil {
			return cpuUsage{}, fmt.Errorf("the line %q of cpu.stat: %w", line, err)
		}
		stat[name] = value
	}

	u := cpuUsage{time.Duration(stat["usage_usec"]) * time.Microsecond, stat["nr_periods"], stat["nr_throttled"]}
	if g.isV2() {
		return u, nil
	}

	nanoseconds, err := os.ReadFile(filepath.Join(g.accountingDir, "cpuacct.usage"))
	if err != nil {
		return u, err
	}
	_, err = fmt.Sscan(string(nanoseconds), &u.cpuTime)
	return u, err
}

// remove deletes the cgroup, after waiting up to a minute for its last processes to exit.
func (g cgroup) remove() error {
	deadline := time.Now().Add(time.Minute)
	for _, folder := range []string{g.limitsDir, g.accountingDir} {
		err := os.Remove(folder)
		for errors.Is(err, syscall.EBUSY) && time.Now().Before(deadline) {
			time.Sleep(100 * time.Millisecond)
			err = os.Remove(folder)
		}
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return err
		}
	}
	return nil
}
