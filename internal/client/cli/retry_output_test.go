//go:build unix

package cli

import (
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/storetest"
)

// newRetryingRunner prepares a job, and returns a function that runs or continues it. The job's program fails on each
// value that is listed in the file "broken". If a value is listed with a slash in front, as in /a, the program skips
// that value instead.
func (w *workspace) newRetryingRunner(flags string) func(broken string, status int, inStderr ...string) {
	for _, v := range []string{"a", "b", "c"} {
		w.writeFile(v+".in", v+"\n")
	}
	w.writeFile("rows.sh", `while read v; do grep -q /$v broken && continue; grep -q $v broken && exit 3; echo "{\"k\":\"$v\",\"v\":\"$v\"}"; done`)
	w.writeFile("job.yaml", "source: {files: ['?.in'], format: lines}\nlimits: {max_bad: 9}\nretries: 0\n"+
		"stages: [{command: sh rows.sh, columns: 'k VARCHAR, v VARCHAR', command_options: {output_format: json}}]\n")
	args := w.splitArgs("run job.yaml --output-format json " + flags)
	return func(broken string, status int, inStderr ...string) {
		w.Helper()
		w.writeFile("broken", broken)
		got := w.run("", args...)
		if w.want(got, status, "", inStderr...); broken != "" && !strings.Contains(flags, "--store") {
			args = w.suggestedRetryArgs(got)
		}
	}
}

// runJobWritingRow runs a separate job that writes a single row.
func (w *workspace) runJobWritingRow(k, v, flags string) {
	w.Helper()
	w.want(w.run("", w.splitArgs(fmt.Sprintf(`run "SELECT '%s' k, '%s' v" --output-format json %s`, k, v, flags))...), 0, "")
}

func (w *workspace) wantConcatenatedValues(output, want string) {
	w.Helper()
	w.want(w.run("", "run", "SELECT string_agg(v, '' ORDER BY v) v FROM input", output), 0, "v\n"+want+"\n")
}

func TestRetryOutput_RepairsItsFolder(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const keyed, incremental, byK = "--store s --key k ", "--incremental --append ", " --partition-by k"
	for _, c := range []struct{ flags, layout, want string }{
		{keyed + "--overwrite", "", "abcy"},
		{"--overwrite --single", "", "abcy"},
		{"--append --output-name {stem}.jsonl", "", "abcxy"},
		{keyed + "--append", byK, "abcxy"},
		{"--overwrite-partitions", byK, "abcy"},
		{incremental, byK, "abcxy"},
	} {
		t.Run(c.flags, func(t *testing.T) {
			w, to := newInProcessWorkspace(t, nil), " -o out/"+c.layout
			run := w.newRetryingRunner(c.flags + to)
			w.runJobWritingRow("c", "x", to)
			run("bc", 0)
			w.runJobWritingRow("a", "y", to+" --append")
			run("c", 0)
			run("", 0)
			w.wantConcatenatedValues("out", c.want)
		})
	}
}

func TestRetryOutput_IsRejectedAfterLaterOverwrite(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const partitions = "--partition-by k --overwrite-partitions"
	for _, c := range []struct{ flags, broken, later, want string }{
		{"", "c", "--overwrite", "x"},
		{"--single", "c", "--overwrite", "x"},
		{"--append", "/a/bc", "--overwrite", "x"},
		{"--append --output-name {stem}.jsonl", "c", "--overwrite", "x"},
		{partitions, "a", partitions, "bx"},
		{partitions, "c", partitions, "abx"},
	} {
		t.Run(c.flags, func(t *testing.T) {
			w := newInProcessWorkspace(t, nil)
			run := w.newRetryingRunner("--store s --key k -o out/ " + c.flags)
			run(c.broken, 0)
			// With --keep 0, this job leaves no journal. Its only trace is in the output folder.
			w.runJobWritingRow("c", "x", "--keep 0 -o out/ "+c.later)
			run("", 1, "was moved or replaced")
			w.wantConcatenatedValues("out", c.want)
		})
	}
}

func TestRetryOutput_KeepsNewerPartitions(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	const to = "-o out/ --partition-by k --overwrite-partitions"
	for _, c := range []struct {
		later, says, want string
		status            int
	}{{"a", "is newer than this job", "wx", 1}, {"z", "", "abcx", 0}} {
		t.Run(c.later, func(t *testing.T) {
			w := newWorkspace(t, nil)
			w.runJobWritingRow("b", "w", to)
			run := w.newRetryingRunner("--max-bad 0 --store s --key k " + to)
			run("c", 1)
			w.runJobWritingRow(c.later, "x", to)
			run("", c.status, c.says)
			w.wantConcatenatedValues("out", c.want)
		})
	}
}

// After a retry, the test puts back the run's earlier journal. That simulates a retry that was killed right after
// its commit.
func TestRetryOutput_RepeatedCommitDuplicatesNothing(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	run := w.newRetryingRunner("-o out/")
	run("c", 0)
	state, saved := filepath.Join(w.dir, "state"), filepath.Join(w.dir, "saved")
	err := os.CopyFS(saved, os.DirFS(state))
	run("", 0)
	if err := errors.Join(err, os.RemoveAll(state), os.Rename(saved, state)); err != nil {
		t.Fatal(err)
	}
	run("", 0)
	w.wantConcatenatedValues("out", "abc")
}

func TestRetryOutput_ReplacesOnlyOwnFileWithStore(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	run := w.newRetryingRunner("--store s --key k -o out.jsonl")
	run("bc", 0)
	run("c", 0)
	w.wantConcatenatedValues("out.jsonl", "ab")
	w.runJobWritingRow("c", "x", "-o out.jsonl --overwrite")
	run("", 1, "--overwrite")
	w.wantConcatenatedValues("out.jsonl", "x")
}

func TestCommit_IsFinishedLaterIfBucketDeniesDelete(t *testing.T) {
	skipWithoutSQL(t)
	forEachBucketEmulator(t, func(w bucketWorkspace) {
		out := w.bucket.URL("out")
		denied := func(write func()) {
			w.bucket.SetFaultHook(func(r storetest.Request) (f storetest.Fault) {
				if r.Op == storetest.OpDelete && !strings.HasSuffix(r.Key, "_SUCCESS") {
					f.HTTPStatus = http.StatusForbidden
				}
				return f
			})
			defer w.bucket.SetFaultHook(nil)
			write()
		}
		overwrite := func() {
			w.want(w.run("", "run", "SELECT 'x' k, 'x' v", "--output-format=json", "--retries=0", "--overwrite", "-o", out), 1, "", "millrace admin finish "+out)
		}
		run := w.newRetryingRunner("--store s --key k --single -o " + out)
		run("bc", 0)
		denied(func() { run("c", 1, "the retry failed") })
		run("", 0)
		w.wantConcatenatedValues(out, "abc")

		denied(overwrite)
		w.want(w.run("", "run", "FROM '"+out+"/*.jsonl'"), 1, "", "millrace admin finish "+out)
		w.mustStdout(w.run("", "admin", "finish", out))
		w.wantConcatenatedValues(out, "x")

		denied(overwrite)
		w.want(w.run("", "run", "SELECT 1", "-o", out), 1, "", "finished the interrupted commit")

		denied(overwrite)
		w.runAndWantNotes([]string{"run", "SELECT 'y' k, 'y' v", "--output-format=json", "--append", "-o", out}, note.FinishedCommit)
		denied(func() { w.runJobWritingRow("z", "z", "--append -o "+out) })
		w.wantConcatenatedValues(out, "xyz")
	})
}
