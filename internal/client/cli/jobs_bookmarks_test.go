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
)

func TestListAndRemoveBookmarks(t *testing.T) {
	for _, start := range []string{"run --keep 0", "submit --wait", "submit --wait --upload"} {
		t.Run(start, func(t *testing.T) {
			c := newWorld(t, map[string]string{"in/1.txt": "a\n"}).cluster()
			c.worker("w")
			c.env = c.client().Env
			run := func(flags string) outcome {
				return c.run("", c.words(start+" --incremental --command cat in "+flags)...)
			}
			c.want(run(""), 2, "", "--key")
			c.want(run("--key k"), 0, "a\n")
			c.write("in/2.txt", "b\n")
			c.want(run("--key k"), 0, "b\n")
			c.want(run("--key k"), 0, "", "nothing new")
			c.want(run("--key k --overwrite"), 0, "a\nb\n")
			listed := &pb.ListBookmarksResponse{}
			c.decode(c.output(c.run("", "list", "--bookmarks", "--json")), listed)
			if all := listed.Bookmarks; len(all) != 1 || all[0].Name != "k" || all[0].Commits != 3 {
				t.Fatal(listed)
			}
			id := listed.Bookmarks[0].Id
			c.want(c.run("", "rm", id), 0, id+" removed\n")
			c.want(run("--key k"), 0, "a\nb\n")
		})
	}
}

func TestAnUnfinishedJobIsDroppedOnceItsInputIsCorrected(t *testing.T) {
	w := newWorld(t, map[string]string{"in/1.txt": "a\n", "in/2.txt": "b\n"})
	args := w.words("run --incremental --slots 1 --max-bad 0 --command 'grep a' in -o out/")
	w.want(w.run("", args...), 1, "")
	w.write("in/2.txt", "aa\n")
	w.provoke(args, note.ClientHint)
	w.want(w.run("", "run", "--command", "cat", "out"), 0, "a\naa\n")
}

func TestARetryFollowsARotatedFile(t *testing.T) {
	for _, start := range []string{"run", "submit --wait"} {
		t.Run(start, func(t *testing.T) {
			c := newWorld(t, map[string]string{"s.sh": `grep -vx 2`, "in/a.log": "1\n2\n3\n"}).cluster()
			c.worker("w")
			c.env = c.client().Env
			args := append(c.words(start+" --incremental --retries 0 --max-bad 1 --batch 1 in -o out/ --events events --command"), c.script("s.sh"))
			c.want(c.run("", args...), 0, "")
			id := c.events("events").end().GetJob().GetId()
			c.change("echo 4 >>in/a.log; mv in/a.log in/a.log.1; echo 5 >in/a.log")
			c.want(c.run("", args...), 0, "", "renamed")
			c.change("mv in/a.log.1 in/a.log.2")
			c.write("s.sh", "cat")
			c.output(c.run("", "retry", id))
			c.want(c.run("", args...), 0, "", "nothing new")
			c.change(`test "$(echo $(sort out/part*))" = '1 2 3 4 5'`)
		})
	}
}

func TestRetryOfRecordsWhoseFileIsGone(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"in/a.log": "1\nx\n"})
	const run = "run --incremental 'SELECT line::int n FROM input' in -o out/ --max-bad 5"
	w.want(w.line(run), 0, "")
	w.change("mv in/a.log a.log")
	got := w.line("retry")
	w.want(got, 1, "", "put the file back under its name")
	if strings.Contains(got.stderr, "--if-changed") || strings.Contains(got.stderr, "job again") {
		t.Errorf("the advice leads nowhere:\n%s", got.stderr)
	}
	_, export, _ := strings.Cut(got.stderr, "records with: millrace ")
	export, _, _ = strings.Cut(export, "\n")
	w.want(w.line(export), 0, "x\n")
	w.change("mv a.log in/a.log")
	w.want(w.line("retry"), 0, "", "1 record was retried")
	w.write("in/corrected.log", "2\n")
	w.want(w.line(run), 0, "")
	w.want(w.line("run 'FROM input ORDER BY n' out"), 0, "n\n1\n2\n")
}

