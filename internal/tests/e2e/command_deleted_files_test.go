package e2e

import (
	"strings"
	"testing"
)

func TestCommand_WarnsOnceAboutDeletedFiles(t *testing.T) {
	needTool(t, "python3", "Debian's python3")
	c := newParallelEnv(t, map[string]string{"helper.py": "", "train.sh": "echo weights >model-$1", "state": "old", "f.py": `import helper, os, tempfile
def save(name): open(os.path.expanduser(name), "w").write("new")
async def save_async(name): save(name)
def scratch(name): tempfile.mkstemp(); save(name)
`}).newCluster(0)
	c.startWorker("w", "--allow-command=*")
	for _, test := range []struct{ step, items, wantFile string }{
		{"--command=sh train.sh {}", "1 2", `"model-`},
		{"--python=f.py:save", "saved", `"saved"`},
		{"--python=f.py:save", "state --upload-file=state", `"state"`},
		{"--python=f.py:save", "~/a1 ~/a2", `"~/a`},
		{"--python=f.py:save_async", "~/b", `"~/b"`},
		{"--python=f.py:scratch", ".hidden", ""},
	} {
		got := c.run(append([]string{"submit", "--wait", "--upload", test.step, ":::"}, strings.Fields(test.items)...)...)
		wantWarnings := min(len(test.wantFile), 1)
		if got.status != 0 || strings.Count(got.stderr, "{out}") != wantWarnings || !strings.Contains(got.stderr, test.wantFile) {
			t.Errorf("%+v: got %+v", test, got)
		}
	}

	c.write("a.log", "a\n")
	id := c.submitAsync("--follow", "a.log", "--shell", "--command=cat; touch ~/streamed", "-o", "out/")
	c.eventually("a running stream warns", func() bool { return strings.Contains(c.run("logs", id).stdout, `"~/streamed"`) })
	c.run("cancel", id)
}
