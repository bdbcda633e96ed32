package cli

import (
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
	longtest.Skip(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"shared.txt": "a\n"}).startCluster()
	data := filepath.Join(t.TempDir(), "data")
	for _, name := range []string{"n1", "n2"} {
		_ = os.Rename(data, data+".old")
		files := map[string]string{
			"names/" + name + ".txt": "a\n", "sizes/a.txt": strings.Repeat("a\n", int(name[1]-'0')), "contents/a.txt": name + "\n",
			"only-" + name + "/a.txt": "a\n", "copies/a.txt": "a\n", "copies/b.txt": "b\n", "copies/c.txt": "c\n",
		}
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

	c.mustStdout(c.runClient("workers", "cordon", "n1"))
	wantNoMessage("n\n2\n", countRowsQuery, data+"/sizes")
}