func TestIncrementalRunsIntoOneFile(t *testing.T) {
	needSQL(t)
	w := newInProcessWorld(t, map[string]string{"in/1.csv": "n\n1\n", "out/old.txt": "old\n"})
	args := func(file string) []string {
		return w.words("run --incremental 'FROM input' in --key " + file + " --output=" + file)
	}
	for _, file := range []string{"all.csv", "all.tsv.gz", "all.jsonl"} {
		w.want(w.run("", args(file)...), 0, "")
	}
	w.write("in/2.csv", "n\n2\n")
	w.want(w.line("run --incremental 'FROM input' in --key all.csv"), 1, "", "name that file with -o")
	for _, file := range []string{"all.csv", "all.tsv.gz"} {
		w.want(w.run("", args(file)...), 0, "")
		w.want(w.run("", args(file)...), 0, "", "nothing new")
		w.want(w.run("", "run", "FROM input", file), 0, "n\n1\n2\n")
	}
	asCSV := append(args("all.jsonl"), "--output-format=csv", "--if-changed=keep")
	w.follow(asCSV, w.provoke(asCSV, note.FileCannotGrow), 0, followed{choice: "new.csv"})
	w.wantText("new.csv", "n\n2\n")

	w.write("in/3.csv", "n\n3\n")
	w.write("all.csv", "n\n1\n2\n9\n")
	rebuild := w.provoke(args("all.csv"), note.FileDiffers).Remedies[1].Flags
	w.wantText("all.csv", "n\n1\n2\n9\n")
	w.want(w.run("", append(args("all.csv"), rebuild...)...), 0, "")
	w.wantText("all.csv", "n\n1\n2\n3\n")

	w.change("rm all.tsv.gz")
	w.provoke(args("all.tsv.gz"), note.FileMissing)
	w.want(w.run("", "run", "FROM input", "all.tsv.gz"), 0, "n\n3\n")
	if left, _ := filepath.Glob(filepath.Join(w.dir, ".millrace-*")); len(left) > 0 {
		t.Error(left)
	}
}

func TestAnOutputFileNamesItsBookmark(t *testing.T) {
	for _, start := range []string{"run", "submit --wait"} {
		t.Run(start, func(t *testing.T) {
			c := newWorld(t, map[string]string{"in/1.txt": "a\n", "out/old.txt": "old\n"}).cluster()
			c.worker("w")
			c.env = c.client().Env
			args := func(file string) []string {
				return append(c.words(start+" --incremental --command cat in"), "--output="+file)
			}
			c.provoke(args("out/old.txt"), note.FileNeedsRebuild)
			c.want(c.run("", args("all.txt")...), 0, "")
			c.write("in/2.txt", "b\n")
			c.want(c.run("", args(filepath.Join(c.dir, "all.txt"))...), 0, "")
			c.wantText("all.txt", "a\nb\n")
			for other, damage := range map[string]string{"out/all.txt": "rm all.txt", "b.txt": ": >all.txt", "c.txt": "echo x >>all.txt"} {
				c.change(damage)
				refusal := c.provoke(args("all.txt"), note.FileNeedsRebuild)
				c.follow(args("all.txt"), refusal, 0, followed{choice: other})
				c.wantText(other, "a\nb\n")
				c.want(c.run("", append(args("all.txt"), refusal.Remedies[1].Flags...)...), 0, "")
				c.want(c.run("", args("all.txt")...), 0, "", "nothing new")
				c.wantText("all.txt", "a\nb\n")
			}
		})
	}
}

func TestRefusalsOfAnOutputFileExplainThemselves(t *testing.T) {
	w := newWorld(t, map[string]string{"in/1.txt": "a\n"})
	const run = "run --incremental --command cat in -o "
	const begun = "calls for new input may already have begun"
	w.want(w.line(run+"/dev/null"), 2, "", "add --key")
	w.want(w.line(run+"all.txt --key k"), 0, "")
	w.want(w.line(run+"all.txt"), 1, "", "use that run's --key or store", begun)
	w.want(w.line(run+"all.txt --key k"), 0, "", "nothing new")

	long := strings.Repeat("x", 210) + ".txt"
	w.want(w.line(run+long), 0, "")
	w.change("rm " + long)
	if got := w.line(run + long); got.status != 1 || strings.Contains(got.stderr, begun) {
		t.Errorf("without new input, got %+v", got)
	}
	w.write("in/2.txt", "b\n")
	w.want(w.line(run+long), 1, "", "deleted", begun)
}

