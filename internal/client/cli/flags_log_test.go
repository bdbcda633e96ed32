package cli

import (
	"encoding/json"
	"strings"
	"syscall"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

func wantOnlyJSONLines(t *testing.T, text string) {
	t.Helper()
	for line := range strings.Lines(text) {
		if !json.Valid([]byte(line)) {
			t.Errorf("this line is not JSON: %s", line)
		}
	}
}

func TestLogFormatJSON_CoversStartupAndShutdown(t *testing.T) {
	w := newWorkspace(t, nil)
	start := func(args ...string) *harness.Process {
		cmd := w.newCommand(args...)
		cmd.Env = append(cmd.Env, "MILLRACE_LOG_FORMAT=json", "MILLRACE_MISSPELLED=1")
		p := harness.Start(w, cmd)
		defer time.AfterFunc(harness.HangTimeout, p.Kill).Stop()
		line, err := p.Stdout.ReadString('\n')
		must.OK(t, err, json.Unmarshal([]byte(line), &p.StartupValues))
		return p
	}
	coordinator := start("coordinator", "--listen", "127.0.0.1:0", "--probe-listen", "127.0.0.1:0")
	worker := start("worker", "--join", coordinator.StartupValues["gossip"], "--allow-command", "sh")

	for _, p := range []*harness.Process{worker, coordinator} {
		p.Signal(syscall.SIGTERM)
		p.Wait()
		wantOnlyJSONLines(t, p.Log.String())
	}
}

func TestLogFormatJSON_CoversFailedStart(t *testing.T) {
	w := newWorkspace(t, map[string]string{"broken.yaml": "no-such-setting: 1\n"})
	for _, c := range []struct{ args, env, wantError string }{
		{"coordinator --log-format json --pki missing", "", "millrace admin certs"},
		{"coordinator --no-such-flag", "json", "no-such-flag"},
		{"up kubernetes", "json", "needs --server"},
		{"coordinator --config broken.yaml", "json", "no-such-setting"},
		{"worker --token missing", "json", "expected a token"},
		{"worker --join 127.0.0.1:1 --data-root missing", "json", "missing"}, // fails in the child process
	} {
		cmd := w.newCommand(strings.Fields(c.args)...)
		cmd.Env = append(cmd.Env, "MILLRACE_LOG_FORMAT="+c.env)
		got := w.runToExit(cmd)
		w.want(got, exitUsage, "", `"level":"ERROR"`, c.wantError)
		wantOnlyJSONLines(t, got.stderr)
	}
}
