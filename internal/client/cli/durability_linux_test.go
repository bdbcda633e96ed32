package cli

import (
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/must"
)

// runUnderStrace runs a command under strace with the given options, and returns its result and the trace.
func (w *workspace) runUnderStrace(options []string, args ...string) (commandResult, string) {
	w.Helper()
	if err := exec.Command("strace", "true").Run(); err != nil {
		w.Skipf("strace is not usable: %v", err)
	}
	log := filepath.Join(w.TempDir(), "trace")
	cmd := w.newCommand(args...)
	cmd.Path = must.Get(exec.LookPath("strace"))
	cmd.Args = slices.Concat([]string{"strace", "-f", "-qq", "-y", "-e", "signal=none", "-o", log}, options, []string{harness.TestBinaryPath()}, args)
	got := w.runToExit(cmd)
	return got, string(must.Get(os.ReadFile(log)))
}

// traceSyncs runs a command that must succeed, and lists its steps as in "sync draft; name out.csv; sync data; ".
// Each step has the last element of a path, and all temporary files are called "draft".
func (w *workspace) traceSyncs(args ...string) string {
	w.Helper()
	got, trace := w.runUnderStrace([]string{"-e", "trace=/^(fsync|linkat|renameat2?|mkdirat)$"}, args...)
	w.mustStdout(got)

	var steps strings.Builder
	for _, call := range regexp.MustCompile(`fsync\(\d+<([^>]*)>|at2?\(.*"([^"\n]*)"`).FindAllStringSubmatch(trace, -1) {
		name := filepath.Base(call[1] + call[2])
		isDraft := strings.HasPrefix(name, "#") || strings.HasPrefix(name, ".millrace-") && !strings.Contains(name, "undo")
		switch isSync := call[1] != ""; {
		case isSync && isDraft:
			steps.WriteString("sync draft; ")
		case isSync:
			steps.WriteString("sync " + name + "; ")
		case !isDraft:
			steps.WriteString("name " + name + "; ")
		}
	}
	return steps.String()
}

// wantSyncOrder checks that the steps from traceSyncs match the patterns in this order. Other steps may lie in between.
func (w *workspace) wantSyncOrder(steps string, patterns ...string) {
	w.Helper()
	if !regexp.MustCompile(strings.Join(patterns, "; .*") + "; ").MatchString(steps) {
		w.Errorf("want the steps %q in:\n%s", patterns, steps)
	}
}

func TestOutputFile_IsDurableBeforeSuccessIsRecorded(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in.txt": "1\n", "data/old.csv": "yesterday\n", "data/target.csv": "yesterday\n"})
	must.OK(t, os.Symlink("data/target.csv", filepath.Join(w.dir, "link.csv")))
	run := func(args ...string) string {
		return w.traceSyncs(append([]string{"run", "-q", "FROM input", "in.txt", "-o"}, args...)...)
	}
	const storeWrite = `name \S+`

	steps := run("data/old.csv", "--overwrite", "--key", "night")
	w.wantSyncOrder(steps, "name millrace", "sync state", "sync draft", "name old.csv", "sync data", storeWrite)
	w.wantSyncOrder(run("data/new.csv"), "sync draft", "name new.csv", "sync data")
	w.wantSyncOrder(run("link.csv", "--overwrite"), "sync draft", "name target.csv", "sync data")
	w.wantSyncOrder(run("data/sum.csv", "--incremental"), `name .millrace-undo-\w+`, "sync data", "name sum.csv", "sync data", storeWrite)
}

func TestOutputFile_FailsOnlyOnRealSyncErrors(t *testing.T) {
	skipWithoutSQL(t)
	// EACCES is the error for opening a folder of mode 733. It is injected, because root may open any folder.
	for fault, status := range map[string]int{
		"fsync:error=EIO": 1, "fsync:error=EINVAL": 0, "fsync:error=EOPNOTSUPP": 0, "openat:error=EACCES": 0,
	} {
		t.Run(fault, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"in.csv": "n\n1\n"})
			folder := t.TempDir() + "/"
			args := []string{"run", "-q", "--key", "night", "FROM input", "in.csv", "--overwrite", "-o", folder + "out.csv"}
			got, trace := w.runUnderStrace([]string{"-P", folder, "-e", "inject=" + fault}, args...)
			w.want(got, status, "")
			if !strings.Contains(trace, "INJECTED") {
				t.Errorf("the folder was not synced:\n%s", trace)
			}

			if status != 0 { // the journal must not have recorded success, so a second run restores a lost file
				must.OK(t, os.Remove(folder+"out.csv"))
				w.mustStdout(w.run("", args...))
			}
			if text, err := os.ReadFile(folder + "out.csv"); string(text) != "n\n1\n" {
				t.Errorf("the output contains %q: %v", text, err)
			}
		})
	}
}

func TestAdminCerts_KeysAreDurable(t *testing.T) {
	w := newWorkspace(t, map[string]string{"etc/other": ""})
	steps := w.traceSyncs("admin", "certs", "etc/new/pki/")
	w.wantSyncOrder(steps, "name new", "sync etc")
	w.wantSyncOrder(steps, "name pki", "sync new")
	for _, file := range must.Get(os.ReadDir(filepath.Join(w.dir, "etc/new/pki"))) {
		w.wantSyncOrder(steps, "sync draft; name "+file.Name(), "sync pki")
	}
}

func TestLogin_IsDurable(t *testing.T) {
	c := startTLSCluster(t)
	c.writeTokenFile("anna.token", "--role", "client", "--name", "anna")
	steps := c.traceSyncs("login", "anna.token")
	for _, file := range []string{"own.pem", "ca.crt", "coordinators", "server"} {
		c.wantSyncOrder(steps, "sync draft; name "+file, `sync login-\d+`, "name login", "sync millrace")
	}
	c.wantSyncOrder(c.traceSyncs("logout"), "sync millrace")
}

func TestReportsAndDeadLetters_AreDurable(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"data/in.csv": "a,b\n1,2\n3,4,5\n6,7\n"})
	steps := w.traceSyncs("run", "FROM input", "data/in.csv", "--max-bad", "1", "--dead-letters", "data/bad.json")
	w.wantSyncOrder(steps, "sync data", "sync bad.json")

	_, jobs, _ := strings.Cut(w.mustStdout(w.run("", "list")), "\n")
	id := strings.Fields(jobs)[0]
	w.wantSyncOrder(w.traceSyncs("dead", "export", id, "-o", "data/bad.csv"), "sync data", "sync bad.csv")
	w.wantSyncOrder(w.traceSyncs("report", id, "-o", "data/job.html"), "sync data", "sync job.html")
	w.mustStdout(w.run("", "report", id, "-o", os.DevNull))
}
