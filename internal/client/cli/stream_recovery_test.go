package cli

import (
	"os/exec"
	"regexp"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestStream_RecoversFromBrokenPythonProcess(t *testing.T) {
	longtest.SkipCostly(t)
	if _, err := exec.LookPath("python3"); err != nil {
		t.Skip(err)
	}
	w := newWorkspace(t, fileContents{"f.py": `calls = 0
def f(line):
    global calls
    calls += 1
    if calls > 5: raise ConnectionError("the connection is gone")
    return line
`})
	const lines = "a\nb\nc\nd\ne\nf\ng\nh\n"
	want := regexp.MustCompile(`\w`).ReplaceAllString(lines, `{"line":"$0"}`)
	w.want(w.run(lines, w.splitArgs("run -j 1 --follow --format lines --python f.py:f -")...), 0, want)
}
