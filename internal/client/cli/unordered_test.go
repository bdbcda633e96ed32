package cli

import (
	"os/exec"
	"strings"
	"testing"
)

// The call for the first record blocks until the test has seen the second record's result. So the test passes only
// if results can arrive out of order.
func TestUnorderedResultsComeAsInvocationsEnd(t *testing.T) {
	w := newWorld(t, map[string]string{
		"in.txt": "gate\n/dev/null\n",
		"run.sh": "cat $1; echo $1\n",
		"f.py":   "def f(path):\n    return open(path).read() + path\n",
	})
	w.fifo("gate")
	c := w.cluster()
	c.worker("w", "--slots", "2")
	program := []string{"--unordered", "-j", "2", "--format", "lines", "--each-line", "--command", "/bin/sh run.sh"}
	stream := w.command(append([]string{"run", "--follow", "-"}, program...)...)
	stream.Stdin = strings.NewReader("gate\n/dev/null\n")
	for _, cmd := range []*exec.Cmd{
		w.command(append([]string{"run", "in.txt"}, program...)...),
		c.client(append([]string{"submit", "--wait", "in.txt"}, program...)...),
		stream,
	} {
		w.want(w.afterFirstResult(cmd, func() {}, func() { w.release("gate") }), 0, "/dev/null\ngate\n")
	}
	const function = "run --unordered -j 2 --format lines --python f.py:f in.txt"
	w.want(w.line(function), 1, "", "--output-format json")
	cmd := w.command(w.words(function + " --output-format json")...)
	w.want(w.afterFirstResult(cmd, func() {}, func() { w.release("gate") }), 0, `{"line":"/dev/null"}`+"\n"+`{"line":"gate"}`+"\n")
	w.want(w.line("run -k --command echo ::: a b"), 0, "a\nb\n")
}
