package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/client/embedded"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// stepLimitFiles has scripts that succeed or fail depending on the limits of the step that runs them.
var stepLimitFiles = map[string]string{
	"one.txt": "a\n", "four.txt": "a\nb\nc\nd\n",
	// This script fails if another invocation holds the lock.
	"alone.sh": `cd "$(dirname "$0")" && mkdir lock && sleep 0.05 && rmdir lock && echo "$1"`,
	// This script ends only if four invocations overlap.
	"meet.sh": `cd "$(dirname "$0")"; touch "met.$1"; until [ "$(ls met.* | wc -l)" -eq 4 ]; do sleep 0.02; done; echo "$1"`,
	// This script logs each invocation in the file $1, and fails until it has run $2 times.
	"tries.sh": `cd "$(dirname "$0")"; echo x >>"$1"; [ "$(wc -l <"$1")" -ge "$2" ] && echo "$3"`,
}

// runLocallyAndOnCluster runs a test twice: with `run`, and with `submit` on two workers. The test receives a function
// that starts a job with the given flags. The word DIR in these flags stands for the workspace's folder.
func runLocallyAndOnCluster(t *testing.T, test func(w *workspace, start func(flags string) commandResult)) {
	skipWithoutSQL(t)
	t.Parallel()
	for _, command := range []string{"run", "submit --wait"} {
		t.Run(command, func(t *testing.T) {
			w := newWorkspace(t, stepLimitFiles)
			if command != "run" {
				c := w.startCluster()
				c.startWorker("w1")
				c.startWorker("w2")
				w.extraEnv = c.clientCommand().Env
			}
			test(w, func(flags string) commandResult {
				args := w.splitArgs(command + " " + flags)
				for i, arg := range args {
					args[i] = strings.ReplaceAll(arg, "DIR", "'"+w.dir+"'")
				}
				return w.run("", args...)
			})
		})
	}
}

func TestStepLimits_ApplyToEachStepSeparately(t *testing.T) {
	longtest.SkipCostly(t)
	runLocallyAndOnCluster(t, func(w *workspace, start func(string) commandResult) {
		w.want(start("four.txt --each-line -j 1 --command 'sh DIR/alone.sh' --command 'sh DIR/meet.sh' -j 4"), 0, "a\nb\nc\nd\n")

		w.mustStdout(start("four.txt --each-line --shell --command 'echo {} >{out}' -j 4 --command 'sh DIR/alone.sh {}' -j 1"))

		// If both steps shared one rate limit, the second step would wait for an hour.
		w.want(start("one.txt --rate 1/h --command cat --command cat"), 0, "a\n")
		w.want(start("four.txt --each-line --command echo --command echo --rate 1/h --sql 'SELECT count(*) FROM input' --deadline 1s"), 1, "", "deadline")

		w.want(start("one.txt --each-line --command 'sh DIR/tries.sh first 3' --retries 2 --command 'sh DIR/tries.sh second 9' --retries 1"), 1, "")
		w.wantFileContentOrAbsent("first", "x\nx\nx\n")
		w.wantFileContentOrAbsent("second", "x\nx\n")

		w.want(start("one.txt --retries 0 --command cat --command 'sleep 600' --timeout 50ms"), 1, "", "step 2 ran longer than the 50ms")
		w.want(start("one.txt --each-line --command echo --timeout 1h --command 'sh -c \"sleep 600\"' --timeout 50ms"), 1, "", "longer than the 50ms")
	})
}

func TestStepLimits_ExtraSlotsServeOnlyTheirStep(t *testing.T) {
	skipWithoutSQL(t)
	cores := embedded.AvailableCores()
	w := newWorkspace(t, map[string]string{"in.txt": strings.Repeat("a\n", cores+4), "count.sh": `touch on.$$; sleep 0.2; most=$1; set -- on.*; rm on.$$; [ $# -le $most ]`})
	w.want(w.runLine(fmt.Sprintf("run in.txt --each-line --command echo -j %d --command 'sh count.sh %d'", cores+4, cores)), 0, "")
}

func TestStepLimits_KeepConcurrencyWhenSharingFile(t *testing.T) {
	w := newWorkspace(t, stepLimitFiles)
	w.want(w.runLine("run four.txt --each-line --shell --command 'sh meet.sh {} >{out}' -j 4 --command 'sh alone.sh {stem}' -j 1"), 0, "a\nb\nc\nd\n")
}

func TestRetry_ChangesLimitsOfOneStep(t *testing.T) {
	longtest.SkipCostly(t)
	runLocallyAndOnCluster(t, func(w *workspace, start func(string) commandResult) {
		w.want(start("one.txt --each-line --command 'sh DIR/tries.sh first 1' --command 'sh DIR/tries.sh second 4' --retries 0 -o out/"), 1, "")
		w.want(w.runLine("retry --retries 2"), 2, "", "step 2 has its own retries", "--step 2")
		w.want(w.runLine("retry --step 3 --retries 2"), 2, "", `no step "3"`)
		w.want(w.runLine("retry --step 2"), 2, "", "add one of these")
		w.mustStdout(w.runLine("retry --step 2 --retries 2 -j 3"))
		w.wantFileContentOrAbsent("first", "x\n")
		w.want(w.runLine("run --command cat out"), 0, "a\n")
	})
}

func TestRetry_SelectsStepsByNameOrNumber(t *testing.T) {
	w := newWorkspace(t, fileContents{"a.txt": "a\n", "add.sh": `echo "$(cat) ${V:-none}"; [ -e fixed ]`, "job.yaml": `
source: {files: [a.txt]}
stages: [{command: sh add.sh}, {command: sh add.sh, name: middle}, {command: sh add.sh}, {command: sh add.sh}]`})
	w.want(w.runLine("run job.yaml"), 1, "")
	w.want(w.runLine("retry --step other --env V=x"), 2, "", `no step "other"`)
	w.want(w.runLine("retry --step middle --env V=name"), 1, "")
	w.writeFile("fixed", "")
	w.want(w.runLine("retry --step 1,3 --env V=number"), 0, "a number name number none\n")
}

