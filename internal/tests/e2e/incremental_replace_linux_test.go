package e2e

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/storetest"
)

// The first run dead-letters b and c, and its retry adds b. The correction must remove b's row too, and c must no
// longer wait.
func TestIncremental_ReplaceDropsRetriedRowsAndDeadLetters(t *testing.T) {
	t.Parallel()
	needTool(t, "python3", "Python")
	for _, where := range []string{"local", "cluster"} {
		t.Run(where, func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{"in/1.txt": "a\nb\nc\n", "f.py": "import os\ndef f(x):\n  assert x not in open(os.environ['BAD']).read()\n  return x\n"})
			start, at := []string{"run"}, []string{"--store", "state"}
			if where == "cluster" {
				w.newCluster(1)
				start, at = []string{"submit", "--wait"}, nil
			}
			job := append(strings.Fields("--incremental --python f.py:f --retries 0 --max-bad 9 --output-format lines --env"), "BAD="+w.path("bad"))
			run := func(flags ...string) runResult {
				return w.run(slices.Concat(start, at, job, flags, []string{w.path("in"), "-o", w.path("out") + "/"})...)
			}
			retry := append([]string{"retry", "first"}, at...)
			w.write("bad", "bc")
			run("--name", "first")
			w.write("in/2.txt", "d\n")
			run()
			w.write("bad", "c")
			w.run(retry...)
			w.wantOutputLines("out", "a b d")

			w.write("in/1.txt", "x\ny\n")
			w.wantSuccess(run("--if-changed", "replace"), "")
			w.wantOutputLines("out", "d x y")
			if got := run(); got.status != 0 || strings.Contains(got.stderr, "retry") {
				t.Errorf("records still wait: %+v", got)
			}
			w.write("bad", "")
			w.wantFailure(w.run(retry...), "has since written to the same output")
			w.wantOutputLines("out", "d x y")
		})
	}
}

// A correction is killed before each of its writes to the store and to the output in turn.
func TestIncremental_ReplaceSurvivesKillAtEachWrite(t *testing.T) {
	t.Parallel()
	server := storetest.NewBucket(t, "s3").Server
	for _, toBucket := range []bool{false, true} {
		steps := []string{"/state-"}
		if toBucket {
			steps = []string{"out/", "/state-"}
		}
		for _, text := range steps {
			for n, killed := 1, true; killed && !t.Failed(); n++ {
				killed = false // ends the loop if -run leaves this step out
				t.Run(fmt.Sprint(toBucket, text, n), func(t *testing.T) {
					w, b, out := newLongEnv(t, map[string]string{"in/a": "a\n", "in/b": "b\n"}), server.NewBucket(t), "out/"
					if w.extraEnv = b.Env(); toBucket {
						out = b.URL(out)
					}
					args := []string{"run", "--incremental", "--if-changed", "replace", "--store", b.URL("state"), "--command", "cat", "in", "-o", out}
					w.wantSuccess(w.run(args...), "")
					w.write("in/c", "c\n")
					w.wantSuccess(w.run(args...), "")
					w.write("in/a", "xx\n")
					killed = w.killAtRequest(b, args, text, n)
					w.write("in/b", "yy\n")
					w.wantSuccess(w.run(args...), "")
					for _, key := range b.Keys("out/") {
						w.write(key, b.Get(key))
					}
					w.wantOutputLines("out", "c xx yy")
				})
			}
		}
	}
}
