package e2e

import (
	"fmt"
	"os"
	"strings"
	"testing"
)

// newThreeHostCluster starts a cluster with a worker on each of the hosts n1, n2 and n3. Programs find the host in $HOST. The
// flags are those of n1.
func (w *testEnv) newThreeHostCluster(flags ...string) *cluster {
	w.Helper()
	c := w.newCluster(0)
	for _, host := range []string{"n1", "n2", "n3"} {
		w.extraEnv = append(w.extraEnv, "HOST="+host)
		c.startWorker(host, append(flags, "--host", host, "--sandbox", "off", "--allow-env", "HOST")...)
		c.awaitWorkerReady(host)
		flags = nil
	}
	return c
}

func TestRetry_BrokenHostFailsNoInvocation(t *testing.T) {
	c := newParallelEnv(t, nil).newThreeHostCluster()
	values := numberedLines("value", 40)
	lines := strings.Join(values, "\n") + "\n"
	c.write("values.txt", lines)
	const broken = "[ $HOST != n1 ] || exit 1; "
	for _, job := range [][]string{
		append([]string{"--command", broken + "echo {}", ":::"}, values...),
		{"--command", broken + "cat {}", "values.txt"},
		{"--command", broken + "cat", "--batch", "2", "values.txt"},
		{"--command", "cat", "--batch", "2", "--command", broken + "echo {}", "--each-line", "values.txt"},
	} {
		c.wantSuccess(c.submitAndWait(append([]string{"--shell"}, job...)...), lines)
	}
}

// An output that exists already proves nothing about the host that has skipped it.
func TestRetry_SkippedOutputsDoNotProveHostHealthy(t *testing.T) {
	c := newParallelEnv(t, nil).newThreeHostCluster()
	values := numberedLines("value", 30)
	for _, value := range values[:10] {
		c.write("out/"+value, value+"\n")
	}
	job := []string{"--shell", "--command", "[ $HOST != n1 ] && echo {}", "-o", "out", "--output-name", "{}", "--skip-existing", ":::"}
	c.wantSuccess(c.submitAndWait(append(job, values...)...), "")
	for _, value := range values {
		if got := c.read("out/" + value); got != value+"\n" {
			t.Errorf("the output of %s is %q", value, got)
		}
	}
}

// Every item is bad. Each runs at most twice, and the job stops early.
func TestRetry_JobThatFailsEverywhereStopsEarly(t *testing.T) {
	c := newParallelEnv(t, nil).newThreeHostCluster()
	command := "echo {} >>'" + c.path("ran") + "'; exit 3"
	c.wantFailure(c.submitAndWait(append([]string{"--shell", "--command", command, ":::"}, numberedLines("value", 2000)...)...), "no invocation succeeded")
	times := map[string]int{}
	for value := range strings.Lines(c.read("ran")) {
		times[value]++
		if times[value] > 2 {
			t.Errorf("%s ran %d times", value, times[value])
		}
	}
	if len(times) > 1000 {
		t.Errorf("%d values have run", len(times))
	}
}

// The program doesn't say why it fails, and the disk has room again once its {out} is removed.
func TestRetry_FullWorkerDiskFailsNoInvocation(t *testing.T) {
	w := newParallelEnv(t, nil)
	c := w.newThreeHostCluster("--temp-dir", w.mountSmallDisk("small", 1<<20))
	const files = 12
	for i := range files {
		size := 2 << 20
		// The host has a success before its disk fills.
		if i < 3 {
			size = 10
		}
		c.write(fmt.Sprintf("in/%02d.bin", i), strings.Repeat("x", size))
	}
	c.wantSuccess(c.submitAndWait("--shell", "--command", "cat {} >{out} 2>/dev/null", "in/*.bin", "-o", "out", "--output-name", "{stem}.copy"), "")
	for i := range files {
		if name := fmt.Sprintf("%02d", i); c.read("out/"+name+".copy") != c.read("in/"+name+".bin") {
			t.Errorf("the copy of %s differs", name)
		}
	}

	// While the disk stays full, the worker is under disk pressure, so all jobs avoid it.
	if os.WriteFile(c.path("small/filler"), make([]byte, 2<<20), 0o600) == nil {
		t.Fatal("the disk is not full")
	}
	c.eventually("n1 is under disk pressure", func() bool { return c.workerState("n1") == "disk_pressure" })
	c.wantSuccess(c.submitAndWait("--shell", "--command", "[ $HOST != n1 ] && echo {}", "--retries", "0", ":::", "a", "b", "c", "d"), "a\nb\nc\nd\n")
	if err := os.Remove(c.path("small/filler")); err != nil {
		t.Fatal(err)
	}
	c.awaitWorkerReady("n1")
	c.run("workers", "drain", "n1")
	c.awaitExit(c.members["n1"], 0)
}

func TestRetry_LostWorkersUseNoRetries(t *testing.T) {
	c, g := newGatedCluster(t, 0, "--lease", "10m")
	id := c.submitGatedJob("line", 1, "--retries", "1")
	for i := range 5 {
		name := fmt.Sprint("w", i)
		c.startWorker(name)
		g.nextCall()
		c.members[name].kill()
	}
	g.open()
	c.startWorker("last")
	c.wantNumberedResult(id, "line", 1)
}
