package cli

import (
	"io"
	"net/http"
	"net/http/httptest"
	"path/filepath"
	"strings"
	"sync"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestBookmarks_CanBeListedAndRemoved(t *testing.T) {
	longtest.SkipCostly(t)
	for _, start := range []string{"run --keep 0", "submit --wait", "submit --wait --upload"} {
		t.Run(start, func(t *testing.T) {
			c := newWorkspace(t, map[string]string{"in/1.txt": "a\n"}).startCluster()
			c.startWorker("w")
			c.extraEnv = c.clientCommand().Env
			run := func(flags string) commandResult {
				return c.run("", c.splitArgs(start+" --incremental --command cat in "+flags)...)
			}
			c.want(run(""), 2, "", "--key")
			c.want(run("--key k"), 0, "a\n")
			c.writePrivateFile("in/2.txt", "b\n")
			c.want(run("--key k"), 0, "b\n")
			c.want(run("--key k"), 0, "", "nothing new")
			c.want(run("--key k --overwrite"), 0, "a\nb\n")
			listed := &pb.ListBookmarksResponse{}
			c.decodeProtoJSON(c.mustStdout(c.run("", "list", "--bookmarks", "--json")), listed)
			if all := listed.Bookmarks; len(all) != 1 || all[0].Name != "k" || all[0].Commits != 3 {
				t.Fatal(listed)
			}
			id := listed.Bookmarks[0].Id
			c.want(c.run("", "rm", id), 0, id+" removed\n")
			c.want(run("--key k"), 0, "a\nb\n")
		})
	}
}

func TestIncremental_DropsUnfinishedJobAfterInputIsFixed(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/1.txt": "a\n", "in/2.txt": "b\n"})
	args := w.splitArgs("run --incremental --slots 1 --max-bad 0 --command 'grep a' in -o out/")
	w.want(w.run("", args...), 1, "")
	w.writeFile("in/2.txt", "aa\n")
	w.runAndWantNotes(args, note.ClientHint)
	w.want(w.run("", "run", "--command", "cat", "out"), 0, "a\naa\n")
}

func TestIncremental_RetryFindsRotatedFile(t *testing.T) {
	longtest.SkipCostly(t)
	for _, start := range []string{"run", "submit --wait"} {
		t.Run(start, func(t *testing.T) {
			c := newWorkspace(t, map[string]string{"s.sh": `grep -vx 2`, "in/a.log": "1\n2\n3\n"}).startCluster()
			c.startWorker("w")
			c.extraEnv = c.clientCommand().Env
			args := append(c.splitArgs(start+" --incremental --retries 0 --max-bad 1 --batch 1 in -o out/ --events events --command"), c.scriptCommand("s.sh"))
			c.want(c.run("", args...), 0, "")
			id := c.readEvents("events").finalSummary().GetJob().GetId()
			c.changeFiles("echo 4 >>in/a.log; mv in/a.log in/a.log.1; echo 5 >in/a.log")
			c.want(c.run("", args...), 0, "", "renamed")
			c.changeFiles("mv in/a.log.1 in/a.log.2")
			c.writePrivateFile("s.sh", "cat")
			c.mustStdout(c.run("", "retry", id))
			c.want(c.run("", args...), 0, "", "nothing new")
			c.changeFiles(`test "$(echo $(sort out/part*))" = '1 2 3 4 5'`)
		})
	}
}

func TestIncremental_RetryExplainsMissingInputFile(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/a.log": "1\nx\n"})
	const run = "run --incremental 'SELECT line::int n FROM input' in -o out/ --max-bad 5"
	w.want(w.runLine(run), 0, "")
	w.changeFiles("mv in/a.log a.log")
	got := w.runLine("retry")
	w.want(got, 1, "", "put the file back under its name")
	if strings.Contains(got.stderr, "--if-changed") || strings.Contains(got.stderr, "job again") {
		t.Errorf("the advice leads nowhere:\n%s", got.stderr)
	}
	_, export, _ := strings.Cut(got.stderr, "records with: millrace ")
	export, _, _ = strings.Cut(export, "\n")
	w.want(w.runLine(export), 0, "x\n")
	w.changeFiles("mv a.log in/a.log")
	w.want(w.runLine("retry"), 0, "", "1 record was retried")
	w.writeFile("in/corrected.log", "2\n")
	w.want(w.runLine(run), 0, "")
	w.want(w.runLine("run 'FROM input ORDER BY n' out"), 0, "n\n1\n2\n")
}

func TestIncrementalFile_GrowsAndDetectsOutsideChanges(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"in/1.csv": "n\n1\n", "out/old.txt": "old\n"})
	args := func(file string) []string {
		return w.splitArgs("run --incremental 'FROM input' in --key " + file + " --output=" + file)
	}
	for _, file := range []string{"all.csv", "all.tsv.gz", "all.jsonl"} {
		w.want(w.run("", args(file)...), 0, "")
	}
	w.writeFile("in/2.csv", "n\n2\n")
	w.want(w.runLine("run --incremental 'FROM input' in --key all.csv"), 1, "", "name that file with -o")
	for _, file := range []string{"all.csv", "all.tsv.gz"} {
		w.want(w.run("", args(file)...), 0, "")
		w.want(w.run("", args(file)...), 0, "", "nothing new")
		w.want(w.run("", "run", "FROM input", file), 0, "n\n1\n2\n")
	}
	asCSV := append(args("all.jsonl"), "--output-format=csv", "--if-changed=keep")
	w.rerunWithRemedy(asCSV, w.runAndWantNotes(asCSV, note.FileCannotGrow), 0, remedyCase{flagValue: "new.csv"})
	w.wantFileContentOrAbsent("new.csv", "n\n2\n")

	w.writeFile("in/3.csv", "n\n3\n")
	w.writeFile("all.csv", "n\n1\n2\n9\n")
	rebuild := w.runAndWantNotes(args("all.csv"), note.FileDiffers).Remedies[1].Flags
	w.wantFileContentOrAbsent("all.csv", "n\n1\n2\n9\n")
	w.want(w.run("", append(args("all.csv"), rebuild...)...), 0, "")
	w.wantFileContentOrAbsent("all.csv", "n\n1\n2\n3\n")

	w.changeFiles("rm all.tsv.gz")
	w.runAndWantNotes(args("all.tsv.gz"), note.FileMissing)
	w.want(w.run("", "run", "FROM input", "all.tsv.gz"), 0, "n\n3\n")
	if left, _ := filepath.Glob(filepath.Join(w.dir, ".millrace-*")); len(left) > 0 {
		t.Error(left)
	}
}

