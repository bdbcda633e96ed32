package agent_test

import (
	"context"
	"errors"
	"log/slog"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"github.com/millrace/millrace/worker/agent"
)

func TestAgent_WarnsEveryMinuteWithoutCoordinator(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		warnings := make(lineChannel, 1000)
		_, w := startWorker(t, func(c *agent.Config) {
			c.Dial = func(string) (agent.Conn, error) { return nil, errors.New("dial tcp 10.1.0.1:7400: no route to host") }
			c.Logger = slog.New(slog.NewTextHandler(warnings, &slog.HandlerOptions{Level: slog.LevelWarn}))
		})

		// The clock is fake, so these sleeps take no time.
		for want, pause := range []time.Duration{59 * time.Second, 10 * time.Second, time.Minute} {
			time.Sleep(pause)
			if len(warnings) != want {
				t.Errorf("got %d warnings, want %d", len(warnings), want)
			}
		}

		w.cancel()
		if err := <-w.runResult; !errors.Is(err, context.Canceled) {
			t.Error(err)
		}
		close(warnings)
		if line := <-warnings; !strings.Contains(line, "10.1.0.1:7400") {
			t.Errorf("the warning %q doesn't name the address that failed", line)
		}
	})
}

// lineChannel receives the lines of a log.
type lineChannel chan string

func (c lineChannel) Write(line []byte) (int, error) {
	c <- string(line)
	return len(line), nil
}