// When a retry plans a job again, it must keep the stages that the finished batches used. This holds even if the
// retry's new limits would normally lead to different stages.
func TestRetry_KeepsOriginalStagesDespiteNewLimits(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in.txt": "a\nb\n", "f.py": "import os\ndef f(line):\n    assert line == 'a' or 'OK' in os.environ\n    return line\n"})
	const job = "run in.txt --max-bad 1 --retries 0 --columns 'line VARCHAR' --python f.py:f --python f.py:f --env OK=1 "
	w.want(w.runLine(job+"-j 1 -o apart/"), 0, "")
	w.want(w.runLine("retry --step 1 -j 1 --env OK=1"), 0, "")
	w.want(w.runLine("run 'SELECT count(*) n FROM input' apart"), 0, "n\n2\n")

	w.want(w.runLine(job+"-o together/"), 0, "")
	w.want(w.runLine("retry --step 1 -j 1 --retries 1 --timeout 1h --env OK=1"), 0, "")
	w.want(w.runLine("run 'SELECT count(*) n FROM input' together"), 0, "n\n2\n")
}

func TestStepLimits_ApplyOrAreRejectedInSharedStage(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, stepLimitFiles)
	const stream = "run --follow - --each-line --command 'sh tries.sh first 2' --retries 1 --command 'sh tries.sh second 3' --retries 2 --rate 1000/s"
	w.want(w.run("a\n", w.splitArgs(stream)...), 0, "a\n")
	w.wantFileContentOrAbsent("first", "x\nx\n")

	w.want(w.runLine("run one.txt -o out --output-name {name} --command 'sh tries.sh third 1 {}' --command 'sh tries.sh fourth 9' --each-line --retries 2"), 1, "")
	w.wantFileContentOrAbsent("third", "x\n")
	w.wantFileContentOrAbsent("fourth", "x\nx\nx\n")

	w.want(w.run("a\n", w.splitArgs("run --follow - --command cat -j 1 --command cat")...), 1, "", "steps 1 and 2", "same concurrency")
	w.want(w.runLine("run one.txt --command cat --command cat --retries 1"), 1, "", "steps 1 and 2", "same retries")
	w.wantStdoutContains(w.runLine("run one.txt --explain -j 2 --retries 1 --command cat --rate 5/s --command cat --timeout 1m"), 0,
		"limits of step 1: concurrency 2, rate 5/s, retries 1\n", "limits of step 2: concurrency 2, retries 1, timeout 1m\n")
}

// resourceRetryFiles has a script and a function that succeed for the line "a", and otherwise only with two cores.
var resourceRetryFiles = map[string]string{
	"in.txt":   "a\nb\n",
	"cores.sh": `cd "$(dirname "$0")"; echo "$1" >>calls; [ "$1" = a ] || [ "$MILLRACE_CPUS" = 2 ] && echo "$1"`,
	"f.py": `import os
def f(batch):
    assert str(batch["line"][0]) == "a" or os.environ["MILLRACE_CPUS"] == "2"
    return {"line": batch["line"]}
def g(row): return row
`,
}

func TestRetry_ChangesMemoryAndCoresOfRemainingWork(t *testing.T) {
	runLocallyAndOnCluster(t, func(w *workspace, start func(string) commandResult) {
		for name, content := range resourceRetryFiles {
			w.writeFile(name, content)
		}
		const job = "in.txt --each-line --command 'sh DIR/cores.sh' --retries 0 "
		w.want(start(job+"-o out/"), 1, "")
		w.mustStdout(w.runLine("retry --cpus 2 --memory 64MiB"))
		w.want(w.runLine("run 'SELECT count(*) n FROM input' out"), 0, "n\n2\n")

		w.want(start(job+"--key k -o keyed/"), 1, "")
		w.mustStdout(start(job + "--key k -o keyed/ --cpus 2 --memory 64MiB"))
		w.want(w.runLine(`run "SELECT count(*) n FROM input WHERE line = 'a'" --format lines calls`), 0, "n\n2\n") // once in each job
	})
}

// With two cores or declared memory, a new job would divide these functions into other stages than the finished batches used.
func TestRetry_KeepsOriginalStagesDespiteNewResources(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, resourceRetryFiles)
	const job = "run in.txt --slots 2 --batch 1 --max-bad 1 --retries 0 --columns 'line VARCHAR' --python f.py:f --python-batches "
	w.want(w.runLine(job+"--python f.py:g -o out/"), 0, "")
	w.want(w.runLine("retry --step 2 --memory 256MiB"), 0, "")
	w.want(w.runLine("retry --memory 512MiB"), 2, "", "steps 1 and 2 have different values", "--step")
	w.want(w.runLine("retry --step 1,2 --memory 256MiB --cpus 2"), 0, "")
	w.want(w.runLine("run 'SELECT count(*) n FROM input' out"), 0, "n\n2\n")
}

func TestSpeculate_WarnsWhileLocalJobRuns(t *testing.T) {
	// The program ends once the warning is in the events file, so the warning must appear while the job is running.
	w := newWorkspace(t, fileContents{"wait.sh": "until grep -q speculation_needs_worker events; do sleep 0.05; done"})
	w.want(w.runLine("run --speculate --events events --command 'sh wait.sh' ::: x"), 0, "", "--speculate has no effect")
}
