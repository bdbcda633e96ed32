package slurm

import (
	"errors"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/client/pool"
)

// The tests with a real Slurm are in internal/tests/e2e.

func newLauncher(t *testing.T) *Launcher {
	l, err := New("p", t.TempDir(), nil)
	if err != nil {
		t.Fatal(err)
	}
	return l
}

// writeLog writes a worker's log, and sets its modification time, given in seconds.
func writeLog(t *testing.T, l *Launcher, worker, text string, changed int) {
	path := l.logs.path(worker)
	if err := errors.Join(os.WriteFile(path, []byte(text), 0o600), os.Chtimes(path, time.Time{}, time.Unix(int64(changed), 0))); err != nil {
		t.Fatal(err)
	}
}

func TestOptions_RejectsThoseThatBreakPool(t *testing.T) {
	for _, options := range []string{
		"--array=1-4", "--arr 1-4", "-a1", "-N2", "-N 2", "-vN2", "--nodes=1-2", "--nodes 10", "-N1 -N2", "-N",
		"-J x", "-c 2 -o log", "-QW", "--wait", "--wrap=ls", "--test", "-c1 : -c2", "--cluster=b",
	} {
		if checkOptions(strings.Fields(options)) == nil {
			t.Errorf("%s is accepted", options)
		}
	}
	for _, options := range []string{
		"", "-N1", "-N 1", "--nodes=1", "--nodes 1 -n 8", "-pall -Aastro", "--nodelist=n1", "--wait-all-nodes=1",
		"--exclusive -v", "--comment=-N2", "--time 5", "--nice -5", "-",
	} {
		if err := checkOptions(strings.Fields(options)); err != nil {
			t.Errorf("%s: %v", options, err)
		}
	}
}

func TestFilterEnvironment(t *testing.T) {
	for _, c := range []struct{ kept, dropped string }{
		{"PATH=/bin TMPDIR=/t SBATCH_ACCOUNT=a", "SQUEUE_PARTITION=p SCANCEL_INTERACTIVE=1 SBATCH_WAIT=1 MILLRACE_TOKEN=x"},
		{"SLURM_CONF=/c", "SLURM_JOB_ID=1 SLURM_JOB_END_TIME=1 SLURM_MEM_PER_NODE=1 TMPDIR=/t CUDA_VISIBLE_DEVICES=0"},
	} {
		if got := strings.Join(filterEnvironment(strings.Fields(c.dropped+" "+c.kept)), " "); got != c.kept {
			t.Errorf("got %s, want %s", got, c.kept)
		}
	}
}

func TestJobScript_SizesWorkerFromAllocation(t *testing.T) {
	if runtime.GOOS != "linux" {
		t.Skip("SKIPPED: the script is for Linux")
	}
	l := newLauncher(t)
	l.executablePath, l.TokenFile = "echo", "file"
	const plain = "--slots=4 --gpu-devices=none"
	for variables, want := range map[string]string{
		"QUEUE=NONE SLURM_MEM_PER_NODE=0 CUDA_VISIBLE_DEVICES=NoDevFiles":     plain,
		"QUEUE=60 SLURM_MEM_PER_CPU=1000":                                     "--until=1970-01-01T00:01:00Z --max-memory=2800MiB " + plain,
		"SLURM_JOB_END_TIME=120 SLURM_MEM_PER_NODE=80":                        "--until=1970-01-01T00:02:00Z --max-memory=64MiB " + plain,
		"SLURM_MEM_PER_GPU=500 SLURM_GPUS_ON_NODE=2 CUDA_VISIBLE_DEVICES=1,3": "--max-memory=700MiB --slots=4 --gpu-devices=1,3",
	} {
		const awkward = "--data-root=it's  $HOME `x`"
		cmd := exec.Command("sh", "-c", "squeue() { echo $QUEUE; }\n"+l.jobScript(pool.Worker{Name: "p-a", Args: []string{awkward}}))
		cmd.Env = append(strings.Fields(variables), "SLURM_CPUS_ON_NODE=4", "TZ=EST5", "PATH="+os.Getenv("PATH"))
		err := cmd.Run()
		if got := l.logs.lastLine("p-a"); err != nil || got != "worker "+want+" --token=file "+awkward {
			t.Errorf("%s: %s, %v", variables, got, err)
		}
	}
}

