package cli

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
)

// failAboveLimitArgs are the flags of a job whose command logs each value in the file "ran", and fails for values above
// $OK.
var failAboveLimitArgs = []string{"-j", "1", "--shell", "--command", "echo {} >>ran; test {} -le $OK && echo {}", "-o", "out/"}

// wantInvocationsAndRows checks which values the job with failAboveLimitArgs has run, and which rows it has written.
func (w *workspace) wantInvocationsAndRows(invocations, rows string) {
	w.Helper()
	w.wantFileContentOrAbsent("ran", strings.ReplaceAll(invocations, " ", "\n")+"\n")
	var got []string
	parts, _ := filepath.Glob(filepath.Join(w.dir, "out/part*"))
	for _, part := range parts {
		text, _ := os.ReadFile(part)
		got = append(got, strings.Fields(string(text))...)
	}
	if slices.Sort(got); strings.Join(got, " ") != rows {
		w.Errorf("the output has %q, want %s", got, rows)
	}
}

func TestRetry_FailureKeepsSuccessfulInvocations(t *testing.T) {
	w := newWorkspace(t, nil)
	w.want(w.run("", append(runArgs(failAboveLimitArgs...), "--env", "OK=1", ":::", "1", "2", "3", "4")...), 1, "")
	w.want(w.run("", "retry", "--env", "OK=2", "--max-bad", "1"), 1, "", "the retry failed")
	w.wantInvocationsAndRows("1 2 3 4 2 3 4", "1")
	w.want(w.run("", "retry", "--env", "OK=4"), 0, "")
	w.wantInvocationsAndRows("1 2 3 4 2 3 4 3 4", "1 2 3 4")
}

func TestIncremental_AcceptsNewLimitsAndEnvVars(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/a.txt": "1\n2\n"})
	run := func(flags string) commandResult {
		return w.run("", append(runArgs(failAboveLimitArgs...), strings.Fields("--incremental --store s --each-line in "+flags)...)...)
	}
	w.want(run("--env OK=1 --max-bad 0"), 1, "")
	w.want(run("--env OK=2 --max-bad 1"), 0, "", "continuing")
	w.wantInvocationsAndRows("1 2 2", "1 2")
}

func TestKey_KilledRunWithZeroRetriesNeedsExplicitRetry(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": "1\n2\n3\n"})
	args := runArgs("--key=k", "--store=s", "--retries=0", "-j=1", "-o=out/", "--shell", "--command",
		"echo {} >>ran; test {} = 1 -o -e killed || { touch killed; kill -9 $PPID; }; echo {}", "--each-line", "a.txt")
	if w.newCommand(args...).Run() == nil {
		t.Fatal("the run was not killed")
	}
	w.want(w.run("", args...), 1, "", "forbids starting its invocations twice", "--store s to run the unfinished ones")
	w.wantInvocationsAndRows("1 2", "")
	w.want(w.run("", "retry", "--store=s"), 0, "")
	w.wantInvocationsAndRows("1 2 2 3", "1 2 3")
}
