package cli

import (
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func (w *workspace) readFile(name string) string {
	w.Helper()
	data, err := os.ReadFile(filepath.Join(w.dir, name))
	if err != nil {
		w.Fatal(err)
	}
	return string(data)
}

func (w *workspace) wantFileContent(name, want string) {
	w.Helper()
	if got := w.readFile(name); got != want {
		w.Errorf("%s holds %q, want %q", name, got, want)
	}
}

func TestOutputFile_ExtensionSetsFormat(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"in/a.csv": "k,v\nx,1\n", "in/b.csv": "k,v\ny,2\n"})
	for name, start := range map[string]string{
		"o.parquet": "PAR1", "o.arrow": "ARROW1", "o.arrows": "\xff\xff\xff\xff", "o.csv": "k,v\n", "o.tsv": "k\tv\n",
		"o.json": `{"k":"x"`, "o.csv.gz": "\x1f\x8b", "o.jsonl.zst": "\x28\xb5\x2f\xfd",
	} {
		w.want(w.run("", "run", "--sql", "FROM batch", "in", "-o", name), 0, "", " to "+name+"\n")
		if got := w.readFile(name); !strings.HasPrefix(got, start) {
			t.Errorf("%s holds %q", name, got)
		}
		w.want(w.run("", "run", "--sql", "FROM input", name, "-o", "-"), 0, "k,v\nx,1\ny,2\n")
	}
	for _, name := range []string{"empty.parquet", "empty.arrow", "empty.csv"} {
		w.want(w.run("", "run", "--sql", "FROM input WHERE v > 2", "in", "-o", name), 0, "")
		w.want(w.run("", "run", "--sql", "FROM input", name), 0, "k,v\n")
	}
	w.want(w.run("", "run", "--command", "true", "--command-output", "arrow", "in", "-o", "no-columns.arrow"), 0, "")
	w.want(w.run("", "run", "--sql", "SELECT count(*) AS n FROM input", "no-columns.arrow"), 0, "n\n0\n")
}

func TestOutputFile_StoresProgramOutput(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a.txt": "{}\n", "old.csv/.keep": ""})
	w.want(w.run("", "run", "--command", "cat", "a.txt", "-o", "o.json"), 0, "", "wrote 3 B to o.json")
	w.wantFileContent("o.json", "{}\n")
	for _, name := range []string{"empty.gz", "empty.zst", "empty.parquet"} {
		w.want(w.run("", "run", "--command", "true", "a.txt", "-o", name), 0, "")
		if w.readFile(name) == "" {
			t.Errorf("%s has no header", name)
		}
	}
	for _, folder := range []string{"new.csv/", "old.csv"} {
		w.want(w.run("", "run", "--command", "cat", "a.txt", "--overwrite", "-o", folder), 0, "", "wrote 1 file")
	}
}

func TestOutputFile_NeverDestroysOtherData(t *testing.T) {
	w := newWorkspace(t, map[string]string{"d/a.txt": "a\n", "d/o.txt": "old\n"})
	for _, test := range []struct {
		args   string
		status int
		said   string
	}{
		{"cat d/a.txt -o d/o.txt", 1, "--overwrite"},
		{"cat **/*.txt -o d/o.txt --overwrite", 2, "also an input"},
		{"false d/a.txt -o d/o.txt --overwrite --retries 0", 1, "the job failed"},
		{"cat d/a.txt -o d/n.txt --follow", 2, "use a folder"},
		{"cat d/a.txt -o d/n.txt --output-name {name}", 2, "must be a folder"},
		{"cat d/a.txt -o d/n.json --events d/n.json", 2, "different files"},
		{"cat d/a.txt -o d/n.csv.xz", 2, ".gz or .zst"},
		{"cat d/a.txt -o d/n.parquet.gz", 2, "remove .gz"},
		{"cat d/a.txt -o d/no/n.txt", 1, "folder d/no"},
	} {
		w.want(w.run("", strings.Fields("run --command "+test.args)...), test.status, "", test.said)
	}
	if got := w.run("", "run", "--explain", "--command", "cat", "d/a.txt", "-o", "d/o.txt", "--overwrite"); got.exitStatus != 0 {
		t.Errorf("%+v", got)
	}
	w.wantFileContent("d/o.txt", "old\n")
	w.want(w.run("", "run", "--command", "cat", "d/a.txt", "-o", "d/o.txt", "--overwrite"), 0, "")
	w.wantFileContent("d/o.txt", "a\n")

	race := "echo other >'" + filepath.Join(w.dir, "d/race.txt") + "'"
	w.want(w.run("", "run", "--shell", "--command", race, "d/a.txt", "-o", "d/race.txt"), 1, "", "already exists")
	w.wantFileContent("d/race.txt", "other\n")
	if got := w.listFolder("d"); !slices.Equal(got, []string{"a.txt", "o.txt", "race.txt"}) {
		t.Errorf("the folder holds %v", got)
	}
}

func TestOutputFile_IsCompletedAfterFailedRun(t *testing.T) {
	w := newWorkspace(t, fourTextFiles)
	args := append([]string{"run", "--key", "k", "-o", "o.log"}, invocationLoggingArgs(w.dir)...)
	w.want(w.run("", args...), 1, "")
	w.writeFile("fixed", "")
	w.want(w.run("", args...), 0, "", "after 2 of 4 files")
	w.wantFileContent("o.log", "a\nb\nc d\ne\n")
}

func TestOutputFile_IsWrittenBySubmitAndResult(t *testing.T) {
	c := startClusterWithBooks(t)
	c.want(c.runClient("submit", "--command", "wc -w", "books", "-o", "a.csv"), 2, "", "--wait")
	c.want(c.runClient("submit", "--wait", "--command", "wc -w", "books", "-o", "a.csv"), 0, "")
	c.want(c.runClient("submit", "--wait", "--keep", "0", "--command", "wc -w", "books", "-o", "b.csv"), 0, "")
	id := c.submit("--command", "wc -w", "books")
	c.want(c.runClient("result", id, "-o", "c.csv"), 0, "")
	c.want(c.runClient("result", id, "-o", "c.csv"), 1, "", "--overwrite")
	c.want(c.runClient("result", id, "-o", "c.csv", "--overwrite"), 0, "")
	c.want(c.runClient("result", id, "-o", "c.parquet"), 1, "", "can't be written as parquet")
	c.want(c.runClient("result", id, "-o", "-"), 0, "3\n1\n3\n")
	for _, name := range []string{"a.csv", "b.csv", "c.csv"} {
		c.wantFileContent(name, "3\n1\n3\n")
	}
}
