package main

import (
	"fmt"
	"time"
)

// The benchmark waits standbyWarmUp for the standby coordinator to start up, and then measures it for
// standbyMeasureTime.
const (
	standbyWarmUp      = 3 * time.Second
	standbyMeasureTime = 20 * time.Second
	// cpuTicksPerSecond is the unit of CPU times in /proc, on every Linux system.
	cpuTicksPerSecond = 100
)

// measureStandbyCPU measures the CPU use of a standby coordinator, in an idle cluster with three workers.
func (b *bench) measureStandbyCPU() error {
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
	time.Sleep(standbyWarmUp)
	before, err := processCPUTicks(c.standby.Process.Pid)
	if err != nil {
		return err
	}

	time.Sleep(standbyMeasureTime)
	after, err := processCPUTicks(c.standby.Process.Pid)
	fmt.Printf("%.2f %% of a core\n", 100*float64(after-before)/cpuTicksPerSecond/standbyMeasureTime.Seconds())
	return err
}
