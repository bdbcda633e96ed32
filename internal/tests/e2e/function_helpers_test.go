//go:build unix

package e2e

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"net"
	"os"
	"strings"

	"github.com/millrace/millrace/cmd/cli"
	"github.com/millrace/millrace/worker"
)

// keyValueRow is a record of the tests' CSV files.
type keyValueRow struct {
	K string `json:"k"`
	V int64  `json:"v"`
}

type region struct {
	Region string `json:"region"`
}

// taggedRow has fields whose JSON differs from the values in their columns.
type taggedRow struct {
	Line   string `json:"line"`
	region `json:"place"`
	Bytes  []byte `json:"bytes"`
	Note   string `json:"note,omitempty"`
}

// emitTaggedRow fails for the line that the variable FAILING_LINE names.
func emitTaggedRow(_ context.Context, line string, emit func(taggedRow)) error {
	if line == os.Getenv("FAILING_LINE") {
		return errors.New("not yet")
	}
	emit(taggedRow{Line: line, region: region{"eu"}, Bytes: []byte("ab\xff")})
	return nil
}

// emitAfterGate emits each line after the test's gate has let it pass. It stops when its batch is cancelled.
func emitAfterGate(ctx context.Context, in *worker.Input[string], emit func(string)) error {
	for line := range in.All() {
		if err := waitAtGate(ctx, line); err != nil {
			return err
		}
		emit(line)
	}
	return nil
}

func waitAtGate(ctx context.Context, line string) error {
	conn, err := net.Dial("unix", os.Getenv("MILLRACE_TEST_GATE"))
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	// The gate knows a worker by the PID of its supervisor.
	if _, err := fmt.Fprintf(conn, "%d %s\n", os.Getppid(), line); err != nil {
		return err
	}
	switch answer, err := bufio.NewReader(conn).ReadString('\n'); {
	case ctx.Err() != nil:
		return ctx.Err()
	case err != nil:
		return err
	case answer != "pass\n":
		return errors.New(strings.TrimSpace(answer))
	}
	return nil
}

// runWithFunctions runs the command line with Go functions, some of which misbehave, and exits.
func runWithFunctions() {
	cli.Main(
		worker.Map("panics", func(_ context.Context, line string, emit func(string)) error {
			if strings.Contains(line, "boom") {
				panic("struck " + line)
			}
			emit(line)
			return nil
		}),
		worker.Batch("endless", func(ctx context.Context, in *worker.Input[string], _ func(string)) error {
			for line := range in.All() {
				if line == "stuck" {
					<-ctx.Done()
				}
			}
			return nil
		}),
		worker.Batch("ask", emitAfterGate),
		worker.Map("wait", func(ctx context.Context, line string, emit func(string)) error {
			emit(line)
			return waitAtGate(ctx, line)
		}),
		worker.Keyed("count", func(ctx context.Context, line string, emit func(string, int64)) error {
			emit("lines", 1)
			return waitAtGate(ctx, line)
		}, func(a, b int64) int64 { return a + b }),
		worker.Map("same", func(_ context.Context, line string, emit func(string)) error {
			emit(line)
			return nil
		}),
		worker.Map("reverse", reverseBytes),
		worker.Map("tagged", emitTaggedRow),
		worker.Map("deaf", func(context.Context, string, func(string)) error { select {} }),
		worker.Map("silent", func(context.Context, string, func(string)) error { return nil }),
		worker.Map("double", func(_ context.Context, r keyValueRow, emit func(keyValueRow)) error {
			emit(keyValueRow{r.K, 2 * r.V})
			return nil
		}),
	)
}
