package cli

import (
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

func TestAQueryGetsTheColumnsInALogOnlyIfItNamesThem(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{
		"app.log": `{"ts":1}` + "\n", "app.log.1": `{"ts":2}` + "\n", "stops.txt": "ts\tname\n1\tGraz\n", "words.txt": "Graz\n",
	})
	for args, want := range map[string]string{
		"'SELECT ts FROM input' app.log":                                                           "ts\n1\n",
		"'FROM input' app.log --types 'ts DOUBLE'":                                                 "ts\n1.0\n",
		"'FROM input' stops.txt -o out/ --partition-by name":                                       "",
		"'SELECT sum(ts) n FROM input' app.log*":                                                   "n\n3\n",
		"'SELECT sum(length(line)) n FROM input' app.log*":                                         "n\n16\n",
		"'FROM input' app.log --output-format lines":                                               `{"ts":1}` + "\n",
		`"SELECT name FROM 'app.log' JOIN 'stops.txt' USING (ts) JOIN 'words.txt' ON line = name"`: "name\nGraz\n",
	} {
		w.want(w.run("", w.words("run "+args)...), 0, want)
	}
	w.want(w.run("", "run", "SELECT tz FROM input", "app.log"), 1, "", `Candidate bindings: "ts"`)
	w.want(w.run("", "run", "SELECT line, tz FROM input", "app.log"), 1, "", `"tz" not found`)
	w.want(w.run("", "run", "SELECT ts FROM input", "app.log", "--format=lines"), 1, "", `"ts" not found`)
}

func TestARotatedLogKeepsItsFormatInIncrementalRuns(t *testing.T) {
	needSQL(t)
	t.Parallel()
	for column, want := range map[string][2]string{"ts": {"1\n", "2\n"}, "line": {`{"ts":1}` + "\n", `{"ts":2}` + "\n"}} {
		t.Run(column, func(t *testing.T) {
			w := newWorld(t, map[string]string{"in/app.log": `{"ts":1}` + "\n"})
			args := w.words("run --incremental --key k --output-format lines 'SELECT " + column + " FROM input' in")
			w.want(w.run("", args...), 0, want[0])
			w.change(`echo '{"ts":2}' >>in/app.log; mv in/app.log in/app.log.1`)
			w.want(w.run("", args...), 0, want[1])
		})
	}
}

func TestFilesThatDescribeTheDataAreSkipped(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"in/a.csv": "n\n1\n", "in/README.txt": "About\n", "logs/a.log": "a\n", "logs/README.txt": "About\n"})
	w.want(w.run("", "run", "FROM 'in'"), 0, "n\n1\n", "README.txt")
	w.want(w.run("", "run", "FROM input", "in/a.csv", "in/README.txt"), 0, "n\n1\n", "README.txt")
	w.write("notice.txt", "About\n")
	w.want(w.run("", "run", "FROM input", "in/a.csv", "notice.txt"), 1, "", "name files of one format")
	w.want(w.run("", "run", "SELECT count(*) n FROM input", "logs"), 0, "n\n2\n")
	w.want(w.run("", "run", "SELECT count(*) n FROM input", "in", "--format=files"), 0, "n\n2\n")

	for _, name := range []string{"invoice_1", "notice", "license-4711"} {
		w.write(name+".pdf", "%PDF\n")
	}
	w.want(w.run("", "run", "SELECT count(*) n FROM input", "*.pdf"), 0, "n\n3\n")

	args := w.words("run --incremental --key k 'FROM input' in")
	w.want(w.run("", args...), 0, "n\n1\n")
	w.write("in/LICENSE", "Free\n")
	w.want(w.run("", args...), 0, "", "nothing new")
}

func TestACompactedFolderNeedsItsMarker(t *testing.T) {
	needSQL(t)
	t.Parallel()
	for _, key := range []string{"", " --key k"} {
		t.Run(key, func(t *testing.T) {
			w := newWorld(t, map[string]string{"in/a.csv": "n\n1\n"})
			nightly := w.words("run --incremental 'FROM input' in -o out/" + key)
			w.want(w.run("", nightly...), 0, "")
			w.want(w.run("", w.words("run 'FROM input' out -o out/ --overwrite")...), 1, "", "--single", "_bookmark-*")
			w.want(w.run("", w.words("run 'FROM input' out -o new/ --single")...), 0, "")
			w.change("mv out old; mv new out; printf 'n\\n2\\n' >in/b.csv")
			w.want(w.run("", nightly...), 1, "", "marker file _bookmark-*")
			w.change("cp old/_bookmark-* out/")
			w.want(w.run("", nightly...), 0, "")
			w.want(w.run("", "run", "SELECT sum(n) n FROM 'out'"), 0, "n\n3\n")
		})
	}
}

func TestAPatternOfColumnsGetsTheHintAboutTheHeader(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"a.csv": "AT,1,2\nDE,3,4\n"})
	w.want(w.run("", "run", "SELECT COLUMNS('^20') FROM input", "a.csv"), 1, "", "--csv-header")
}

func TestATextFileInASubqueryGetsANote(t *testing.T) {
	needSQL(t)
	w := newWorld(t, map[string]string{"all.csv": "id,v\n1,a\n2,b\n", "ban.txt": "id,why\n1,x\n"})
	w.provoke([]string{"run", "FROM 'all.csv' WHERE id NOT IN (SELECT id FROM 'ban.txt')"}, note.UnreadColumns)
	w.want(w.run("", "run", "FROM 'all.csv' WHERE id NOT IN (SELECT id FROM read_csv('ban.txt'))"), 0, "id,v\n2,b\n")
}
