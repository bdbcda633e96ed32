package cli

import (
	"os/exec"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestSuggestions_ShellOperatorsNeedShellOrQuotes(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for _, command := range []string{"echo {}; echo done", "cat <{} >out", "echo 'a'&&true", "echo $(basename {})"} {
		w.want(w.runProgram(command, ":::", "a"), 2, "", "add --shell", "quote")
	}
	w.want(w.runProgram(`echo \; '|' "\">"`, ":::", "a;"), 0, "; | \"> a;\n")
}

func TestSuggestions_CoverGNUParallelFlags(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for typed, hint := range map[string]string{
		"-0": "xargs -0", "-P4": "--concurrency", "--halt now": "--max-bad 0", "--pipe": "--batch", "-j 200%": "cores is -j", "-X": "xargs -d",
		"--batch-format frame": "pandas",
		"--timeout 3":          "3s", "--interval 1s": "--delay",
	} {
		w.want(w.runProgram("echo", strings.Fields(typed+" ::: a")...), 2, "", hint)
	}
	w.want(w.run("a\n", "run", "--command", "cat"), 2, "", "add - ")
}

func TestSuggestions_CoverDuckDBAndKubectlFlags(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, nil)
	for typed, hint := range map[string]string{
		"-c": "needs no flag", "-markdown": "no Markdown", "--output-format markdown": "no Markdown",
		"-o json": "--output-format", "-o r.md": "can't write .md", "--format json": "--output-format",
	} {
		w.want(w.run("", w.splitArgs("run 'SELECT 42' "+typed)...), 2, "", hint)
	}
	w.want(w.run("SELECT 42", "run"), 2, "", `"$(cat)"`)
	w.want(w.run("", "run", "COPY (SELECT 42) TO 'a.json' (ARRAY true)"), 2, "", "jq -s")
	w.want(w.run("", "run", "SELECT 42", "-o", "json/"), 0, "")
}

func TestSuggestions_CoverRemoteExecutionFlags(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for typed, hint := range map[string]string{
		"run -S a": "--ssh?", "run --sshloginfile f": "$(cat FILE)", "run --basefile f": "--upload-file",
		"run --trc f": "--output-name", "run --env A": `A="$A"`, "up ssh n[1-2]": "{1..4}",
		"up slurm --jobs 2": "--max N", "up slurm --walltime 1": "--time=", "up slurm --dry-run": "leave it out",
		"up pbs": "up script", "down": "Ctrl-C",
	} {
		w.want(w.run("", strings.Fields(typed)...), 2, "", hint)
	}
}

func TestSuggestions_CoverClusterManagerCommands(t *testing.T) {
	w := newInProcessWorkspace(t, nil)
	for typed, hint := range map[string]string{
		"cancel --all": "--live", "list -w": "millrace top", "whoami": "millrace login", "squeue": "millrace list",
		"submit --array 1-9": ":::", "submit --mem 1G": "--memory", "submit --dependency a": "millrace wait",
		"submit --keep-for 1h": "--keep?", "coordinator --keep 1h": "--keep-for?",
		"admin token list": "admin ban", "admin token revoke a": "admin ban", "workers list": "alone", "admin tokens": "did you mean token?",
	} {
		w.want(w.run("", strings.Fields(typed)...), 2, "", hint)
	}
}

func TestSuggestions_OfferUploadForFileMissingOnHost(t *testing.T) {
	for _, onHosts := range []bool{false, true} {
		r := &jobReporter{options: &reportOptions{runsOverSSH: onHosts}}
		hint := note.HostLacksFile.FindIn(r.failureHints(&pb.Job{Failure: &pb.Failure{Detail: "grep: ref.txt: No such file or directory"}})).GetText()
		if strings.Contains(hint, "--upload-file") != onHosts {
			t.Errorf("on hosts: %t, hint: %q", onHosts, hint)
		}
	}
}

func TestDryRun_PrintsCommandsWithoutRunningThem(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/a.txt": "", "in/it's $x.txt": ""})
	w.want(w.runProgram("rm {} ''", "--dry-run", "in/*.txt", "-o", "in/out/", "--store", "in/state"), 0, "rm in/a.txt ''\nrm 'in/it'\\''s $x.txt' ''\n")
	w.want(w.runProgram("nowhere -n", "--dry-run", "-o", "in/out.txt", ":::", "a b", ":::", "c"), 0, "nowhere -n 'a b' c\n")
	w.want(w.runProgram(`rm {} >"{stem}"`, "--dry-run", "--shell", "in/it*"), 0, `rm 'in/it'\''s $x.txt' >"it's \$x"`+"\n")
	w.want(w.runProgram("cat", "--dry-run", "in/a.txt"), 2, "", "--explain")
	if files := w.listFolder("in"); len(files) != 2 {
		t.Errorf("the files have changed: %q", files)
	}
}

func TestPython_AcceptsValueListsAndPipes(t *testing.T) {
	longtest.SkipCostly(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	w := newWorkspace(t, map[string]string{"f.py": "def size(x): return len(x)\ndef odd(x): yield int(x) % 2 == 1\n"})
	w.want(w.run("", "run", "--python", "f.py:size", ":::", `{"a":1}`, "", "007"), 0, "value\n7\n0\n3\n")
	w.want(w.run("", "run", "--python", "f.py:size", ":::", "a", ":::", "b"), 0, "value\n2\n")
	w.want(w.run("1\n2\n", "run", "--python", "f.py:odd"), 0, "value\ntrue\nfalse\n")
	got := w.run("x\n", "run", "--retries", "1", "--python", "f.py:odd")
	if w.want(got, 1, "", "; trying again"); strings.Contains(got.stderr, "%2F") {
		t.Errorf("an internal path is shown:\n%s", got.stderr)
	}
}

func TestRun_AnnouncesRepeatedInvocations(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a": ""})
	args := []string{"run", "--key", "k", "--retries", "1", "--command", "test -e", ":::", "a", "b"}
	w.want(w.run("", args...), 1, "", "status 1 (input: b); trying again")
	w.writeFile("b", "")
	w.want(w.run("", args...), 0, "", "1 failed invocation is tried again")
}

func TestSuggestions_CoverStreamEngineWindowSyntax(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.csv": "id,ts\n1,2026-01-01 00:00:00\n"})
	skipWithoutSQL(t)
	for query, hint := range map[string]string{
		"FROM TABLE(TUMBLE(TABLE input, DESCRIPTOR(ts), INTERVAL '1' MINUTE))": "time_bucket(",
		"SELECT count(*) FROM input GROUP BY window(ts, '1 minute', '10 s')":   "time_buckets(",
		"SELECT count(*) FROM input GROUP BY session_window(ts, '1 minute')":   "session_start(",
	} {
		w.wantFailureWithHint(hint, "--follow", "--dry-run", query, "a.csv")
	}
	w.want(w.run("a\n", "run", "--follow", "--command", "grep a", "-"), 0, "a\n", "--ok-exit 0,1")
}
