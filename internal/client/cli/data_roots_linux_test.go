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
func TestCluster_WarnsOfDifferentFoldersWhereverJobNamesThem(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"shared.txt": "a\n"}).startCluster()
	data := filepath.Join(t.TempDir(), "data")
	file := data + "/a.csv"
	for _, name := range []string{"n1", "n2"} {
		_ = os.Rename(data, data+".old")
		must.OK(t, os.Mkdir(data, 0o700))
		must.OK(t, os.WriteFile(file, []byte("k,v\n1,2\n"), 0o600))
		c.startWorker(name, "--host", name, "--label", "site="+name, "--data-root", data)
	}
	c.runClient("workers", "cordon", "n1")

	difference := data + " is a different folder on n1 and n2"
	if got := c.runClient("workers"); !strings.Contains(got.stderr, difference) {
		t.Errorf("millrace workers: %+v", got)
	}
	for _, job := range []struct {
		warns bool
		args  []string
	}{
		{true, []string{"--sql", "FROM input", data + "/*.csv"}},
		{true, []string{"--sql", "FROM '" + file + "'"}},
		{true, []string{"--sql", "FROM input, t", "shared.txt", "--table", "t=" + file}},
		{true, []string{"--sql", "SELECT 1 v", "-o", data + "/out/"}},
		{true, []string{"--sql", "FROM input", file, "--follow", "--explain"}},
		{true, []string{"--sql", "FROM input, t", "shared.txt", "--table", "t=" + file, "--follow", "--explain"}},
		{true, []string{"--command", "cat " + file + " -", "shared.txt"}},
		{true, []string{"--command", "cat {}", ":::", file}},
		{false, []string{"--command", "echo {} " + data + "2 x" + data, ":::", "a"}},
		{false, []string{"--sql", "FROM input", "shared.txt"}},
		{false, []string{"--sql", "FROM input", file, "--label", "site=n2"}},
		{false, []string{"--sql", "FROM input", file, "--upload"}},
	} {
		got := c.runClient(append([]string{"submit", "--wait", "--quiet"}, job.args...)...)
		if got.exitStatus != 0 || strings.Contains(got.stdout+got.stderr, difference) != job.warns {
			t.Errorf("%q: %+v", job.args, got)
		}
	}
}
