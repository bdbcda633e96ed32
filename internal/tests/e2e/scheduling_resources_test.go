package e2e

import (
	"fmt"
	"os"
	"os/exec"
	"slices"
	"strconv"
	"strings"
	"syscall"
	"testing"
)

// realPython returns the path of the actual Python interpreter. A version manager's wrapper script would not run
// in a sandbox.
func realPython(t *testing.T) string {
	t.Helper()
	path, err := exec.Command("python3", "-c", "import sys; print(sys.executable, end='')").Output()
	if err != nil {
		t.Skip("SKIPPED: python3 is missing")
	}
	return string(path)
}

func TestFunction_ReceivesThreadLimitsAndEnv(t *testing.T) {
	realPython(t)
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n", "f.py": `import millrace, os
def f(x): return " ".join([str(millrace.cpus())] + [os.environ[n] for n in ("NUMBA_NUM_THREADS", "MKL_NUM_THREADS", "KEY")])
`})
	w.extraEnv = append(w.extraEnv, "OMP_NUM_THREADS=")
	job := []string{"run", "-q", "--python", "f.py:f", "--env", "KEY=sesame", "--env", "MKL_NUM_THREADS=7", "--output-format", "lines", "a.txt"}
	w.wantSuccess(w.run(job...), "1 1 7 sesame\n")
	w.wantSuccess(w.run(append(job, "--cpus", "3")...), "3 3 7 sesame\n")
	if got := w.run(append(job, "--explain", "--events", "2")...); got.status != 0 || strings.Contains(got.stdout+got.stderr, "sesame") {
		t.Errorf("want an explanation without the value, got %+v", got)
	}
}

func TestScheduling_RefusesInvalidGPUAndRateFlags(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n"})
	w.extraEnv = append(w.extraEnv, "CUDA_VISIBLE_DEVICES=-1")
	for flags, want := range map[string]string{
		"--command cat --gpus 0.5":               "none was found",
		"--command cat --gpus 2 --gpu-devices 0": "this machine has 1",
		"--command cat --gpus 1.5":               "whole number",
		"--command cat --gpus NaN":               "--gpus",
		"--command cat --gpu-devices 0,0":        "different GPUs",
		"--command cat --rate 100":               "such as 100/s",
		"--command cat --rate 0/s":               "such as 100/s",
		"--sql FROM\tinput --rate 1/s":           "can only be used with programs",
	} {
		w.wantExit(w.run(strings.Split("run a.txt "+flags, " ")...), 2, "", want)
	}
}

// Each of the six processes waits until all six have started, so the job finishes only if they all run at once.
func TestScheduling_LocalRunUsesAllGPUs(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": strings.Repeat("a\n", 6)})
	w.extraEnv = append(w.extraEnv, "CUDA_VISIBLE_DEVICES=3,5,GPU-7", "GOMAXPROCS=2")
	w.wantSuccess(w.run("run", "-q", "--gpus", "0.5", "--batch", "1", "a.txt", "--shell", "--command",
		`echo $CUDA_VISIBLE_DEVICES >>seen; until [ $(wc -l <seen) -ge 6 ]; do sleep 0.01; done`), "")
	if got := fmt.Sprint(slices.Sorted(strings.FieldsSeq(w.read("seen")))); got != "[3 3 5 5 GPU-7 GPU-7]" {
		t.Errorf("the processes had the GPUs %s", got)
	}
}

func TestScheduling_StagesTakeTurnsOnOneGPU(t *testing.T) {
	realPython(t)
	w := newParallelEnv(t, map[string]string{"a.txt": "a\nb\nc\n", "f.py": `import fcntl, os
gpu = open(os.environ["CUDA_VISIBLE_DEVICES"], "a")
fcntl.flock(gpu, fcntl.LOCK_EX | fcntl.LOCK_NB)
print("load", file=gpu, flush=True)
def f(x): return (x if isinstance(x, str) else x["line"]) + "f"
`, "job.yaml": `source: {files: [a.txt]}
retries: 0
stages: [{command: cat, gpus: 1}, {command: cat, gpus: 0.5}, {python: "f.py:f", gpus: 1}, {python: "f.py:f", gpus: 1}]
`})
	w.wantSuccess(w.run("run", "-q", "--gpu-devices", "gpu", "--output-format", "lines", "job.yaml"), "aff\nbff\ncff\n")
	if got := w.read("gpu"); got != "load\nload\n" {
		t.Errorf("want one load per stage, got %q", got)
	}
}

func TestScheduling_LowRateDoesNotDelayFirstCall(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n", "b.txt": "b\n"})
	w.wantSuccess(w.run("run", "-q", "--rate", "1/h", "--command", "cat", "a.txt"), "a\n")
	w.wantFailure(w.run("run", "-q", "--rate", "1/h", "--deadline", "500ms", "--command", "true", "a.txt", "b.txt"), "did not finish within")
}

func TestScheduling_RateLimitSurvivesKilledWorker(t *testing.T) {
	python := realPython(t)
	w := newParallelEnv(t, map[string]string{"a.txt": strings.Repeat("a\n", 1400), "calls": ""})
	w.write("f.py", fmt.Sprintf("import time\nlog = open(%q, 'ab', 0)\ndef f(x): log.write(b'%%f\\n' %% time.monotonic())\n", w.path("calls")))
	c := w.newCluster(0)
	for _, name := range []string{"w1", "w2", "w3"} {
		c.startWorker(name, "--slots", "2", "--python-env", "py="+python)
		c.awaitWorkerReady(name)
	}
	id := c.submitAsync("--rate", "100/s", "--python-env", "py", "--python", "f.py:f", "a.txt")
	c.eventually("300 calls are made", func() bool { return strings.Count(w.read("calls"), "\n") >= 300 })
	c.members["w1"].kill()
	c.awaitJobEnd(id, "done")
	var times []float64
	for text := range strings.FieldsSeq(w.read("calls")) {
		at, _ := strconv.ParseFloat(text, 64)
		times = append(times, at)
	}
	slices.Sort(times)
	var windows []int
	// Use only the first 250 calls as window starts, because later windows may extend past the job's end.
	for i, at := range times[:250] {
		end, _ := slices.BinarySearch(times, at+10)
		windows = append(windows, end-i)
	}
	t.Logf("%d to %d calls in 10 s", slices.Min(windows), slices.Max(windows))
	for i := 1050; i < len(times); i++ {
		if times[i]-times[i-1050] < 10 {
			t.Fatalf("call %d is the 1,051st within 10 s", i)
		}
	}
	if slices.Max(windows) < 900 {
		t.Error("the job doesn't reach its rate")
	}
}

func TestFunction_ProcessEndsWithItsStage(t *testing.T) {
	realPython(t)
	w := newParallelEnv(t, map[string]string{"a.txt": "a\n", "job.yaml": `source: {files: [a.txt]}
stages: [{python: "f.py:f", worker_labels: {role: first}}, {command: "true", worker_labels: {role: second}}]
`})
	w.write("f.py", fmt.Sprintf("import os\ndef f(x):\n    print(os.getpid(), end='', file=open(%q, 'w'))\n    return x\n", w.path("pid")))
	c := w.newCluster(0)
	c.startWorker("w1", "--label", "role=first", "--sandbox", "off")
	id := c.submitAsync("job.yaml")
	c.eventually("the second stage waits", func() bool { return strings.Contains(c.waitReasons(id), "role=second") })
	pid, _ := strconv.Atoi(w.read("pid"))
	c.eventually("the first stage's process ends", func() bool { return syscall.Kill(pid, 0) != nil })
	c.startWorker("w2", "--label", "role=second")
	c.awaitJobEnd(id, "done")
}

func TestSandbox_ExposesProgramGPUAndUserCache(t *testing.T) {
	if exec.Command("bwrap", "--unshare-pid", "--ro-bind", "/", "/", "true").Run() != nil {
		t.Skip("SKIPPED: bubblewrap doesn't work here")
	}
	w := newParallelEnv(t, map[string]string{
		"data/a.txt": "a\n",
		"tools/x.sh": "#!/bin/sh\necho $CUDA_VISIBLE_DEVICES >>~/.cache/model; cat ~/.cache/../*/model\n",
	})
	tool := w.path("tools/x.sh")
	if err := os.Chmod(tool, 0o755); err != nil {
		t.Fatal(err)
	}
	c := w.newCluster(0)
	c.startRestrictedWorker(c.binary, "w1", "--sandbox", "on", "--data-root", w.path("data"), "--allow-command", tool,
		"--cache-dir", w.path("cache"), "--gpu-devices", "7")
	c.awaitWorkerReady("w1")
	for _, run := range [][2]string{{"ann", "7\n"}, {"ann", "7\n7\n"}, {"bob", "7\n"}} {
		w.wantSuccess(c.submitAndWait("-q", "--user", run[0], "--gpus", "1", "--command", `"`+tool+`"`, "data/a.txt"), run[1])
	}
}
