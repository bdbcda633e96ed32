// Command functions is a Millrace binary that includes the Go functions for the benchmarks.
package main

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"errors"
	"fmt"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/worker"
)

func words(_ context.Context, line string, emit func(string, int64)) error {
	for word := range strings.FieldsSeq(line) {
		emit(word, 1)
	}
	return nil
}

func add(a, b int64) int64 { return a + b }

// sha emits the result of twenty rounds of SHA-256 over a line.
func sha(_ context.Context, line []byte, emit func(string)) error {
	sum := sha256.Sum256(line)
	for range 19 {
		sum = sha256.Sum256(sum[:])
	}
	emit(hex.EncodeToString(sum[:]))
	return nil
}

// task waits for 20 ms, and logs when it begins and when it ends. Two input lines simulate faults: for
// "task kills" it exits the process, and for "task hangs" it never returns.
func task(_ context.Context, line string, emit func(string)) error {
	if err := logEvent("begin", line); err != nil {
		return err
	}
	switch line {
	case "task kills":
		os.Exit(3)
	case "task hangs":
		select {}
	}
	time.Sleep(20 * time.Millisecond)
	emit(line)
	return logEvent("end", line)
}

// logEvent logs that a task begins or ends, with the time.
func logEvent(event, line string) error {
	return appendToLog(fmt.Sprintf("%s %d %s\n", event, time.Now().UnixNano(), line))
}

// appendToLog appends a line to the file $BENCH_TASK_LOG. It uses one write, so that the lines of
// several processes don't mix.
func appendToLog(line string) error {
	file, err := os.OpenFile(os.Getenv("BENCH_TASK_LOG"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = file.WriteString(line)
	return errors.Join(err, file.Close())
}

// pending accumulates the short waits of the function sleep. It holds the time that sleep has yet to wait, and the
// number of lines that sleep has yet to log.
var pending struct {
	sync.Mutex
	owed  time.Duration
	begun int
}

// sleep waits for the duration at the start of the line, multiplied by $BENCH_SLOW if that is set. It
// combines short durations into one wait of at least 1 ms, and logs how many lines each wait covers.
func sleep(_ context.Context, line string, emit func(string)) error {
	emit(line)
	text, _, _ := strings.Cut(line, " ")
	each, err := time.ParseDuration(text)
	if err != nil {
		return err
	}
	pending.Lock()
	defer pending.Unlock()
	pending.begun++
	pending.owed += each * slowness
	if pending.owed < time.Millisecond {
		return nil
	}
	err = appendToLog(fmt.Sprintln(pending.begun))
	start := time.Now()
	time.Sleep(pending.owed)
	pending.owed -= time.Since(start)
	pending.begun = 0
	return err
}

var slowness = func() time.Duration {
	n, _ := strconv.Atoi(os.Getenv("BENCH_SLOW"))
	return time.Duration(max(n, 1))
}()

// sleepAndCount sleeps like sleep, and counts the lines.
func sleepAndCount(ctx context.Context, line string, emit func(string, int64)) error {
	return sleep(ctx, line, func(string) { emit("lines", 1) })
}

// thousands emits the values that are multiples of 1,000. It fails if a value is not a number.
func thousands(_ context.Context, row struct{ Value string }, emit func(string)) error {
	n, err := strconv.Atoi(row.Value[1:])
	if n%1000 == 0 && err == nil {
		emit(row.Value)
	}
	return err
}

func nothing(context.Context, *worker.Input[[]byte], func([]byte)) error { return nil }

// clock emits the current time, in nanoseconds since 1970.
func clock(_ context.Context, _ []byte, emit func(string)) error {
	emit(strconv.FormatInt(time.Now().UnixNano(), 10))
	return nil
}

func main() {
	cli.Main(worker.Keyed("words", words, add), worker.Map("sha", sha), worker.Map("task", task),
		worker.Batch("nothing", nothing), worker.Map("clock", clock),
		worker.Map("sleep", sleep), worker.Map("thousands", thousands), worker.Keyed("sleep-and-count", sleepAndCount, add))
}
