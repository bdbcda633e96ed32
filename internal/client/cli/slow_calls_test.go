package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// rendezvousPythonModule is Python code for testing concurrent calls. The calls for the records r and w open the two
// ends of a named pipe, so they return only if both run at the same time.
const rendezvousPythonModule = `import asyncio
def plain(line):
    with open("calls", "a") as log:
        log.write("x")
    if line in "rw":
        open("gate", line).close()
    return line
async def waits(line):
    return await asyncio.get_running_loop().run_in_executor(None, plain, line)
def flaky(line):
    with open("calls", "a") as log:
        log.write(line)
    if line == "a":
        raise ValueError()
`

func TestFunctionCalls_SlowCallDoesNotBlockOthers(t *testing.T) {
	fast := strings.Repeat("0\n", 60)
	input := fast + "r\nw\n" + fast + fast
	w := newWorkspace(t, map[string]string{
		"in.txt": input, "f.py": rendezvousPythonModule,
		"f.sh": "printf x >>calls; case $1 in r) : <gate;; w) : >gate;; esac; echo $1\n",
	})
	w.makeFIFO("gate")
	for step, header := range map[string]string{
		"--python f.py:plain": "line\n", "--python f.py:plain --threads": "line\n", "--python f.py:waits": "line\n",
		"--each-line --retries 0 --command 'sh f.sh'": "",
	} {
		w.writeFile("calls", "")
		w.want(w.runLine("run -j 2 --format lines in.txt "+step), 0, header+input)
		w.wantFileContentOrAbsent("calls", strings.Repeat("x", len(input)/2))
	}
}

func TestFunctionCalls_OthersRunDuringBackoff(t *testing.T) {
	longtest.SkipCostly(t)
	w := newWorkspace(t, map[string]string{"f.py": rendezvousPythonModule, "f.sh": "printf $1 >>calls; test $1 != a\n"})
	for _, step := range []string{"--python f.py:flaky", "--command 'sh f.sh'"} {
		w.writeFile("calls", "")
		got := w.runLine(fmt.Sprintf("run -j 1 --retries 3 --max-bad 1 %s ::: a b", step))
		w.want(got, 0, "", "3 retries", "1 record ran more than once")
		if calls := w.readFile("calls"); len(calls) != 5 || strings.Trim(calls, "a") != "b" || calls[4] != 'a' {
			t.Errorf("%s: the calls are %q, want one for b among four for a", step, calls)
		}
	}
}
