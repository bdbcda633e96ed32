//go:build unix

package e2e

import (
	"encoding/json"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

const deployDir = "../../../deploy"

// needTool skips the test if long tests are off. It also skips the test if a tool is missing, and says how to
// install the tool.
func needTool(t *testing.T, name, from string) string {
	t.Helper()
	longtest.Skip(t)
	path, err := exec.LookPath(name)
	if err != nil {
		t.Skipf("SKIPPED: no %s here to check with; it is in %s", name, from)
	}
	return path
}

// Under systemd, a worker's stop timeout is longer than the time that the worker may take to drain.
func TestDeploy_StopTimeoutExceedsDrainTimeout(t *testing.T) {
	t.Parallel()
	worker := readDeployFile(t, "systemd/millrace-worker@.service")
	if !strings.Contains(worker, "KillSignal=SIGTERM") || !strings.Contains(worker, "TimeoutStopSec=75") {
		t.Error("the worker's unit does not leave 45 s to a drain of 30 s")
	}
}

// The worker's unit allows the system calls of both sandboxes, according to the groups of the installed systemd.
func TestDeploy_UnitAllowsSandboxSystemCalls(t *testing.T) {
	t.Parallel()
	analyze := needTool(t, "systemd-analyze", "Debian's systemd")
	membersByGroup := map[string][]string{}
	for group := range strings.SplitSeq(string(must.Get(exec.Command(analyze, "syscall-filter").Output())), "\n\n") {
		if names := strings.Fields(regexp.MustCompile(`#.*`).ReplaceAllString(group, "")); len(names) > 0 {
			membersByGroup[names[0]] = names[1:]
		}
	}

	unit := readDeployFile(t, "systemd/millrace-worker@.service")
	allowed := strings.Fields(regexp.MustCompile(`(?m)^SystemCallFilter=(.*)`).FindStringSubmatch(unit)[1])
	for i := 0; i < len(allowed); i++ {
		allowed = append(allowed, membersByGroup[allowed[i]]...)
	}

	for _, call := range strings.Fields(`landlock_create_ruleset landlock_add_rule landlock_restrict_self prctl capset
		clone3 close_range pidfd_open pidfd_send_signal unshare mount mount_setattr umount2 pivot_root openat2`) {
		if !slices.Contains(allowed, call) {
			t.Errorf("the unit blocks %s", call)
		}
	}
}

func readDeployFile(t *testing.T, name string) string {
	t.Helper()
	longtest.Skip(t)
	text, err := os.ReadFile(filepath.Join(deployDir, name))
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// Every environment variable and flag in deploy/ is a real setting.
func TestDeploy_FilesUseOnlyKnownSettings(t *testing.T) {
	w := newParallelEnv(t, nil)
	known := map[string]bool{"MILLRACE_SERVER": true}
	for _, command := range []string{"coordinator", "worker"} {
		var settings []struct{ Name string }
		got := w.run("config", command, "--json")
		if err := json.Unmarshal([]byte(got.stdout), &settings); err != nil || len(settings) == 0 {
			t.Fatalf("%v: %+v", err, got)
		}
		for _, s := range settings {
			known["MILLRACE_"+strings.ToUpper(strings.ReplaceAll(s.Name, "-", "_"))] = true
		}
	}
	variable := regexp.MustCompile(`\bMILLRACE_[A-Z_]+\b`)
	err := filepath.WalkDir(deployDir, func(path string, entry os.DirEntry, err error) error {
		if err != nil || entry.IsDir() {
			return err
		}
		text, err := os.ReadFile(path)
		for _, name := range variable.FindAllString(string(text), -1) {
			if !known[name] {
				t.Errorf("%s: %s is no setting", path, name)
			}
		}
		return err
	})
	if err != nil {
		t.Error(err)
	}
}