func TestJobScript_RepeatsNoFlag(t *testing.T) {
	l, args := newLauncher(t), []string{"--slots=2", "--gpu-devices=1", "--max-memory=1GiB"}
	l.executablePath, l.TokenFile = "echo", "file"
	cmd := exec.Command("sh", "-c", l.jobScript(pool.Worker{Name: "p-a", Args: args}))
	cmd.Env = []string{"SLURM_CPUS_ON_NODE=4", "SLURM_MEM_PER_NODE=80", "SLURM_JOB_END_TIME=0", "PATH=" + os.Getenv("PATH")}
	err := cmd.Run()
	if got := l.logs.lastLine("p-a"); err != nil || got != "worker --token=file "+strings.Join(args, " ") {
		t.Errorf("got %s, %v", got, err)
	}
}

func TestParseAllocations_SetsStatesAndReasons(t *testing.T) {
	l := newLauncher(t)
	writeLog(t, l, "p-old", "forgotten\n", 1)
	writeLog(t, l, "p-a", strings.Repeat("line\n", tailBytes)+"no such folder\n\n", 2)
	writeLog(t, l, "p-b", "all is well\n", 3)
	got := l.parseAllocations(`1|p-a|FAILED|NonZeroExitCode
2|p-b|OUT_OF_MEMORY|OutOfMemory
3|p-c|SUSPENDED|None
4|p-d|PENDING|ReqNodeNotAvail, Reserved for maintenance
5|p-e|PENDING|None
10|p-b|COMPLETING|None
11|p-h|PREEMPTED|None
6|p-2-f|PENDING|Priority
7|p-/../x|FAILED|None
8|a name with
two lines|PENDING|None
`)
	want := []pool.Allocation{
		{WorkerName: "p-old", State: pool.Ended, Reason: "forgotten"},
		{ID: "1", WorkerName: "p-a", State: pool.Ended, Reason: "no such folder"},
		{ID: "2", WorkerName: "p-b", State: pool.Ended, Reason: "Slurm ended job 2 as OUT_OF_MEMORY"},
		{ID: "3", WorkerName: "p-c", State: pool.Running},
		{ID: "4", WorkerName: "p-d", State: pool.Pending, Reason: "ReqNodeNotAvail, Reserved for maintenance"},
		{ID: "5", WorkerName: "p-e", State: pool.Pending},
		{ID: "10", WorkerName: "p-b", State: pool.Ending, Reason: "all is well"},
		{ID: "11", WorkerName: "p-h", State: pool.Ended, Reason: "Slurm ended job 11 as PREEMPTED", WasRevoked: true},
	}
	if !slices.Equal(got, want) {
		t.Errorf("got  %v\nwant %v", got, want)
	}
	if a := l.toAllocation("9", "p-g", "RESV_DEL_HOLD", "ReservationDeleted"); a.State != pool.Pending {
		t.Errorf("a held job: %+v", a)
	}
	if a := l.toAllocation("9", "p-g", "FAILED", "NonZeroExitCode"); !strings.Contains(a.Reason, "XDG_STATE_HOME") {
		t.Errorf("without a log: %q", a.Reason)
	}
}

func TestParseAllocations_BoundsLogs(t *testing.T) {
	l := newLauncher(t)
	writeLog(t, l, "p-quiet", "waiting\n", 1)
	writeLog(t, l, "p-loud", strings.Repeat("x", maxLogBytes+1), 1)
	for i := range maxEndedLogs + 5 {
		writeLog(t, l, fmt.Sprint("p-", i), "ended\n", 2+i)
	}
	list := l.parseAllocations("1|p-quiet|RUNNING|None\n2|p-loud|RUNNING|None\n")
	if left, _ := filepath.Glob(l.logs.path("*")); len(left) != maxEndedLogs+2 || list[0].WorkerName != "p-5" {
		t.Errorf("%d logs are left, from %s on", len(left), list[0].WorkerName)
	}
	if quiet, loud := l.logs.lastLine("p-quiet"), l.logs.lastLine("p-loud"); quiet != "waiting" || loud != "" {
		t.Errorf("the running workers' logs end with %q and %.10q", quiet, loud)
	}
}

func TestOptions_MergesExcludedNodes(t *testing.T) {
	t.Setenv("SBATCH_EXCLUDE", "")
	for options, last := range map[string]string{
		"-c2": "--exclude=a,b", "--exclusive": "--exclude=a,b", "-x n[1-3]": "--exclude=n[1-3],a,b", "-xn1 -c2": "--exclude=n1,a,b",
		"--exclude=n1 --exclude n2": "--exclude=n2,a,b", "--exclude=./file": "--exclude=./file",
	} {
		if got := withExcludedNodes(strings.Fields(options), []string{"a", "b"}); got[len(got)-1] != last {
			t.Errorf("%s becomes %q, which should end with %s", options, got, last)
		}
	}
}
