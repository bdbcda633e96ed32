package cli

import (
	"bytes"
	"compress/gzip"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func gzipped(text string) string {
	var packed bytes.Buffer
	z := gzip.NewWriter(&packed)
	z.Write([]byte(text))
	z.Close()
	return packed.String()
}

func TestQueryTables_AreParsedLikeInput(t *testing.T) {
	skipWithoutSQL(t)
	tables := map[string]struct{ text, want string }{
		"ids.csv":       {"v\n15878708649682983132\n15878708649682983133\n", "15878708649682983132 15878708649682983133"},
		"late.csv":      {"v\n" + strings.Repeat("7\n", 30_000) + "1.5\n", "1.5 7.0"},
		"packed.csv.gz": {gzipped("Sales of May\nk;v\na;01\nb;02\n"), "01 02"},
		"header.csv":    {"k,v\n", ""},
		"v=7/dir.csv":   {"k\n1\n", "7"},
		"nameless":      {"k,v\na,1\n", "1"},
		"array":         {"[\n{\"v\": [1]},\n{\"v\": [2]}\n]", "[1] [2]"},
		"lines.jsonl":   {`{"v": {"a": 1}}` + "\n", "{'a': 1}"},
	}
	files, args := map[string]string{"a.txt": "x\n"}, []string{"run", "--output-format", "json", "a.txt"}
	var selects, want []string
	for path, table := range tables {
		name, _, _ := strings.Cut(filepath.Base(path), ".")
		files[path], args = table.text, append(args, "--table", "t_"+name+"="+path)
		selects = append(selects, "(SELECT coalesce(string_agg(DISTINCT v::VARCHAR, ' ' ORDER BY v::VARCHAR), '') FROM t_"+name+") AS t_"+name)
		want = append(want, `"t_`+name+`":"`+table.want+`"`)
	}
	w := newWorkspace(t, files)
	w.want(w.run("", append(args, "--sql", "SELECT "+strings.Join(selects, ", ")+" FROM input")...),
		0, "{"+strings.Join(want, ",")+"}\n", "skipped a preamble of 1 line", "packed.csv.gz (--table-option 't_packed.csv-skip=0' reads it) (the table t_packed)")
}

func TestQueryTables_BadRecordErrorNamesTable(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"a.txt": "x\n", "t.csv": "id,amount\n1,5\n2,6\nTotal,,11\n",
		"deep.json": `{"a":1}` + "\n" + `{"a":` + strings.Repeat("[", 400_000) + strings.Repeat("]", 400_000) + "}\n",
	})
	w.want(w.run("", "run", "--max-bad", "5", "--table", "t=t.csv", "--sql", "FROM input, t", "a.txt"), 1, "", "the table t: a bad record in ", "t.csv at line ")
	w.want(w.run("", "run", "--table", "t=deep.json", "--sql", "FROM input, t", "a.txt"), 1, "", "a bad record in ", "deep.json at line 2")
	if got := w.run("", "run", "--table", "t=t.csv", "--sql", "FROM input, t", "a.txt"); strings.Contains(got.stderr, "a.txt") {
		t.Errorf("the error names the input: %s", got.stderr)
	}
}

func TestQueryTables_RealColumnsHideVirtualOnes(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"f.csv": "offset,filename\n7,x\n", "big.csv": "k\n" + strings.Repeat("7\n", 20)})
	w.want(w.run("", "run", "--sql", `SELECT (SELECT count(*) FROM 'big.csv' WHERE k = "offset" AND filename = 'x') AS n FROM 'f.csv'`), 0, "n\n20\n")
}

func TestStream_SkipsCSVPreamble(t *testing.T) {
	skipWithoutSQL(t)
	const text = "Sales of May\nk,n\na,1\nb,2\n"
	w := newWorkspace(t, map[string]string{"a.csv": text})
	for _, input := range [][]string{{"--follow", "--format", "csv", "-"}, {"--follow", "--dry-run", "a.csv"}} {
		w.want(w.run(text, append([]string{"run", "--sql", "SELECT k, n + 1 AS m FROM input"}, input...)...), 0, "k,m\na,2\nb,3\n")
	}
}

