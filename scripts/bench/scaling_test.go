package main

import (
	"crypto/rand"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
	"github.com/millrace/millrace/internal/tests/sshhosts"
)

// TestMain lets the test binary act as the benchmark program.
func TestMain(m *testing.M) {
	if harness.IsRunningAsMillrace() {
		main()
		return
	}
	m.Run()
}

// A machine has its CPU controller in only one version of cgroups, so this test imitates both with plain files.
func TestCgroup_SupportsV1AndV2(t *testing.T) {
	for name, c := range map[string]struct{ given, written map[string]string }{
		"v1": {
			map[string]string{"cpu/g/cpu.stat": "nr_periods 9\nnr_throttled 7\n", "cpuacct/g/cpuacct.usage": "2000000000\n"},
			map[string]string{"cpu/g/cpu.cfs_quota_us": "5000", "cpu/g/cpu.cfs_period_us": "100000"},
		},
		"v2": {
			map[string]string{"cgroup.controllers": "cpu\n", "g/cpu.stat": "usage_usec 2000000\nnr_periods 9\nnr_throttled 7\n"},
			map[string]string{"g/cpu.max": "5000 100000", "cgroup.subtree_control": "+cpu"},
		},
	} {
		root := t.TempDir()
		for file, text := range c.given {
			harness.WriteFile(t, filepath.Join(root, file), text)
		}
		g := newCgroup(root, "g")
		must.OK(t, g.create(0.05))
		for file, want := range c.written {
			if got, err := os.ReadFile(filepath.Join(root, file)); string(got) != want {
				t.Errorf("%s: %s contains %q (%v), want %q", name, file, got, err, want)
			}
		}
		if got, err := g.readCPUUsage(); err != nil || got != (cpuUsage{2 * time.Second, 9, 7}) {
			t.Errorf("%s: the usage is %+v (%v)", name, got, err)
		}
	}
}

func TestScaling_ChoosesClusterSizesWithinCapacity(t *testing.T) {
	for _, c := range []struct {
		settings scalingSettings
		sizes    []int
		capacity int // 0 if the settings are refused
	}{
		{scalingSettings{coresPerWorker: 0.05}, []int{1, 2, 4, 8, 16}, 19},
		{scalingSettings{coresPerWorker: 0.1}, []int{1, 2, 4, 8, 16}, 0},
		{scalingSettings{coresPerWorker: 0.1, workerCounts: []int{1, 8}}, []int{1, 8}, 9},
		{scalingSettings{sshHosts: []string{"a", "b", "c"}}, []int{1, 2, 3}, 3},
		{scalingSettings{sshHosts: []string{"a"}, workerCounts: []int{2}}, []int{2}, 0},
	} {
		capacity, err := c.settings.maxConcurrentWorkers()
		if capacity != c.capacity || (err != nil) != (c.capacity == 0) || !slices.Equal(c.settings.clusterSizes(), c.sizes) {
			t.Errorf("%+v: got the sizes %v and a capacity of %d (%v)", c, c.settings.clusterSizes(), capacity, err)
		}
	}
}

func TestScaling_SpeedupAccountsForJobSize(t *testing.T) {
	p := scalingRun{recordCount: 1600, wallTime: 2 * time.Second}
	if got := p.speedupOver(scalingRun{recordCount: 100, wallTime: time.Second}); got != 8 {
		t.Errorf("16 times the records in twice the time is a speedup of %v, want 8", got)
	}
}

func TestScaling_WrongResultFailsRun(t *testing.T) {
	f := &scalingCluster{bench: &bench{prebuiltBinaries: map[string]string{"millrace": "echo"}}}
	if _, err := f.measureJob(t.Context(), verifiableJob{expectedOutput: "42\n"}); err == nil || !strings.Contains(err.Error(), "wrong answer") {
		t.Errorf("got %v, want a wrong answer", err)
	}
}

// TestScaling_BenchmarksRunAtTinySize runs the benchmarks with real processes. It builds Millrace unless
// MILLRACE_PROGRAM is set.
func TestScaling_BenchmarksRunAtTinySize(t *testing.T) {
	longtest.Skip(t)
	program := os.Getenv("MILLRACE_PROGRAM")
	if program == "" {
		program = filepath.Join(t.TempDir(), "millrace")
		_, err := runAndMeasure(exec.Command("go", "build", "-o", program, "../../cmd/millrace"))
		must.OK(t, err)
	}

	asProgram := harness.RunAsMillraceEnvVar + "=1"
	local := func(t *testing.T, args ...string) *exec.Cmd {
		return exec.Command("env", append([]string{asProgram, harness.TestBinaryPath(), "-millrace", program, "-folder", t.TempDir()}, args...)...)
	}
	t.Run("coordinator", func(t *testing.T) {
		expectMatchingLines(t, local(t, "-size", "0.01", "scale"), `^ +10 +20 +2020 `, 1)
	})
	t.Run("cgroups", func(t *testing.T) {
		probe := newCgroup(cgroupRoot, "millrace-test-"+rand.Text())
		defer probe.remove()
		if err := probe.create(0.3); err != nil {
			t.Skipf("SKIPPED: CPU quotas need root and writable cgroups: %v", err)
		}
		// The kernel counts periods only for processes that are subject to a quota.
		expectMatchingLines(t, local(t, "-size", "0.01", "-workers", "1,2", "-quota", "0.3", "-workloads", "python", "scaling"),
			`^python +[12] .* % +[1-9]\d* +\d+$`, 2)
	})

	t.Run("ssh", func(t *testing.T) {
		hosts := sshhosts.StartRateLimited(t, program, 2, "none")
		hosts.WriteExecutable("head", "bench", string(must.Get(os.ReadFile(harness.TestBinaryPath()))))
		expectMatchingLines(t, hosts.Command("head", asProgram, "./bench", "-millrace", "/run/bin/millrace",
			"-ssh", "n1,n2", "-folder", "/srv/bench", "-size", "0.01", "-runs", "1", "scaling"), `^\w+ +[12]( +[\d.]+){5}$`, 14)
	})
}

// expectMatchingLines checks that a command succeeds, and prints the given number of lines that match a pattern.
func expectMatchingLines(t *testing.T, cmd *exec.Cmd, pattern string, want int) {
	t.Helper()
	run, err := runAndMeasure(cmd)
	must.OK(t, err)
	t.Log(run.stdout)
	if got := len(regexp.MustCompile("(?m)"+pattern).FindAllString(run.stdout, -1)); got != want {
		t.Errorf("%d lines match %q, want %d", got, pattern, want)
	}
}