func TestARetryAddsToOneFileAfterLaterRuns(t *testing.T) {
	for _, start := range []string{"run", "submit --wait"} {
		t.Run(start, func(t *testing.T) {
			c := newWorld(t, map[string]string{"in/1.txt": "a\n", "in/2.txt": "b\n", "s.sh": "grep a"}).cluster()
			c.worker("w")
			c.env = c.client().Env
			args := append(c.words(start+" --incremental --key k --retries 0 --max-bad 1 --batch 1 in -o all.txt --events events --command"), c.script("s.sh"))
			c.want(c.run("", args...), 0, "")
			id := c.events("events").end().GetJob().GetId()
			c.write("in/3.txt", "aa\n")
			c.want(c.run("", args...), 0, "")
			c.want(c.run("", "retry", id, "--max-bad", "0"), 1, "")
			c.wantText("all.txt", "a\naa\n")
			c.write("s.sh", "cat")
			c.output(c.run("", "retry", id))
			c.want(c.run("", args...), 0, "", "nothing new")
			c.wantText("all.txt", "a\naa\nb\n")
		})
	}
}

func TestAnOverwriteSparesTheRowsOfOtherKeys(t *testing.T) {
	w := newWorld(t, map[string]string{"a": "a\n", "b": "b\n"})
	const run = "run --incremental --command cat --output=out/ "
	w.want(w.line(run+"a --key a"), 0, "")
	w.want(w.line(run+"b --key b"), 0, "")
	for _, job := range []string{"a --key a", "a --key new", "a"} {
		w.provoke(w.words(run+job+" --overwrite"), note.OutputShared)
	}
	w.want(w.line("run --incremental --command cat a --key a --if-changed keep"), 1, "", "name that output")
	w.want(w.line("run --command cat out"), 0, "a\nb\n")
}

func TestARunSaysThatItsOutputWasRemoved(t *testing.T) {
	w := newWorld(t, map[string]string{"in/1": "a\n"})
	args := w.words("run --incremental --command cat in -o out/")
	w.want(w.run("", args...), 0, "")
	w.change("rm -r out")
	w.output(w.run("", w.provoke(args, note.OutputWasRemoved).Remedies[0].Command[1:]...))
	w.want(w.run("", args...), 0, "", "nothing new")
}

func TestARefusedAlertCanBeCorrected(t *testing.T) {
	needSQL(t)
	var accepted sync.Map // by Idempotency-Key
	hook := httptest.NewServer(http.HandlerFunc(func(answer http.ResponseWriter, request *http.Request) {
		if body, _ := io.ReadAll(request.Body); strings.Contains(string(body), "evil") {
			answer.WriteHeader(http.StatusBadRequest)
		} else {
			accepted.Store(request.Header.Get("Idempotency-Key"), true)
		}
	}))
	defer hook.Close()
	w := newWorld(t, map[string]string{"in/a.txt": "first\nevil\n", "j.yaml": "{source: {files: [in]}, stages: [{sql: FROM input}], sink: {webhook: {url: '" + hook.URL + "'}}}"})
	const run = "run j.yaml --incremental --key k"
	for range 2 {
		w.provoke(w.words(run), note.AlertRefused)
	}
	w.want(w.line(run+" --overwrite"), 2, "", "a new --key")
	w.write("in/a.txt", "first\ngood\n")
	w.want(w.line(run), 0, "")
	w.want(w.line(run), 0, "", "nothing new")
	keys := 0
	for range accepted.Range {
		keys++
	}
	if keys != 2 {
		t.Errorf("the webhook has accepted %d different keys, want 2", keys)
	}
}
