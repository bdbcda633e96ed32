// Package slurm starts a pool's workers as Slurm jobs, one worker in each allocation. It decides how sbatch,
// squeue and scancel are called, and how a worker's resources follow from its allocation. The nodes must see the
// binary and the pool's folder at the same paths as this process.
package slurm

import (
	"cmp"
	"context"
	_ "embed"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/millrace/millrace/internal/base/shellword"
	"github.com/millrace/millrace/internal/client/pool"
)

// sbatchCheckTimeout bounds the call of sbatch in Check.
const sbatchCheckTimeout = time.Minute

// Launcher calls Slurm's commands. It is also the pool's TokenStore.
type Launcher struct {
	pool.TokenFile
	executablePath string
	sbatchOptions  []string       // the user's arguments for sbatch
	jobNamePattern *regexp.Regexp // matches the names of the pool's workers, which are also their jobs' names
	logs           logFolder
}

// New returns a launcher for the pool with the given ID and private folder. The options must have passed Check.
func New(id, folder string, options []string) (*Launcher, error) {
	program, err := os.Executable()
	return &Launcher{
		TokenFile: pool.TokenFile(filepath.Join(folder, "token")), executablePath: program, sbatchOptions: options,
		jobNamePattern: regexp.MustCompile(`^` + regexp.QuoteMeta(id) + `-\w+$`), logs: logFolder(folder),
	}, err
}

// transientErrorPattern matches the errors of sbatch that can go away by themselves: nodes that are down, a full quota,
// or a busy controller.
var transientErrorPattern = regexp.MustCompile(`(?i)not available|unavailable|policy|unable to contact|timed out`)

// Check returns an error if no worker can be submitted with these arguments for sbatch. It submits nothing.
func Check(ctx context.Context, options []string, logger *slog.Logger) error {
	if err := checkOptions(options); err != nil {
		return err
	}
	for _, tool := range []string{"sbatch", "squeue", "scancel"} {
		if _, err := exec.LookPath(tool); err != nil {
			return fmt.Errorf("%s is not on the PATH: run this command on a login node of the Slurm cluster", tool)
		}
	}

	ctx, cancel := context.WithTimeout(ctx, sbatchCheckTimeout)
	defer cancel()
	switch err := sbatch(ctx, options, "--test-only", "--wrap=true"); {
	case err == nil:
	case transientErrorPattern.MatchString(err.Error()):
		logger.Warn("Slurm can't run a worker now", "error", err)
	default:
		return fmt.Errorf("%w; check the arguments after --", err)
	}
	return nil
}

// Start submits a job that runs the worker. Slurm refuses a job that excludes all suitable nodes. In that case
// Start retries, first excluding only the latest bad node, and then excluding none.
func (l *Launcher) Start(ctx context.Context, w pool.Worker) error {
	// The slice expression shortens [a b c] to [c], and [c] to [].
	for avoid := w.HostsToAvoid; ; avoid = avoid[max(len(avoid)-1, 1):] {
		err := sbatch(ctx, withExcludedNodes(l.sbatchOptions, avoid), "--job-name="+w.Name, "--wrap="+l.jobScript(w))
		if err == nil || len(avoid) == 0 || !nodeErrorPattern.MatchString(err.Error()) {
			return err
		}
	}
}

// nodeErrorPattern matches the errors of sbatch that are about nodes. After any other error, such as a timeout, the job
// may have been submitted.
var nodeErrorPattern = regexp.MustCompile(`(?i)node|processors requested|specification`)

//go:embed worker.sh
var workerScript string

// jobScript returns the shell commands of a worker's job. Slurm stores these commands, so they contain the token's
// path instead of the token.
func (l *Launcher) jobScript(w pool.Worker) string {
	args := append([]string{l.logs.path(w.Name), l.executablePath, "--token=" + string(l.TokenFile)}, w.Args...)
	return "set -- " + shellword.Quote(args...) + "\n" + workerScript
}

// List calls squeue once. It also keeps the workers' logs within their limits.
func (l *Launcher) List(ctx context.Context) ([]pool.Allocation, error) {
	text, err := runSlurmCommand(ctx, "squeue",
		"--user="+strconv.Itoa(os.Getuid()), "--all", "--states=all", "--noheader", "--sort=i", "--format=%i|%j|%T|%r")
	if err != nil {
		return nil, err
	}
	return l.parseAllocations(text), nil
}

