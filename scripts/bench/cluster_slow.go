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
	name     string
	records  int
	each     time.Duration
	function string
	flags    []string
}

var sleepJobs = []sleepJob{
	{"1,000 tasks of 20 ms", 1000, 20 * time.Millisecond, "sleep", []string{"--batch", "1"}},
	{"12 tasks of 1 s", 12, time.Second, "sleep", []string{"--batch", "1", "--speculate"}},
	{"400,000 lines of 50 µs, auto batches", 400_000, 50 * time.Microsecond, "sleep", nil},
	{"the same, collected at the end", 400_000, 50 * time.Microsecond, "sleep-and-count", nil},
}

// slow measures the effect of a slow worker. It runs each job on three healthy workers, and again with a
// fourth worker that is ten times slower.
func (b *bench) slow() error {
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
			four.Seconds()/three.Seconds(), 100*(float64(begun)/float64(s.records)-1))
	}
	return nil
}

// runSleepJob runs a job on three healthy workers, plus a slow one if slow is true. It returns the
// duration, the number of records that were started, and the result.
func (b *bench) runSleepJob(s sleepJob, slow bool) (took time.Duration, begun int, result string, _ error) {
	c, err := b.newCluster()
	if err != nil {
		return 0, 0, "", err
	}
	defer c.stop()
	taskLog := filepath.Join(c.folder, "begun")
	input := filepath.Join(c.folder, "records.txt")
	c.env = []string{"BENCH_TASK_LOG=" + taskLog}
	if err := c.start("127.0.0.1:0", "127.0.0.1:0"); err != nil {
		return 0, 0, "", err
	}
	for _, name := range []string{"w1", "w2", "w3"} {
		if err := c.addWorker(name); err != nil {
			return 0, 0, "", err
		}
	}
	if slow {
		c.env = append(c.env, "BENCH_SLOW=10")
		if err := c.addWorker("w4"); err != nil {
			return 0, 0, "", err
		}
	}
	if err := writeFile(input, func(w *bufio.Writer) {
		for i := range s.records {
			fmt.Fprintf(w, "%v %06d\n", s.each, i)
		}
	}); err != nil {
		return 0, 0, "", err
	}
	run, err := measure(c.client(append([]string{"submit", "--quiet", "--wait", "--function", s.function, input}, s.flags...)...))
	if err != nil {
		return 0, 0, "", err
	}
	text, err := os.ReadFile(taskLog)
	for n := range strings.FieldsSeq(string(text)) {
		more, _ := strconv.Atoi(n) // the last line may be incomplete
		begun += more
	}
	return run.wall, begun, run.output, err
}