func TestIncrementalFile_PathIdentifiesBookmark(t *testing.T) {
	longtest.SkipCostly(t)
	for _, start := range []string{"run", "submit --wait"} {
		t.Run(start, func(t *testing.T) {
			c := newWorkspace(t, map[string]string{"in/1.txt": "a\n", "out/old.txt": "old\n"}).startCluster()
			c.startWorker("w")
			c.extraEnv = c.clientCommand().Env
			args := func(file string) []string {
				return append(c.splitArgs(start+" --incremental --command cat in"), "--output="+file)
			}
			c.runAndWantNotes(args("out/old.txt"), note.FileNeedsRebuild)
			c.want(c.run("", args("all.txt")...), 0, "")
			c.writePrivateFile("in/2.txt", "b\n")
			c.want(c.run("", args(filepath.Join(c.dir, "all.txt"))...), 0, "")
			c.wantFileContentOrAbsent("all.txt", "a\nb\n")
			for other, damage := range map[string]string{"out/all.txt": "rm all.txt", "b.txt": ": >all.txt", "c.txt": "echo x >>all.txt"} {
				c.changeFiles(damage)
				refusal := c.runAndWantNotes(args("all.txt"), note.FileNeedsRebuild)
				c.rerunWithRemedy(args("all.txt"), refusal, 0, remedyCase{flagValue: other})
				c.wantFileContentOrAbsent(other, "a\nb\n")
				c.want(c.run("", append(args("all.txt"), refusal.Remedies[1].Flags...)...), 0, "")
				c.want(c.run("", args("all.txt")...), 0, "", "nothing new")
				c.wantFileContentOrAbsent("all.txt", "a\nb\n")
			}
		})
	}
}

func TestIncrementalFile_ErrorsExplainCause(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/1.txt": "a\n"})
	const run = "run --incremental --command cat in -o "
	const begun = "calls for new input may already have begun"
	w.want(w.runLine(run+"/dev/null"), 2, "", "add --key")
	w.want(w.runLine(run+"all.txt --key k"), 0, "")
	w.want(w.runLine(run+"all.txt"), 1, "", "use that run's --key or store", begun)
	w.want(w.runLine(run+"all.txt --key k"), 0, "", "nothing new")

	long := strings.Repeat("x", 210) + ".txt"
	w.want(w.runLine(run+long), 0, "")
	w.changeFiles("rm " + long)
	if got := w.runLine(run + long); got.exitStatus != 1 || strings.Contains(got.stderr, begun) {
		t.Errorf("without new input, got %+v", got)
	}
	w.writeFile("in/2.txt", "b\n")
	w.want(w.runLine(run+long), 1, "", "deleted", begun)
}

