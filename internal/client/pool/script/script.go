// Package script makes a user's program the launcher of a pool. It decides how the program is called, and
// how its output is read. docs/reference/pools.md describes both for the program's author.
package script

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"

	"github.com/millrace/millrace/internal/client/pool"
)

// Launcher calls a script. It is also the pool's TokenStore.
type Launcher struct {
	pool.TokenFile
	scriptPath, executablePath string
	poolID, poolFolder         string
}

// New returns a launcher for the pool with the given ID and private folder.
func New(script, id, folder string) (*Launcher, error) {
	if _, err := exec.LookPath(script); err != nil {
		return nil, fmt.Errorf("the launcher can't be run: %w; name an executable file, as in ./launcher", err)
	}
	program, err := os.Executable()
	return &Launcher{pool.TokenFile(filepath.Join(folder, "token")), script, program, id, folder}, err
}

// Start calls `SCRIPT start NAME COMMAND…`.
func (l *Launcher) Start(ctx context.Context, w pool.Worker) error {
	args := slices.Concat([]string{"start", w.Name, l.executablePath, "worker", "--token=" + string(l.TokenFile)}, w.Args)
	_, err := l.runScript(ctx, w.HostsToAvoid, args...)
	return err
}

// List calls `SCRIPT list`.
func (l *Launcher) List(ctx context.Context) ([]pool.Allocation, error) {
	text, err := l.runScript(ctx, nil, "list")
	if err != nil {
		return nil, err
	}
	return parseList(text, l.poolID)
}

// Cancel calls `SCRIPT cancel ID`.
func (l *Launcher) Cancel(ctx context.Context, a pool.Allocation) error {
	_, err := l.runScript(ctx, nil, "cancel", a.ID)
	return err
}

var statesByName = map[string]pool.AllocationState{"pending": pool.Pending, "running": pool.Running, "ended": pool.Ended}

// parseList parses the output of `SCRIPT list`. It skips jobs that don't belong to this pool, so that the pool
// never cancels them.
func parseList(text, id string) (list []pool.Allocation, err error) {
	for line := range strings.Lines(text) {
		words := strings.Fields(line)
		if len(words) == 0 {
			continue
		}

		state := pool.Pending
		known := false
		if len(words) >= 3 {
			state, known = statesByName[words[2]]
		}
		if !known {
			return nil, fmt.Errorf("the launcher printed %.200q, but a line must be: ID NAME pending|running|ended [REASON]", strings.TrimSpace(line))
		}

		if strings.HasPrefix(words[1], id+"-") {
			list = append(list, pool.Allocation{ID: words[0], WorkerName: words[1], State: state, Reason: strings.Join(words[3:], " ")})
		}
	}
	return list, nil
}

// runScript runs the script, and returns its output. If the script fails, the error contains the last line of the
// script's standard error.
func (l *Launcher) runScript(ctx context.Context, avoid []string, args ...string) (string, error) {
	env := append(os.Environ(), "POOL_ID="+l.poolID, "POOL_FOLDER="+l.poolFolder,
		"POOL_TOKEN_FILE="+string(l.TokenFile), "POOL_BAD_HOSTS="+strings.Join(avoid, " "))
	text, message, err := pool.RunCommand(ctx, env, l.scriptPath, args...)
	// A start may leave the worker running in the background, where it keeps the script's output pipes open.
	leftWorkerRunning := errors.Is(err, exec.ErrWaitDelay) && args[0] == "start"
	if err == nil || leftWorkerRunning {
		return text, nil
	}

	lastLine := message[strings.LastIndexByte(message, '\n')+1:]
	return "", fmt.Errorf("%s %s: %s", l.scriptPath, args[0], cmp.Or(lastLine, err.Error()))
}
