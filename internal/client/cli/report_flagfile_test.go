package cli

import (
	"encoding/json"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/otheruser"
)

func TestFlagFile_NeverOverwritesOtherData(t *testing.T) {
	longtest.Skip(t)
	files := map[string]string{"a.csv": "x\n1\n2\n", "b.csv": "x\n3\n", "data.json": `{"file":"a"}` + "\n", "object.json": "{}\n", "in/empty.txt": ""}
	w := newWorkspace(t, files)
	if err := os.Symlink("in/empty.txt", filepath.Join(w.dir, "link")); err != nil {
		t.Fatal(err)
	}
	for _, flag := range []string{"--dead-letters", "--events"} {
		for args, refusal := range map[string]string{
			"a.csv b.csv":                   "a.csv already exists", // as the shell expands *.csv
			"data.json b.csv":               "data.json already exists",
			"object.json b.csv":             "object.json already exists",
			"a.csv a.csv":                   "also an input",
			"link in":                       "also an input",
			"in/new.txt in":                 "also an input",
			"n.txt b.csv -o ./n.txt":        "different files",
			"in/n b.csv -o in/ --overwrite": "in the output folder",
			"link b.csv -o in/":             "in the output folder",
			"/dev/fd/3 b.csv":               "is not open",
		} {
			w.want(w.run("", strings.Fields("run --command cat "+flag+" "+args)...), 2, "", refusal)
		}
	}
	w.want(w.run("", "run", "--command", "cat", "--dead-letters", "n.txt", "--events", "./n.txt", "b.csv"), 2, "", "different files")
	for name, content := range files {
		w.wantFileContent(name, content)
	}
	if left := append(w.listFolder("."), w.listFolder("in")...); slices.Contains(left, "n.txt") || slices.Contains(left, "new.txt") {
		t.Errorf("a refused command has left a file: %v", left)
	}
}

func TestFlagFile_NeverOverwritesRedirectedResult(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": "a\n"})
	run := func(args ...string) commandResult {
		result, err := os.Create(filepath.Join(w.dir, "result"))
		if err != nil {
			t.Fatal(err)
		}
		defer result.Close()
		cmd := w.newCommand(append([]string{"run", "--command", "cat", "a.txt"}, args...)...)
		cmd.Stdout = result
		return w.runToExit(cmd)
	}
	for _, flag := range []string{"--dead-letters", "--events"} {
		w.want(run(flag, "result"), 2, "", "is redirected to result")
	}
	w.want(run("--dead-letters", "/dev/stdout"), 0, "")
	w.wantFileContent("result", "a\n")
}

func TestFlagFile_ReplacesOnlyItsOwnOutput(t *testing.T) {
	w := newWorkspace(t, map[string]string{"1.txt": "good\n", "2.txt": "bad\n", "events": ""})
	run := func(deadLetters, events string, inputs ...string) commandResult {
		return w.run("", append([]string{"run", "--command", "grep good", "--retries", "0", "--max-bad", "1",
			"--dead-letters", deadLetters, "--events", events}, inputs...)...)
	}
	for range 2 {
		w.want(run("bad", "events", "?.txt"), 0, "good\n", "1 invocation failed")
	}
	const null = os.DevNull
	w.want(run("events", null, "?.txt"), 2, "", "doesn't hold dead letters")
	w.want(run(null, "bad", "?.txt"), 2, "", "doesn't hold events")
	w.want(run("bad", null, "bad"), 2, "", "also an input")
	w.want(run("bad", "events", "1.txt"), 0, "good\n")
	w.wantFileContent("bad", "")
}

func TestDeadExport_KeepsExistingFile(t *testing.T) {
	longtest.Skip(t)
	c := startClusterWithTwoBadLines(t)
	id := c.submitJobWithTwoBadLines()
	c.writePrivateFile("fixed.txt", "corrected by hand, and longer than the export\n")
	c.want(c.runClient("dead", "export", id, "-o", "fixed.txt"), 1, "", "another name, or add --overwrite, which deletes")
	c.wantFileContent("fixed.txt", "corrected by hand, and longer than the export\n")
	c.want(c.runClient("dead", "export", id, "-o", "fixed.txt", "--overwrite"), 0, "")
	c.wantFileContent("fixed.txt", c.runClient("dead", "export", id).stdout)
}

func TestFlagFile_MayBeStdoutUnlessResultIs(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": "a\n"})
	got := w.run("", "run", "--command", "cat", "a.txt", "--events", "-", "-o", os.DevNull)
	if got.exitStatus != 0 || !strings.HasPrefix(got.stdout, "{") || !strings.Contains(got.stdout, `"end"`) {
		t.Errorf("got %+v, want JSON with an end event", got)
	}
	for _, flag := range []string{"--dead-letters", "--events"} {
		if got := w.run("", "run", "--command", "cat", "a.txt", flag, "-"); got.exitStatus != 2 || !strings.Contains(got.stderr, "add -o FILE") {
			t.Errorf("%s - beside the result: got %+v, want a refusal", flag, got)
		}
		w.want(w.run("", "run", "--command", "cat", flag, "--json", "a.txt"), 2, "", "needs a file name")
	}
	if files := w.listFolder("."); slices.Contains(files, "-") || slices.Contains(files, "--json") {
		t.Errorf("a flag's value became a file: %v", files)
	}
}

func TestJSONOutput_FailureSummaryIsAloneOnStderr(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": "a\n"})
	for flags, status := range map[string]int{"": 1, "-q": 1, "-q --max-bad 1": 0} {
		got := w.run("", strings.Fields("run --json --retries 0 --command false a.txt "+flags)...)
		if got.exitStatus != status || !json.Valid([]byte(got.stderr)) {
			t.Errorf("with %q: got %+v, want status %d and only JSON", flags, got, status)
		}
	}
}

func TestFlagFile_IsPrivate(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in.txt": "a\n", "old": "", "planted": ""})
	path := func(name string) string { return filepath.Join(w.dir, name) }
	if err := os.Chmod(path("old"), 0o644); err != nil {
		t.Fatal(err)
	}
	w.want(w.run("", "run", "--command", "cat", "--events", "old", "in.txt"), 0, "a\n")
	w.want(w.run("", "report", w.readEvents("old").finalSummary().GetJob().GetId(), "-o", "new.html"), 0, "new.html\n")
	for _, name := range []string{"new.html", "old"} {
		if info, _ := os.Stat(path(name)); info.Mode() != 0o600 {
			t.Errorf("%s has mode %v", name, info.Mode())
		}
	}
	otheruser.Chown(t, path("planted"))
	w.want(w.run("", "run", "--command", "cat", "--events", "planted", "in.txt"), 2, "", "planted belongs to another user")
}
