package cli

import (
	"os/exec"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// The call for the first record blocks until the test has seen the second record's result. So the test passes only
// if results can arrive out of order.
func TestUnordered_EmitsResultsAsInvocationsFinish(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, map[string]string{
		"in.txt": "gate\n/dev/null\n",
		"run.sh": "cat $1; echo $1\n",
		"f.py":   "def f(path):\n    return open(path).read() + path\n",
	})
	w.makeFIFO("gate")
	c := w.startCluster()
	c.startWorker("w", "--slots", "2")
	program := []string{"--unordered", "-j", "2", "--format", "lines", "--each-line", "--command", "/bin/sh run.sh"}
	stream := w.newCommand(append([]string{"run", "--follow", "-"}, program...)...)
	stream.Stdin = strings.NewReader("gate\n/dev/null\n")
	for _, cmd := range []*exec.Cmd{
		w.newCommand(append([]string{"run", "in.txt"}, program...)...),
		c.clientCommand(append([]string{"submit", "--wait", "in.txt"}, program...)...),
		stream,
	} {
		w.want(w.runWithOutputHooks(cmd, func() {}, func() { w.unblockFIFO("gate") }), 0, "/dev/null\ngate\n")
	}
	const function = "run --unordered -j 2 --format lines --python f.py:f in.txt"
	w.want(w.runLine(function), 1, "", "--output-format json")
	cmd := w.newCommand(w.splitArgs(function + " --output-format json")...)
	w.want(w.runWithOutputHooks(cmd, func() {}, func() { w.unblockFIFO("gate") }), 0, `{"line":"/dev/null"}`+"\n"+`{"line":"gate"}`+"\n")
	w.want(w.runLine("run -k --command echo ::: a b"), 0, "a\nb\n")
}
