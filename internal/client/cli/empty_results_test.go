package cli

import (
	"bufio"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

func newEmptyInputWorkspace(t *testing.T) *workspace {
	skipWithoutSQL(t)
	return newWorkspace(t, map[string]string{
		"f.py":    "def f(r): return r if r['v'] > 5 else None\n",
		"mon.csv": "k,v\na,1\n", "tue.csv": "k,v\na,7\n",
		"header.csv": "k,v\n", "blank.csv": "", "blank.json": "", "array.json": "[ ]\n", "done/_SUCCESS": "",
	})
}

// firstWordsOf returns the text with which all notes of a kind begin.
func firstWordsOf(kind *note.Kind) string {
	text, _, _ := strings.Cut(kind.Template, "$")
	return text
}

func TestEmptyResult_AddsNoColumnsToFolder(t *testing.T) {
	longtest.SkipCostly(t)
	w := newEmptyInputWorkspace(t)
	for _, format := range []string{"parquet", "arrow"} {
		for _, job := range [][]string{
			{"--python", "f.py:f", "mon.csv"},
			{"--python", "f.py:f", "--sql", "SELECT k, v FROM input", "mon.csv"},
			{"FROM input", "header.csv"},
			{"FROM input", "blank.json"},
		} {
			output := []string{"-o", "out/", "--output-format", format}
			w.want(w.run("", slices.Concat([]string{"run", "--overwrite"}, job, output)...), 0, "", firstWordsOf(note.NoOutputFile), "--columns")
			w.want(w.run("", slices.Concat([]string{"run", "--append", "FROM input", "tue.csv"}, output)...), 0, "")
			w.want(w.run("", "run", "SELECT *, typeof(v) t FROM input", "out", "--output-format", "csv"), 0, "k,v,t\na,7,BIGINT\n")
		}
	}

	// The note's advice works.
	w.want(w.run("", "run", "--python", "f.py:f", "--columns", "k VARCHAR, v BIGINT", "mon.csv", "-o", "declared.parquet/"), 0, "", "1 file")
	w.want(w.run("", "run", "FROM input", "done", "--types", "k VARCHAR, v BIGINT", "-o", "typed.parquet/"), 0, "", "1 file")
	w.want(w.run("", "run", "FROM input", "typed.parquet", "--output-format", "csv"), 0, "k,v\n")

	w.want(w.run("", "run", "--python", "f.py:f", "mon.csv", "-o", "one.parquet"), 0, "", "placeholder")
	w.want(w.run("", "run", "SELECT count(*) n, sum(v) s FROM input", "one.parquet", "--output-format", "csv"), 0, "n,s\n0,\n")
}

func TestEmptyInput_AggregateStoresNoGuessedTypes(t *testing.T) {
	w := newEmptyInputWorkspace(t)
	w.writeFile("real.csv", "k,v\na,1.5\n")
	for _, format := range []string{"parquet", "delta"} {
		store := func(folder, value string, input ...string) []string {
			query := "SELECT 'all' AS tag, count(*) n, " + value + " m FROM input"
			return append([]string{"run", query, "-o", folder + format + "/", "--append", "--output-format", format}, input...)
		}
		w.want(w.run("", store("a", "sum(v)", "blank.csv")...), 1, "", "type of m", "--types")
		w.want(w.run("", store("a", "coalesce(sum(v), 0)", "done")...), 1, "", "type of m", "--types")
		w.want(w.run("", store("a", "max(v)", "header.csv")...), 1, "", "type of m", "--types")

		// The advice works, and it isn't needed once the output has types.
		w.want(w.run("", store("a", "max(v)", "header.csv", "--types", "v DOUBLE")...), 0, "")
		w.want(w.run("", store("a", "max(v)", "real.csv")...), 0, "")
		w.want(w.run("", store("a", "sum(v)", "blank.csv")...), 0, "")
		w.want(w.run("", "run", "SELECT count(*) n, sum(m) m FROM input", "a"+format, "--output-format", "csv"), 0, "n,m\n3,1.5\n")

		// The type of a count doesn't depend on the input.
		w.want(w.run("", store("b", "count(v)", "blank.csv")...), 0, "")
		w.want(w.run("", store("c", "count(v)", "header.csv")...), 0, "")
	}
	w.want(w.run("", "run", "FROM input", "header.csv", "-o", "new", "--output-format", "delta"), 1, "", "type of k, v", "--types")
	w.want(w.run("", "run", "SELECT 1 p, sum(v) m FROM input", "done", "-o", "p.parquet/", "--partition-by", "p"), 1, "", "type of m")
}

func TestEmptyInput_QueryMayNameAnyColumn(t *testing.T) {
	w := newEmptyInputWorkspace(t)
	for _, input := range []string{"header.csv", "blank.csv", "blank.json", "array.json", "done"} {
		w.want(w.run("", "run", "SELECT count(*) n, sum(v) s FROM input", input, "--output-format", "csv"), 0, "n,s\n0,\n")
	}
	w.want(w.run("", "run", "FROM input WHERE v > 5", "header.csv", "--output-format", "csv"), 0, "k,v\n")
	w.want(w.run("", "run", "FROM input", "done", "--output-format", "csv"), 0, "")
}

func TestEmptyResult_IsReadAsNoRowsFromBucket(t *testing.T) {
	skipWithoutSQL(t)
	forEachBucketEmulator(t, func(w bucketWorkspace) {
		w.writeFile("header.csv", "k,v\n")
		out := w.bucket.URL("out")
		w.want(w.run("", "run", "FROM input", "header.csv", "-o", out+"/", "--output-format", "parquet"), 0, "", "has no data file")
		w.want(w.run("", "run", "SELECT count(*) n FROM input", out, "--output-format", "csv"), 0, "n\n0\n")

		partitioned := []string{"--partition-by", "k", "--overwrite"}
		w.want(w.run("", append([]string{"run", "SELECT 'a' k, 1 v WHERE false", "-o", out + "/"}, partitioned...)...), 0, "")
		w.want(w.run("", "run", "SELECT count(*) n FROM input", out+"/", "--output-format", "csv"), 0, "n\n0\n")
		w.want(w.run("", "run", "FROM input", w.bucket.URL("ou")), 1, "", "no such object")
	})
}

func TestStream_WaitsForValuesOfNamedColumns(t *testing.T) {
	skipWithoutSQL(t)
	for name, input := range map[string][]string{"file": {"in"}, "pipe": {"--format", "csv", "-"}} {
		t.Run(name, func(t *testing.T) {
			// The first file never gets a record, and the column "unused" never gets a value.
			const header = "k,v,unused\n"
			w := newWorkspace(t, map[string]string{"in/a.csv": header, "in/b.csv": header})
			cmd := w.newCommand(append([]string{"run", "--follow", "--results", "changes", "SELECT max(v) m FROM input"}, input...)...)
			to, _ := cmd.StdinPipe()
			stdout, _ := cmd.StdoutPipe()
			stderr, _ := cmd.StderrPipe()
			if err := cmd.Start(); err != nil {
				t.Fatal(err)
			}
			defer cmd.Wait()
			defer cmd.Process.Signal(os.Interrupt)

			io.WriteString(to, header)
			awaitLineWith(t, stderr, firstWordsOf(note.WaitingForValues)+"v,")

			const records = "a,9,\nb,10,\n"
			io.WriteString(to, records)
			if err := os.WriteFile(filepath.Join(w.dir, "in/b.csv"), []byte(header+records), 0o644); err != nil {
				t.Fatal(err)
			}
			awaitLineWith(t, stdout, "10")
		})
	}
}

func TestStream_WaitsForRecordThatShowsFormat(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const records = `{"a":41}` + "\n"
	for name, c := range map[string]struct {
		input, first, rest string
		waiting            *note.Kind
	}{
		"a blank line in a pipe": {"-", "\n", records, note.WaitingForFormat},
		"text in a file":         {"app", "starting up\n", records, note.WaitingForFormat},
		"broken JSON in a file":  {"app.jsonl", "{\"a\":\n", records, note.WaitingForFormat},
		"an open quote":          {"-", "a,s\n41,\"x\n", "y\"\n", note.WaitingForValues},
	} {
		t.Run(name, func(t *testing.T) {
			w := newWorkspace(t, map[string]string{"app": c.first, "app.jsonl": c.first})
			cmd := w.newCommand("run", "--follow", "SELECT a + 1 FROM input", c.input)
			to, stdout, stderr := must.Get(cmd.StdinPipe()), must.Get(cmd.StdoutPipe()), must.Get(cmd.StderrPipe())
			must.OK(t, cmd.Start())
			defer cmd.Wait()
			defer cmd.Process.Signal(os.Interrupt)

			io.WriteString(to, c.first)
			awaitLineWith(t, stderr, firstWordsOf(c.waiting))
			io.WriteString(to, c.rest)
			file := must.Get(os.OpenFile(filepath.Join(w.dir, c.input), os.O_WRONLY|os.O_APPEND|os.O_CREATE, 0o644))
			defer file.Close()
			io.WriteString(file, c.rest)
			awaitLineWith(t, stdout, "42")
		})
	}
}

func TestStream_LongFirstLineDecidesNothing(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	input := `{"a":"` + strings.Repeat("x", 2<<20) + `"}` + "\n" + `{"a":"y"}` + "\n"
	args := []string{"run", "--follow", "SELECT length(a) n FROM input", "-"}
	w.want(w.run(input, args...), 0, "n\n2097152\n1\n")
	w.want(w.run(input, append(args, "--max-record", "1MB")...), 1, "n\n1\n", "1 bad record")
}

func TestUpload_SendsEmptyResultAsNoRows(t *testing.T) {
	c := newEmptyInputWorkspace(t).startCluster()
	c.startWorker("w1")
	const count = "SELECT count(*) n FROM input"
	for want, args := range map[string][]string{
		"n\n0\n":     {"--sql", count, "done"},
		"n,s\n0,\n":  {"--sql", "SELECT count(*) n, sum(v) s FROM input", "done", "--format", "parquet"},
		"k,v\na,1\n": {"--sql", "FROM input WHERE k NOT IN (FROM t)", "mon.csv", "--table", "t=done", "--table-option", "t.types=k VARCHAR"},
	} {
		id := c.submit(append(args, "--upload", "--output-format", "csv")...)
		c.want(c.runClient("result", "-q", id), 0, want)
	}
}

func TestIncremental_HeaderOnlyInput(t *testing.T) {
	w := newEmptyInputWorkspace(t)
	filter := []string{"run", "--incremental", "FROM input WHERE v > 5", "header.csv", "-o", "filtered.parquet/"}
	w.want(w.run("", filter...), 1, "", "Binder Error", "--types")
	w.want(w.run("", append(filter, "--types", "v DOUBLE")...), 0, "")

	w.want(w.runLine("run --incremental 'FROM input' header.csv -o empty.parquet/"), 0, "")

	w.writeFile("header.csv", "k,v\na,7\n")
	w.want(w.runLine("run --incremental 'FROM input' header.csv -o empty.parquet/"), 0, "")
	w.want(w.run("", "run", "SELECT typeof(v) t FROM input", "empty.parquet", "--output-format", "csv"), 0, "t\nBIGINT\n")
}

// awaitLineWith reads lines until one contains the text.
func awaitLineWith(t *testing.T, from io.Reader, text string) {
	t.Helper()
	for lines := bufio.NewScanner(from); lines.Scan(); {
		if strings.Contains(lines.Text(), text) {
			return
		}
	}
	t.Fatalf("the stream ended without printing %q", text)
}