func TestIncrementalFile_RetryAppendsAfterLaterRuns(t *testing.T) {
	longtest.SkipCostly(t)
	for _, start := range []string{"run", "submit --wait"} {
		t.Run(start, func(t *testing.T) {
			c := newWorkspace(t, map[string]string{"in/1.txt": "a\n", "in/2.txt": "b\n", "s.sh": "grep a"}).startCluster()
			c.startWorker("w")
			c.extraEnv = c.clientCommand().Env
			args := append(c.splitArgs(start+" --incremental --key k --retries 0 --max-bad 1 --batch 1 in -o all.txt --events events --command"), c.scriptCommand("s.sh"))
			c.want(c.run("", args...), 0, "")
			id := c.readEvents("events").finalSummary().GetJob().GetId()
			c.writePrivateFile("in/3.txt", "aa\n")
			c.want(c.run("", args...), 0, "")
			c.want(c.run("", "retry", id, "--max-bad", "0"), 1, "")
			c.wantFileContentOrAbsent("all.txt", "a\naa\n")
			c.writePrivateFile("s.sh", "cat")
			c.mustStdout(c.run("", "retry", id))
			c.want(c.run("", args...), 0, "", "nothing new")
			c.wantFileContentOrAbsent("all.txt", "a\naa\nb\n")
		})
	}
}

func TestIncremental_OverwriteSparesRowsOfOtherKeys(t *testing.T) {
	w := newWorkspace(t, map[string]string{"a": "a\n", "b": "b\n"})
	const run = "run --incremental --command cat --output=out/ "
	w.want(w.runLine(run+"a --key a"), 0, "")
	w.want(w.runLine(run+"b --key b"), 0, "")
	for _, job := range []string{"a --key a", "a --key new", "a"} {
		w.runAndWantNotes(w.splitArgs(run+job+" --overwrite"), note.OutputShared)
	}
	w.want(w.runLine("run --incremental --command cat a --key a --if-changed keep"), 1, "", "name that output")
	w.want(w.runLine("run --command cat out"), 0, "a\nb\n")
}

func TestIncremental_ReportsRemovedOutput(t *testing.T) {
	w := newWorkspace(t, map[string]string{"in/1": "a\n"})
	args := w.splitArgs("run --incremental --command cat in -o out/")
	w.want(w.run("", args...), 0, "")
	w.changeFiles("rm -r out")
	w.mustStdout(w.run("", w.runAndWantNotes(args, note.OutputWasRemoved).Remedies[0].Command[1:]...))
	w.want(w.run("", args...), 0, "", "nothing new")
}

func TestIncremental_RecordRejectedByWebhookCanBeFixed(t *testing.T) {
	skipWithoutSQL(t)
	var accepted sync.Map // by Idempotency-Key
	hook := httptest.NewServer(http.HandlerFunc(func(answer http.ResponseWriter, request *http.Request) {
		if body, _ := io.ReadAll(request.Body); strings.Contains(string(body), "evil") {
			answer.WriteHeader(http.StatusBadRequest)
		} else {
			accepted.Store(request.Header.Get("Idempotency-Key"), true)
		}
	}))
	defer hook.Close()
	w := newWorkspace(t, map[string]string{"in/a.txt": "first\nevil\n", "j.yaml": "{source: {files: [in]}, stages: [{sql: FROM input}], sink: {webhook: {url: '" + hook.URL + "'}}}"})
	const run = "run j.yaml --incremental --key k"
	for range 2 {
		w.runAndWantNotes(w.splitArgs(run), note.AlertRefused)
	}
	w.want(w.runLine(run+" --overwrite"), 2, "", "a new --key")
	w.writeFile("in/a.txt", "first\ngood\n")
	w.want(w.runLine(run), 0, "")
	w.want(w.runLine(run), 0, "", "nothing new")
	keys := 0
	for range accepted.Range {
		keys++
	}
	if keys != 2 {
		t.Errorf("the webhook has accepted %d different keys, want 2", keys)
	}
}