func TestUnifiedSchema_MatchesParquetColumnsByName(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.txt": "x\n"})
	for file, values := range map[string]string{
		"1.parquet": "1 AS a, NULL AS n, 16777217 AS f, {'x': 1} AS s",
		"2.parquet": "1.5::DOUBLE AS a, 'x' AS n, 0.5::FLOAT AS f, {'x': 2.5::DOUBLE, 'y': 3} AS s, 'new' AS b",
	} {
		w.want(w.run("", "run", "--sql", "SELECT "+values+" FROM input", "a.txt", "-o", file), 0, "")
	}
	w.want(w.run("", "run", "--sql", "SELECT * EXCLUDE (s), s.* FROM input", "1.parquet", "2.parquet"), 0,
		"a,n,f,b,x,y\n1.0,,16777217.0,,1.0,\n1.5,x,0.5,new,2.5,3\n", "columns were matched by name", "1.parquet", "2.parquet")
}

func TestUnifiedSchema_NeverRoundsBigint(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.txt": "x\n"})
	for file, value := range map[string]string{"large.parquet": "-9007199254740993", "exact.parquet": "9007199254740991", "half.parquet": "0.5::DOUBLE", "huge.parquet": "1e18"} {
		w.want(w.run("", "run", "--sql", "SELECT "+value+" AS n, 1 AS k FROM input", "a.txt", "-o", file), 0, "")
	}
	w.want(w.run("", "run", "--sql", "SELECT n FROM input", "exact.parquet", "half.parquet"), 0, "n\n9007199254740991.0\n0.5\n")
	w.want(w.run("", "run", "--sql", "SELECT n FROM input", "exact.parquet", "huge.parquet"), 0, "n\n9007199254740991.0\n1e+18\n")
	w.want(w.run("", "run", "--sql", "SELECT min(n) FROM input", "huge.parquet", "large.parquet"), 1, "", "large.parquet")
	w.want(w.run("", "run", "--sql", "SELECT min(n) FROM input", "large.parquet", "half.parquet"), 1, "", `"n" is BIGINT, but the job reads it as DOUBLE`, "-9007199254740993")
	w.want(w.run("", "run", "--sql", "SELECT sum(k) AS k FROM input", "large.parquet", "half.parquet"), 0, "k\n2\n")
}

func TestUnifiedSchema_NeverRoundsHugeintOrDecimal(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for _, c := range []struct{ first, second, want, says string }{
		{first: "9007199254740993::HUGEINT", second: "0.5::DOUBLE", says: "9007199254740993"},
		{first: "-1180591620717411303425::HUGEINT", second: "0.5::FLOAT", says: "-1180591620717411303425"},
		{first: "1180591620717411303425::DECIMAL(30,0)", second: "0.5::DOUBLE", says: "1180591620717411303425"},
		{first: "9007199254740991::HUGEINT", second: "1e30", want: "x\n9007199254740991.0\n1e+30\n"},
		{first: "5::HUGEINT", second: "0.5", want: "x\n5.0\n0.5\n"},
		{first: "0.25", second: "5::DECIMAL(38,0)", want: "x\n0.25\n5.00\n"},
		{first: "repeat('9', 38)::DECIMAL(38,0)", second: "0.5", says: `"x"`},
	} {
		for _, extension := range []string{".parquet", ".arrow"} {
			w := newSerialWorkspace(t, nil)
			w.want(w.run("", "run", "SELECT "+c.first+" AS x", "-o", "1"+extension), 0, "")
			w.want(w.run("", "run", "SELECT "+c.second+" AS x", "-o", "2"+extension), 0, "")
			got := w.run("", "run", "SELECT x FROM input", "1"+extension, "2"+extension)
			if c.want != "" {
				w.want(got, 0, c.want)
			} else {
				w.want(got, 1, "", c.says)
			}
		}
	}
}

