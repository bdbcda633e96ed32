package cli

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// A worker keeps its data root open, so replacing the folder between two starts gives the workers different folders at
// the same path, without any mount.
func TestCluster_FailsIfWorkersSeeDifferentFiles(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"shared.txt": "a\n"}).startCluster()
	data := filepath.Join(t.TempDir(), "data")
	for _, name := range []string{"n1", "n2"} {
		_ = os.Rename(data, data+".old")
		files := map[string]string{
			"names/" + name + ".txt": "a\n", "sizes/a.txt": strings.Repeat("a\n", int(name[1]-'0')), "contents/a.txt": name + "\n",
			"only-" + name + "/a.txt": "a\n", "copies/a.txt": "a\n", "copies/b.txt": "b\n", "copies/c.txt": "c\n",
		}
		for i := range 12 {
			files[fmt.Sprintf("last/%02d.txt", i)] = "a\n"
		}
		files["last/11.txt"] = name[1:] + "\n"
		files["middle/a.txt"] = strings.Repeat("a\n", 50_000) + name + strings.Repeat("a\n", 50_000)
		for path, text := range files {
			must.OK(t, os.MkdirAll(filepath.Dir(filepath.Join(data, path)), 0o700))
			must.OK(t, os.WriteFile(filepath.Join(data, path), []byte(text), 0o600))
		}
		c.startWorker(name, "--host", name, "--label", "site="+name, "--data-root", data)
	}
	if got := c.runClient("workers"); !strings.Contains(got.stderr, data+" is a different folder on n1 and n2") {
		t.Errorf("millrace workers: %+v", got)
	}
	submit := func(args ...string) commandResult {
		return c.runClient(append([]string{"submit", "--wait", "--quiet"}, args...)...)
	}

	for _, args := range [][]string{
		{countRowsQuery, data + "/names/"},
		{countRowsQuery, data + "/sizes/*.txt"},
		{countRowsQuery, data + "/contents/a.txt"},
		{countRowsQuery, data + "/last"},
		{countRowsQuery, data + "/middle"},
		{countRowsQuery, data + "/only-n1"},
		{countRowsQuery, data + "/only-n2"},
		{countRowsQuery, data + "/names", "--incremental", "--key", "k"},
		{"FROM '" + data + "/names/*.txt'"},
		{"FROM input, t", "shared.txt", "--table", "t=" + data + "/sizes/a.txt"},
		{"--command", "cat {}", data + "/names"},
		{"SELECT 1 v", "-o", data + "/out/"},
		{"FROM input", data + "/copies", "--follow", "--explain"},
	} {
		c.want(submit(args...), 1, "", "n1 and n2", data, "--label")
	}

	wantNoMessage := func(want string, args ...string) {
		t.Helper()
		if got := submit(args...); got.exitStatus != 0 || got.stdout != want || got.stderr != "" {
			t.Errorf("%q: %+v", args, got)
		}
	}
	wantNoMessage("n\n3\n", countRowsQuery, data+"/copies", "--batch", "1")
	wantNoMessage("n\n3\n", countRowsQuery, data+"/copies", "--incremental", "--key", "copies")
	wantNoMessage("n\n1\n", countRowsQuery, data+"/sizes", "--label", "site=n1")
	wantNoMessage("n\n2\n", countRowsQuery, data+"/sizes", "--label", "site=n2")
	wantNoMessage("n\n2\n", countRowsQuery, data+"/sizes", "--upload")
	wantNoMessage("n\n1\n", countRowsQuery, "shared.txt")
	wantNoMessage("a "+data+"/scratch\n", "--command", "echo {} "+data+"/scratch", ":::", "a")
	wantNoMessage("", "FROM input", data+"/copies", "-o", "copied/")
	if names := c.listFolder("copied"); len(names) != 2 { // one part and _SUCCESS
		t.Errorf("the output has %q", names)
	}
	for site, want := range map[string]string{"n1": "a\n", "n2": "a\na\n"} {
		c.writeFile("job.yaml", "{source: {files: ['"+data+"/sizes']}, stages: [{command: cat, worker_labels: {site: "+site+"}}]}")
		wantNoMessage(want, "job.yaml")
	}

	// The copies have different times. Three invocations wait for each other, so both hosts must read them.
	meeting := filepath.Join(c.dir, "meeting")
	must.OK(t, os.Mkdir(meeting, 0o700))
	wantNoMessage("a\nb\nc\n", data+"/copies", "--batch", "1", "--shell", "--command",
		"cd "+meeting+"; touch {/}; until [ -e a.txt -a -e b.txt -a -e c.txt ]; do sleep 0.05; done; cat {}")
	for _, site := range []string{"n1", "n2"} { // neither host mistakes its copy of a table for a changed one
		c.writeFile("job.yaml", "{source: {records: [x]}, tables: {t: '"+data+"/copies/b.txt'}, "+
			"stages: [{command: cat, worker_labels: {site: "+site+"}}, {sql: 'SELECT t.line FROM input, t'}]}")
		wantNoMessage("line\nb\n", "job.yaml")
	}

	c.mustStdout(c.runClient("workers", "cordon", "n1"))
	wantNoMessage("n\n2\n", countRowsQuery, data+"/sizes")
}

func TestCluster_ComparesNestedDataRoots(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, nil).startCluster()
	data := filepath.Join(t.TempDir(), "data")
	writeInput := func(folder, text string) {
		must.OK(t, os.MkdirAll(filepath.Join(data, folder), 0o700))
		must.OK(t, os.WriteFile(filepath.Join(data, folder, "a.txt"), []byte(text), 0o600))
	}
	writeInput("same", "a\n")
	writeInput("other", "a\n")
	c.startWorker("n1", "--host", "n1", "--data-root", data+"/same", "--data-root", data+"/other")
	must.OK(t, os.Rename(data+"/other", data+"/old"))
	writeInput("other", "b\n")
	c.startWorker("n2", "--host", "n2", "--data-root", data)

	c.want(c.runClient("submit", "--wait", "--quiet", countRowsQuery, data+"/other"), 1, "", "n1 and n2 have different files")
	c.want(c.runClient("submit", "--wait", "--quiet", "SELECT 1 v", "-o", data+"/other/out/"), 1, "", "a different folder on n1 and n2")
	c.mustStdout(c.runClient("submit", "--wait", "--quiet", "FROM input", data+"/same/a.txt", "-o", data+"/same/out/"))
	c.want(c.runClient("submit", "--wait", "--quiet", countRowsQuery, data+"/same/out"), 0, "n\n1\n")
}
