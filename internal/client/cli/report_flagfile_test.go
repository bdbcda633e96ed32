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

func TestNoFlagOverwritesOtherData(t *testing.T) {
	longtest.Skip(t)
	files := map[string]string{"a.csv": "x\n1\n2\n", "b.csv": "x\n3\n", "data.json": `{"file":"a"}` + "\n", "object.json": "{}\n", "in/empty.txt": ""}
	w := newWorld(t, files)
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
		w.wantContent(name, content)
	}
	if left := append(w.list("."), w.list("in")...); slices.Contains(left, "n.txt") || slices.Contains(left, "new.txt") {
		t.Errorf("a refused command has left a file: %v", left)
	}
}

func TestNoFlagOverwritesARedirectedResult(t *testing.T) {
	w := newWorld(t, map[string]string{"a.txt": "a\n"})
	run := func(args ...string) outcome {
		result, err := os.Create(filepath.Join(w.dir, "result"))
		if err != nil {
			t.Fatal(err)
		}
		defer result.Close()
		cmd := w.command(append([]string{"run", "--command", "cat", "a.txt"}, args...)...)
		cmd.Stdout = result
		return w.finish(cmd)
	}
	for _, flag := range []string{"--dead-letters", "--events"} {
		w.want(run(flag, "result"), 2, "", "is redirected to result")
	}
	w.want(run("--dead-letters", "/dev/stdout"), 0, "")
	w.wantContent("result", "a\n")
}

func TestAFlagReplacesOnlyItsOwnOutput(t *testing.T) {
	w := newWorld(t, map[string]string{"1.txt": "good\n", "2.txt": "bad\n", "events": ""})
	run := func(deadLetters, events string, inputs ...string) outcome {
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
	w.wantContent("bad", "")
}

func TestDeadExportKeepsAnExistingFile(t *testing.T) {
	longtest.Skip(t)
	c := breaking(t)
	id := c.submitPicky()
	c.write("fixed.txt", "corrected by hand, and longer than the export\n")
	c.want(c.ask("dead", "export", id, "-o", "fixed.txt"), 1, "", "another name, or add --overwrite, which deletes")
	c.wantContent("fixed.txt", "corrected by hand, and longer than the export\n")
	c.want(c.ask("dead", "export", id, "-o", "fixed.txt", "--overwrite"), 0, "")
	c.wantContent("fixed.txt", c.ask("dead", "export", id).stdout)
}

func TestReportsOnStandardOutput(t *testing.T) {
	w := newWorld(t, map[string]string{"a.txt": "a\n"})
	got := w.run("", "run", "--command", "cat", "a.txt", "--events", "-", "-o", os.DevNull)
	if got.status != 0 || !strings.HasPrefix(got.stdout, "{") || !strings.Contains(got.stdout, `"end"`) {
		t.Errorf("got %+v, want JSON with an end event", got)
	}
	for _, flag := range []string{"--dead-letters", "--events"} {
		if got := w.run("", "run", "--command", "cat", "a.txt", flag, "-"); got.status != 2 || !strings.Contains(got.stderr, "add -o FILE") {
			t.Errorf("%s - beside the result: got %+v, want a refusal", flag, got)
		}
		w.want(w.run("", "run", "--command", "cat", flag, "--json", "a.txt"), 2, "", "needs a file name")
	}
	if files := w.list("."); slices.Contains(files, "-") || slices.Contains(files, "--json") {
		t.Errorf("a flag's value became a file: %v", files)
	}
}

func TestJSONSummaryOfAFailureIsAloneOnStandardError(t *testing.T) {
	w := newWorld(t, map[string]string{"a.txt": "a\n"})
	for flags, status := range map[string]int{"": 1, "-q": 1, "-q --max-bad 1": 0} {
		got := w.run("", strings.Fields("run --json --retries 0 --command false a.txt "+flags)...)
		if got.status != status || !json.Valid([]byte(got.stderr)) {
			t.Errorf("with %q: got %+v, want status %d and only JSON", flags, got, status)
		}
	}
}

func TestFlagFilesArePrivate(t *testing.T) {
	w := newWorld(t, map[string]string{"in.txt": "a\n", "old": "", "planted": ""})
	path := func(name string) string { return filepath.Join(w.dir, name) }
	if err := os.Chmod(path("old"), 0o644); err != nil {
		t.Fatal(err)
	}
	w.want(w.run("", "run", "--command", "cat", "--events", "old", "in.txt"), 0, "a\n")
	w.want(w.run("", "report", w.events("old").end().GetJob().GetId(), "-o", "new.html"), 0, "new.html\n")
	for _, name := range []string{"new.html", "old"} {
		if info, _ := os.Stat(path(name)); info.Mode() != 0o600 {
			t.Errorf("%s has mode %v", name, info.Mode())
		}
	}
	otheruser.Give(t, path("planted"))
	w.want(w.run("", "run", "--command", "cat", "--events", "planted", "in.txt"), 2, "", "planted belongs to another user")
}