func TestFlags_TextOptionsReachReader(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"de.csv": "a||b||c\n1.234,5||NA||x\n2,5||3\n", "fasta.csv": ">a\nAC\nGT\n>b\nTT\n"})
	w.want(w.run("", "run", "--csv-delimiter", "||", "--csv-null", "NA", "--csv-decimal", ",", "--csv-thousands", ".", "--csv-null-padding",
		"--sql", "SELECT a + 1 AS a, b + 1 AS b, c FROM input", "de.csv"), 0, "a,b,c\n1235.5,,x\n3.5,4,\n")
	for _, input := range [][]string{{"fasta.csv"}, {"--follow", "-"}, {"--follow", "--dry-run", "fasta.csv"}} {
		args := append([]string{"run", "--record-start", "^>", "--sql", "SELECT length(line) AS n FROM input"}, input...)
		w.want(w.run(">a\nAC\nGT\n>b\nTT\n", args...), 0, "n\n8\n5\n")
	}
}

// feedFIFOs makes named pipes, and writes one line to each in turn, as tee does.
func (w *workspace) feedFIFOs(lines []string, names ...string) {
	for _, name := range names {
		w.makeFIFO(name)
	}
	go func() {
		var pipes []*os.File
		for _, name := range names {
			pipe, err := os.OpenFile(filepath.Join(w.dir, name), os.O_WRONLY, 0)
			if err != nil {
				return // no need to report this: the command will hang, which fails the test
			}
			defer pipe.Close()
			pipes = append(pipes, pipe)
		}
		for _, line := range lines {
			for _, pipe := range pipes {
				pipe.WriteString(line + "\n")
			}
		}
	}()
}

const pipeJoinQuery = "SELECT filename, sum(input.n * t.n) AS s FROM input JOIN t USING (k) GROUP BY ALL ORDER BY ALL"

func TestPipes_WorkAsInputAndTables(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	w.feedFIFOs([]string{"k,n", "a,2", "b,3"}, "table", "in.csv")
	w.want(w.run("k,n\na,5\n", "run", "--format", "csv", "--table", "t=table", "--sql", pipeJoinQuery, "in.csv", "-"), 0, "filename,s\n/dev/stdin,10\nin.csv,13\n")
	w.feedFIFOs([]string{"k,n", "a,2", "b,3", "c"}, "bad.csv")
	w.want(w.run("", "run", "--sql", "SELECT sum(n) FROM input", "bad.csv"), 1, "", " bad.csv")
	w.want(w.run("", "run", "--follow", "--sql", "FROM input", "bad.csv"), 2, "", "only as standard input")
	// A shell passes a process substitution, <(…), as an open pipe with a name such as /dev/fd/N.
	w.want(w.run("a b\n", "run", "--command", "cat", "/dev/fd/0"), 0, "a b\n")
}

func TestSubmit_UploadsPipesAndTables(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := newWorkspace(t, nil).startCluster()
	c.startWorker("w")
	outside := filepath.Join(t.TempDir(), "t.parquet") // outside the worker's data root
	c.want(c.run("k,n\nb,7\n", "run", "--format", "csv", "--sql", "FROM input", "-", "-o", outside), 0, "")
	c.feedFIFOs([]string{"k,n", "a,2", "b,3"}, "table", "in.csv")
	c.want(c.runClient("submit", "--sql", "FROM input", "in.csv"), 2, "", "the pipe in.csv", "--upload")
	c.want(c.runClient("submit", "--wait", "--upload", "--table", "t=table", "--sql", pipeJoinQuery, "in.csv"), 0, "filename,s\nin.csv,13\n")
	c.writePrivateFile("local.csv", "k,n\nb,2\n")
	c.want(c.runClient("submit", "--wait", "--upload", "--table", "t="+outside, "--sql", pipeJoinQuery, "local.csv"), 0, "filename,s\nlocal.csv,14\n")
}
