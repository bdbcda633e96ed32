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

func emitWords(_ context.Context, line string, emit func(string, int64)) error {
	for word := range strings.FieldsSeq(line) {
		emit(word, 1)
	}
	return nil
}

func add(a, b int64) int64 { return a + b }

// hashLine emits the result of twenty rounds of SHA-256 over a line.
func hashLine(_ context.Context, line []byte, emit func(string)) error {
	sum := sha256.Sum256(line)
	for range 19 {
		sum = sha256.Sum256(sum[:])
	}
	emit(hex.EncodeToString(sum[:]))
	return nil
}

// event is a record of the large JSON file.
type event struct {
	ID   uint32    `json:"id"`
	Time time.Time `json:"time"`
	Kind string    `json:"kind"`
	User struct {
		Name  string `json:"name"`
		IsNew bool   `json:"new"`
	} `json:"user"`
	Amount int64   `json:"amount"`
	Price  float64 `json:"price"`
	Note   string  `json:"note"`
}

func doubleAmount(_ context.Context, e event, emit func(event)) error {
	e.Amount *= 2
	emit(e)
	return nil
}

// visit is a row of the Parquet file of visits.
type visit struct {
	ID    int64     `json:"id"`
	Page  int64     `json:"page"`
	Score float64   `json:"score"`
	User  string    `json:"user"`
	Time  time.Time `json:"time"`
}

func doubleScore(_ context.Context, v visit, emit func(visit)) error {
	v.Score *= 2
	emit(v)
	return nil
}

// runLoggedTask waits for 20 ms, and logs when it begins and when it ends. Two input lines simulate faults: for
// "task kills" it exits the process, and for "task hangs" it never returns.
func runLoggedTask(_ context.Context, line string, emit func(string)) error {
	if err := logTaskEvent("begin", line); err != nil {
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
	return logTaskEvent("end", line)
}

// logTaskEvent logs that a task begins or ends, with the time.
func logTaskEvent(event, line string) error {
	return appendToTaskLog(fmt.Sprintf("%s %d %s\n", event, time.Now().UnixNano(), line))
}

// appendToTaskLog appends a line to the file $BENCH_TASK_LOG. It uses one write, so that the lines of
// several processes don't mix.
func appendToTaskLog(line string) error {
	file, err := os.OpenFile(os.Getenv("BENCH_TASK_LOG"), os.O_APPEND|os.O_CREATE|os.O_WRONLY, 0o600)
	if err != nil {
		return err
	}
	_, err = file.WriteString(line)
	return errors.Join(err, file.Close())
}

// pendingSleep accumulates the short waits of the function sleepForLine. It holds the time that sleepForLine has yet to
// wait, and the number of lines that sleepForLine has yet to log.
var pendingSleep struct {
	sync.Mutex
	duration      time.Duration
	unloggedLines int
}

// sleepForLine waits for the duration at the start of the line, multiplied by $BENCH_SLOW if that is set. It
// combines short durations into one wait of at least 1 ms, and logs how many lines each wait covers.
func sleepForLine(_ context.Context, line string, emit func(string)) error {
	emit(line)
	text, _, _ := strings.Cut(line, " ")
	each, err := time.ParseDuration(text)
	if err != nil {
		return err
	}

	pendingSleep.Lock()
	defer pendingSleep.Unlock()
	pendingSleep.unloggedLines++
	pendingSleep.duration += each * slowdownFactor
	if pendingSleep.duration < time.Millisecond {
		return nil
	}

	// Subtract the time that has really passed, so that oversleeping shortens the next wait.
	err = appendToTaskLog(fmt.Sprintln(pendingSleep.unloggedLines))
	start := time.Now()
	time.Sleep(pendingSleep.duration)
	pendingSleep.duration -= time.Since(start)
	pendingSleep.unloggedLines = 0
	return err
}

var slowdownFactor = func() time.Duration {
	n, _ := strconv.Atoi(os.Getenv("BENCH_SLOW"))
	return time.Duration(max(n, 1))
}()

// sleepAndCount sleeps like sleepForLine, and counts the lines.
func sleepAndCount(ctx context.Context, line string, emit func(string, int64)) error {
	return sleepForLine(ctx, line, func(string) { emit("lines", 1) })
}

// emitMultiplesOf1000 emits the values that are multiples of 1,000. It fails if a value is not a number.
func emitMultiplesOf1000(_ context.Context, row struct{ Value string }, emit func(string)) error {
	n, err := strconv.Atoi(row.Value[1:])
	if n%1000 == 0 && err == nil {
		emit(row.Value)
	}
	return err
}

func ignoreBatch(context.Context, *worker.Input[[]byte], func([]byte)) error { return nil }

// emitCurrentTime emits the current time, in nanoseconds since 1970.
func emitCurrentTime(_ context.Context, _ []byte, emit func(string)) error {
	emit(strconv.FormatInt(time.Now().UnixNano(), 10))
	return nil
}

// emitSquare emits the square of the number on a line.
func emitSquare(_ context.Context, line string, emit func(string)) error {
	n, err := strconv.Atoi(line)
	if err != nil {
		return err
	}
	emit(strconv.Itoa(n * n))
	return nil
}

func main() {
	cli.Main(worker.Keyed("words", emitWords, add), worker.Map("sha", hashLine), worker.Map("task", runLoggedTask),
		worker.Batch("nothing", ignoreBatch), worker.Map("clock", emitCurrentTime), worker.Map("square", emitSquare),
		worker.Map("events", doubleAmount), worker.Map("visits", doubleScore),
		worker.Map("sleep", sleepForLine), worker.Map("thousands", emitMultiplesOf1000), worker.Keyed("sleep-and-count", sleepAndCount, add))
}
