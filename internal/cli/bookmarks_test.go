package cli

import (
	"path/filepath"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/note"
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
	args := w.words("run --incremental --slots 1 --retries 0 --command 'grep a' in -o out/")
	w.want(w.run("", args...), 1, "")
	w.write("in/2.txt", "aa\n")
	w.provoke(args, note.ClientHint)
	w.want(w.run("", "run", "--command", "cat", "out"), 0, "a\naa\n")
}

func TestIncrementalRunsIntoOneFile(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"in/1.csv": "n\n1\n", "out/old.txt": "old\n"})
	args := func(file string) []string {
		return w.words("run --incremental 'FROM input' in --key " + file + " --output=" + file)
	}
	for _, file := range []string{"all.csv", "all.tsv.gz", "all.parquet"} {
		w.want(w.run("", args(file)...), 0, "")
	}
	w.write("in/2.csv", "n\n2\n")
	for _, file := range []string{"all.csv", "all.tsv.gz"} {
		w.want(w.run("", args(file)...), 0, "")
		w.want(w.run("", args(file)...), 0, "", "nothing new")
		w.want(w.run("", "run", "FROM input", file), 0, "n\n1\n2\n")
	}
	w.follow(args("all.parquet"), w.provoke(args("all.parquet"), note.FileCannotGrow), 0, followed{choice: "new.parquet"})
	w.want(w.run("", "run", "FROM input", "*.parquet"), 0, "n\n1\n2\n")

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
