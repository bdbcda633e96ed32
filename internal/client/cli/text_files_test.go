package cli

import (
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

func TestFormatDetection_ReadsLogAsLinesForEveryQuery(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{
		"app.log": `{"ts":1,"line":7}` + "\n", "app.log.1": `{"ts":2,"line":7}` + "\n", "stops.txt": "ts\tname\n1\tGraz\n", "a.csv": "ts\n1\n",
	})
	for args, want := range map[string]string{
		"'SELECT count(DISTINCT line) n FROM input' app.log app.log.1":                  "n\n2\n",
		"'SELECT count(DISTINCT line) n FROM input' app.log app.log.1 --format json":    "n\n1\n",
		"'SELECT count(*) n FROM input' stops.txt":                                      "n\n2\n",
		`"SELECT name FROM read_json('app.log') JOIN read_csv('stops.txt') USING (ts)"`: "name\nGraz\n",
	} {
		w.want(w.runLine("run "+args), 0, want)
	}
	for args, advice := range map[string]string{
		"'SELECT count(DISTINCT line), count(ts) FROM input' app.log": "add --format json",
		"'SELECT count(*), count(name) FROM input' stops.txt":         "add --format csv",
		`"SELECT name FROM 'stops.txt'"`:                              "add --format csv",
		"'FROM input' app.log --types 'ts DOUBLE'":                    "add --format json",
		"'FROM input' stops.txt -o out/ --partition-by name":          "add --format csv",
		"'SELECT ts FROM input' app.log --follow":                     "add --format json",
		"'SELECT ts FROM input' app.log --incremental --key k":        "add --format json",
		`"FROM input JOIN 'stops.txt' USING (ts)" a.csv`:              "stops.txt.format=csv",
		`"FROM 'a.csv' JOIN 'stops.txt' USING (ts)"`:                  "stops.txt.format=csv",
	} {
		w.want(w.runLine("run "+args), 1, "", advice)
	}
}

func TestFormatDetection_RotatedLogKeepsFormat(t *testing.T) {
	skipWithoutSQL(t)
	t.Parallel()
	for format, want := range map[string][2]string{"json": {"1\n", "2\n"}, "lines": {`{"ts":1}` + "\n", `{"ts":2}` + "\n"}} {
		t.Run(format, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"in/app.log": `{"ts":1}` + "\n"})
			args := w.splitArgs("run --incremental --key k --output-format lines 'FROM input' in")
			if format == "json" {
				args = append(args, "--format=json")
			}
			w.want(w.run("", args...), 0, want[0])
			w.changeFiles(`echo '{"ts":2}' >>in/app.log; mv in/app.log in/app.log.1`)
			w.want(w.run("", args...), 0, want[1])
		})
	}
}

func TestFormatDetection_SkipsReadmeAndLicenseFiles(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/a.csv": "n\n1\n", "in/README.txt": "About\n", "logs/a.log": "a\n", "logs/README.txt": "About\n"})
	w.want(w.run("", "run", "FROM 'in'"), 0, "n\n1\n", "README.txt")
	w.want(w.run("", "run", "FROM input", "in/a.csv", "in/README.txt"), 0, "n\n1\n", "README.txt")
	w.writeFile("notice.txt", "About\n")
	w.want(w.run("", "run", "FROM input", "in/a.csv", "notice.txt"), 1, "", "name files of one format")
	w.want(w.run("", "run", "SELECT count(*) n FROM input", "logs"), 0, "n\n2\n")
	w.want(w.run("", "run", "SELECT count(*) n FROM input", "in", "--format=files"), 0, "n\n2\n")

	for _, name := range []string{"invoice_1", "notice", "license-4711"} {
		w.writeFile(name+".pdf", "%PDF\n")
	}
	w.want(w.run("", "run", "SELECT count(*) n FROM input", "*.pdf"), 0, "n\n3\n")

	args := w.splitArgs("run --incremental --key k 'FROM input' in")
	w.want(w.run("", args...), 0, "n\n1\n")
	w.writeFile("in/LICENSE", "Free\n")
	w.want(w.run("", args...), 0, "", "nothing new")
}

func TestIncremental_CompactedFolderNeedsBookmarkMarker(t *testing.T) {
	skipWithoutSQL(t)
	t.Parallel()
	for _, key := range []string{"", " --key k"} {
		t.Run(key, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"in/a.csv": "n\n1\n"})
			nightly := w.splitArgs("run --incremental 'FROM input' in -o out/" + key)
			w.want(w.run("", nightly...), 0, "")
			w.want(w.run("", w.splitArgs("run 'FROM input' out -o out/ --overwrite")...), 1, "", "--single", "_bookmark-*")
			w.want(w.run("", w.splitArgs("run 'FROM input' out -o new/ --single")...), 0, "")
			w.changeFiles("mv out old; mv new out; printf 'n\\n2\\n' >in/b.csv")
			w.want(w.run("", nightly...), 1, "", "marker file _bookmark-*")
			w.changeFiles("cp old/_bookmark-* out/")
			w.want(w.run("", nightly...), 0, "")
			w.want(w.run("", "run", "SELECT sum(n) n FROM 'out'"), 0, "n\n3\n")
		})
	}
}

func TestHints_SuggestHeaderFlagForColumnsPattern(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "AT,1,2\nDE,3,4\n"})
	w.want(w.run("", "run", "SELECT COLUMNS('^20') FROM input", "a.csv"), 1, "", "--csv-header")
}

func TestWarnings_ReportTextFileInSubquery(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"all.csv": "id,v\n1,a\n2,b\n", "ban.txt": "id,why\n1,x\n", "out/old.txt": "old\n"})
	args := []string{"run", "SELECT id AS line FROM 'all.csv' WHERE id NOT IN (SELECT id FROM 'ban.txt')"}
	warning := w.runAndWantNotes(args, note.UnreadColumns)
	w.rerunWithRemedy(args, warning, 0, remedyCase{wantStdout: "line\n2\n"})
	w.rerunWithRemedy(args, warning, 1, remedyCase{wantStdout: "line\n"})
	w.want(w.run("", "run", "FROM 'all.csv' WHERE id NOT IN (SELECT id FROM read_csv('ban.txt'))"), 0, "id,v\n2,b\n")
}
