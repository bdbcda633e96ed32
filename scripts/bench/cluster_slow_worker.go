package main

import (
	"bufio"
	"fmt"
	"os"
	"path/filepath"
	"strconv"
	"strings"
	"time"
)

// sleepJob is a job whose function sleeps for a fixed time per record.
type sleepJob struct {
	name           string
	recordCount    int
	sleepPerRecord time.Duration
	function       string
	submitFlags    []string
}

var sleepJobs = []sleepJob{
	{"1,000 tasks of 20 ms", 1000, 20 * time.Millisecond, "sleep", []string{"--batch", "1"}},
	{"12 tasks of 1 s", 12, time.Second, "sleep", []string{"--batch", "1", "--speculate"}},
	{"400,000 lines of 50 µs, auto batches", 400_000, 50 * time.Microsecond, "sleep", nil},
	{"the same, collected at the end", 400_000, 50 * time.Microsecond, "sleep-and-count", nil},
}

// measureSlowWorker measures the effect of a slow worker. It runs each job on three healthy workers, and again with a
// fourth worker that is ten times slower.
func (b *bench) measureSlowWorker() error {
	fmt.Printf("%-36s %8s %8s %7s %13s\n", "", "three s", "four s", "ratio", "ran twice %")
	for _, s := range sleepJobs {
		three, _, want, err := b.runSleepJob(s, false)
		if err != nil {
			return err
		}
		four, begun, got, err := b.runSleepJob(s, true)
		if err != nil {
			return err
		}
		if got != want {
			return fmt.Errorf("%s: the results of three and four workers differ", s.name)
		}
		fmt.Printf("%-36s %8.2f %8.2f %7.2f %13.1f\n", s.name, three.Seconds(), four.Seconds(),
			four.Seconds()/three.Seconds(), 100*(float64(begun)/float64(s.recordCount)-1))
	}
	return nil
}

// runSleepJob runs a job on three healthy workers, plus a slow one if addSlowWorker is true. It returns the
// duration, the number of records that were started, and the result.
func (b *bench) runSleepJob(s sleepJob, addSlowWorker bool) (took time.Duration, begun int, result string, _ error) {
	c, err := b.newCluster()
	if err != nil {
		return 0, 0, "", err
	}
	defer c.stop()

	taskLog := filepath.Join(c.tempDir, "begun")
	input := filepath.Join(c.tempDir, "records.txt")
	c.extraEnv = []string{"BENCH_TASK_LOG=" + taskLog}
	if err := c.startLeader("127.0.0.1:0", "127.0.0.1:0"); err != nil {
		return 0, 0, "", err
	}

	for _, name := range []string{"w1", "w2", "w3"} {
		if err := c.addWorker(name); err != nil {
			return 0, 0, "", err
		}
	}

	if addSlowWorker {
		c.extraEnv = append(c.extraEnv, "BENCH_SLOW=10")
		if err := c.addWorker("w4"); err != nil {
			return 0, 0, "", err
		}
	}

	if err := writeFile(input, func(w *bufio.Writer) {
		for i := range s.recordCount {
			fmt.Fprintf(w, "%v %06d\n", s.sleepPerRecord, i)
		}
	}); err != nil {
		return 0, 0, "", err
	}

	run, err := runAndMeasure(c.clientCommand(append([]string{"submit", "--quiet", "--wait", "--function", s.function, input}, s.submitFlags...)...))
	if err != nil {
		return 0, 0, "", err
	}

	text, err := os.ReadFile(taskLog)
	for n := range strings.FieldsSeq(string(text)) {
		more, _ := strconv.Atoi(n) // the last line may be incomplete
		begun += more
	}
	return run.wallTime, begun, run.stdout, err
}