// endedStates lists the Slurm states of a job that has ended. A state maps to true if Slurm itself ended the
// worker, in which case the worker's log doesn't give the reason.
var endedStates = map[string]bool{
	"COMPLETING": false, "COMPLETED": false, "FAILED": false, "SPECIAL_EXIT": false, "STAGE_OUT": false,
	"BOOT_FAIL": true, "CANCELLED": true, "DEADLINE": true, "NODE_FAIL": true, "OUT_OF_MEMORY": true,
	"PREEMPTED": true, "REVOKED": true, "TIMEOUT": true,
}

// parseAllocations builds the list of allocations from the output of squeue and from the workers' logs.
func (l *Launcher) parseAllocations(queue string) []pool.Allocation {
	var listed, forgotten []pool.Allocation
	isLive := map[string]bool{}
	for line := range strings.Lines(queue) {
		// The fields are the job's ID, name, state and reason; see the format in List.
		if f := strings.SplitN(strings.TrimSpace(line), "|", 4); len(f) == 4 && l.jobNamePattern.MatchString(f[1]) {
			a := l.toAllocation(f[0], f[1], f[2], f[3])
			listed = append(listed, a)
			isLive[a.WorkerName] = a.State != pool.Ended
		}
	}

	for _, worker := range l.logs.pruneLogs(isLive) {
		// A worker with a log but no line in the queue has ended. Some clusters drop an ended job from the queue
		// within seconds.
		if _, isListed := isLive[worker]; !isListed {
			forgotten = append(forgotten, pool.Allocation{WorkerName: worker, State: pool.Ended, Reason: l.logs.lastLine(worker)})
		}
	}
	return append(forgotten, listed...)
}

// toAllocation converts the fields of one line of squeue's output to an Allocation.
func (l *Launcher) toAllocation(id, worker, state, reason string) pool.Allocation {
	a := pool.Allocation{ID: id, WorkerName: worker, State: pool.Ended}
	switch bySlurm, hasEnded := endedStates[state]; {
	case state == "PENDING" && reason == "None":
		a.State = pool.Pending
	// A held job counts as pending. Slurm holds a job when its reservation ends, for example.
	case state == "PENDING", strings.HasSuffix(state, "_HOLD"):
		a.State = pool.Pending
		a.Reason = reason
	case !hasEnded:
		a.State = pool.Running
	case bySlurm:
		a.Reason = fmt.Sprintf("Slurm ended job %s as %s", id, state)
		a.WasRevoked = state == "CANCELLED" || state == "PREEMPTED"
	default:
		a.Reason = cmp.Or(l.logs.lastLine(worker),
			fmt.Sprintf("job %s wrote no log: if the nodes can't write to %s, set XDG_STATE_HOME to a shared folder", id, l.logs))
	}

	// While a job is COMPLETING, Slurm doesn't yet show how it ended.
	if state == "COMPLETING" {
		a.State = pool.Ending
	}
	return a
}

// Cancel cancels a job if it is still pending.
func (l *Launcher) Cancel(ctx context.Context, a pool.Allocation) error {
	_, err := runSlurmCommand(ctx, "scancel", "--state=PENDING", a.ID)
	if err != nil && strings.Contains(err.Error(), "Invalid job id") { // the job has already ended
		return nil
	}
	return err
}

// sbatch submits a job on one node. The user's options come last, after --wrap. In that position sbatch rejects a
// stray word among the options, instead of running the word as a script.
func sbatch(ctx context.Context, options []string, args ...string) error {
	fixed := []string{"--nodes=1", "--no-requeue", "--output=/dev/null", "--error=/dev/null"}
	_, err := runSlurmCommand(ctx, "sbatch", slices.Concat(fixed, args, options)...)
	return err
}

// runSlurmCommand runs one of Slurm's commands, and returns its output.
func runSlurmCommand(ctx context.Context, tool string, args ...string) (string, error) {
	text, message, err := pool.RunCommand(ctx, filterEnvironment(os.Environ()), tool, args...)
	if err == nil {
		return text, nil
	}
	// Keep all lines, because a site's own explanation comes before Slurm's general message.
	oneLine := strings.NewReplacer(tool+": error: ", "", tool+": ", "", "\n", "; ").Replace(message)
	return "", fmt.Errorf("%s: %.800s", tool, cmp.Or(oneLine, err.Error()))
}
