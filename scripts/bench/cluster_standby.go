package main

import (
	"fmt"
	"os"
	"strconv"
	"strings"
	"time"
)

// The benchmark waits standbySettles for the standby coordinator to start up, and then measures it for
// standbyTime.
const (
	standbySettles = 3 * time.Second
	standbyTime    = 20 * time.Second
	// ticksPerSecond is the unit of CPU times in /proc, on every Linux system.
	ticksPerSecond = 100
)

// standby measures the CPU use of a standby coordinator, in an idle cluster with three workers.
func (b *bench) standby() error {
	c, err := b.startCluster()
	if err != nil {
		return err
	}
	defer c.stop()
	for _, name := range []string{"w1", "w2", "w3"} {
		if err := c.addWorker(name); err != nil {
			return err
		}
	}
	if err := c.startStandby(); err != nil {
		return err
	}
	time.Sleep(standbySettles)
	before, err := processorTicks(c.standby.Process.Pid)
	if err != nil {
		return err
	}
	time.Sleep(standbyTime)
	after, err := processorTicks(c.standby.Process.Pid)
	fmt.Printf("%.2f %% of a core\n", 100*float64(after-before)/ticksPerSecond/standbyTime.Seconds())
	return err
}

// processorTicks returns a process's user and system CPU time, from /proc.
func processorTicks(pid int) (sum int, err error) {
	data, err := os.ReadFile(fmt.Sprintf("/proc/%d/stat", pid))
	_, rest, _ := strings.Cut(string(data), ") ") // skip the process's name, which may contain spaces
	if fields := strings.Fields(rest); err == nil && len(fields) > 12 {
		user, _ := strconv.Atoi(fields[11])
		system, _ := strconv.Atoi(fields[12])
		return user + system, nil
	}
	return 0, fmt.Errorf("read the CPU time of process %d: %w", pid, err)
}
