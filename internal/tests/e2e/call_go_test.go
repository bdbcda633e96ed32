//go:build unix

package e2e

import (
	"bytes"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/tests/must"
)

// These tests call Go functions on real workers with the Go client.

// reverseBytes is the function "reverse". Some items make it misbehave.
func reverseBytes(_ context.Context, item []byte, emit func([]byte)) error {
	switch string(item) {
	case "error":
		return errors.New("it broke")
	case "panic":
		panic("struck")
	case "exit":
		os.Exit(3)
	}
	emit(reversed(item))
	return nil
}

func reversed(item []byte) []byte {
	item = bytes.Clone(item)
	slices.Reverse(item)
	return item
}

func (c *cluster) dialForCalls(addresses ...string) *api.Client {
	client := must.Get(api.Dial(strings.Join(append(addresses, c.serverAddress()), ",")))
	c.Cleanup(func() { client.Close() })
	return client
}

// checkReverse calls "reverse" with random items, and returns an error unless each gets its own value.
func checkReverse(ctx context.Context, client *api.Client, count int) error {
	items := make([][]byte, count)
	for i := range items {
		items[i] = append([]byte("\n\xff\x00"), rand.Text()...)
	}
	results, err := api.Call[[]byte, []byte](ctx, client, "reverse", items)
	for i, result := range results {
		if !bytes.Equal(result.Value, reversed(items[i])) {
			return fmt.Errorf("%q: got %q and the error %v", items[i], result.Value, result.Err)
		}
	}
	return err
}

// keepCalling makes calls from several goroutines until the test ends, and fails the test at any error. The function
// awaitProgress returns once calls that began after it have succeeded.
func (c *cluster) keepCalling(client *api.Client) (awaitProgress func()) {
	const callerCount = 4
	var callers sync.WaitGroup
	var finished atomic.Int64
	ctx, stop := context.WithCancel(context.Background())
	c.Cleanup(func() {
		stop()
		callers.Wait()
	})
	for range callerCount {
		callers.Go(func() {
			for ctx.Err() == nil {
				if err := checkReverse(ctx, client, 3); err != nil && ctx.Err() == nil {
					c.Errorf("a call has failed: %v", err)
				}
				finished.Add(1)
				time.Sleep(time.Millisecond) // leave the processor to the other tests
			}
		})
	}

	awaitProgress = func() {
		c.Helper()
		goal := finished.Load() + 5*callerCount
		c.eventually("calls succeed", func() bool { return finished.Load() >= goal })
	}
	awaitProgress()
	return awaitProgress
}

func TestCallGo_ReturnsBytesAndFailures(t *testing.T) {
	c, _ := newQuickEnv(t).newGatedCluster(1)
	client := c.dialForCalls()
	must.OK(t, checkReverse(t.Context(), client, 2500))

	got := must.Get(api.Call[string, string](t.Context(), client, "reverse", []string{"error", "mill", "panic"}))
	if api.CodeOf(got[0].Err) != api.Failed || !strings.Contains(got[0].Err.Error(), "it broke") || got[1].Value != "llim" {
		t.Errorf("got %+v", got)
	}
	if stack := api.AsError(got[2].Err).Failure.GetDetail(); !strings.Contains(stack, "reverseBytes") {
		t.Errorf("the panic has the stack %q", stack)
	}

	rows := must.Get(api.Call[keyValueRow, keyValueRow](t.Context(), client, "double", []keyValueRow{{"a\nb", 1<<53 + 1}}))
	if want := (keyValueRow{"a\nb", 1<<54 + 2}); rows[0].Value != want {
		t.Errorf("got %+v, want %+v", rows[0], want)
	}
	if _, err := api.Call[string, int](t.Context(), client, "count", []string{"a"}); api.CodeOf(err) != api.Invalid {
		t.Errorf("a keyed function: %v", err)
	}
}

func TestCallGo_ItemThatExitsProcessFailsAlone(t *testing.T) {
	c, _ := newParallelEnv(t, nil).newGatedCluster(0)
	c.startWorker("w1", "--slots", "2")
	c.awaitWorkerReady("w1")
	client := c.dialForCalls()
	awaitProgress := c.keepCalling(client)

	got := must.Get(api.Call[string, string](t.Context(), client, "reverse", []string{"ab", "exit", "cd"}))
	if got[0].Value != "ba" || got[2].Value != "dc" || !strings.Contains(fmt.Sprint(got[1].Err), "crashes the function") {
		t.Errorf("got %+v\n%s", got, c.logs())
	}
	awaitProgress()
}

func TestCallGo_SurvivesFailover(t *testing.T) {
	t.Parallel()
	for _, signal := range []syscall.Signal{syscall.SIGKILL, syscall.SIGTERM, syscall.SIGSTOP} {
		t.Run(signal.String(), func(t *testing.T) {
			p := newFailoverCluster(t, 1)
			awaitProgress := p.keepCalling(p.dialForCalls(p.standby.startupFields["listen"]))
			p.signal(p.coordinator.cmd, signal)
			p.awaitTakeover()
			awaitProgress()
			p.standby.kill()
			awaitProgress()
		})
	}
}

// The only worker is replaced. It finishes its running item, and its successor runs the one that it hadn't started.
func TestCallGo_SurvivesRollingDeploy(t *testing.T) {
	c, g := newParallelEnv(t, nil).newGatedCluster(1)
	client := c.dialForCalls()
	awaitProgress := c.keepCalling(client)
	lines := []string{"running", "waiting"}
	done := make(chan error, 1)
	go func() {
		results, err := api.Call[string, string](t.Context(), client, "wait", lines)
		if err == nil && (results[0].Value != lines[0] || results[1].Value != lines[1]) {
			err = fmt.Errorf("got %+v", results)
		}
		done <- err
	}()

	held := g.nextCall()
	c.signal(c.members["w1"].cmd, syscall.SIGTERM)
	c.eventually("w1 drains", func() bool { return c.workerState("w1") == "draining" })
	held.pass()
	c.awaitExit(c.members["w1"], 0)

	g.open()
	c.startWorker("w2")
	must.OK(t, <-done)
	g.wantEachRanOnce(lines)
	awaitProgress()
}

func TestCallGo_KeepsWorkerFromIdleExit(t *testing.T) {
	c, _ := newParallelEnv(t, nil).newGatedCluster(0)
	const idleTime = 3 * time.Second
	w1 := c.startWorker("w1", "--idle-exit", idleTime.String())
	c.waitForLog(w1, "attached")

	client := c.dialForCalls()
	ctx, cancel := context.WithTimeout(t.Context(), c.waitTimeout)
	defer cancel()
	for began := time.Now(); time.Since(began) < 2*idleTime; time.Sleep(100 * time.Millisecond) {
		must.OK(t, checkReverse(ctx, client, 1))
	}
	c.awaitExit(w1, 0, "--idle-exit")
}
