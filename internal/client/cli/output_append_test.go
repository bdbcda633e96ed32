package cli

import (
	"io/fs"
	"os"
	"path"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// appendCase is a job that adds to the folder "o". The folder's existing content comes from files, from DuckDB, or
// from an earlier run.
type appendCase struct {
	files          map[string]string
	setupSQL       string // a statement that writes the existing content
	earlierRunArgs string // the arguments of an earlier run that writes the existing content
	appendRunArgs  string // the arguments of the tested run, without the output
	stdin          string
	wantStderr     string // the expected text on standard error
	readBackSQL    string // a DuckDB query that reads the result, with O for the folder; empty if the job is refused
	wantRows       string
}

type fileContents = map[string]string

// copyToParquetSQL returns the statement that writes a query's rows into the folder o.
func copyToParquetSQL(query, options string) string {
	return "COPY (" + query + ") TO 'DIR/o' (FORMAT parquet, " + options + ")"
}

const unpartitionedCopyOption = "PER_THREAD_OUTPUT"

var appendCases = map[string]appendCase{
	"a backfill": {
		setupSQL: copyToParquetSQL("FROM (VALUES ('Zürich', 1), (NULL, 2), ('x', 3)) t(City, v)", "PARTITION_BY City, COMPRESSION zstd, FILE_EXTENSION 'zstd.parquet'"),
		files:    fileContents{"n.csv": "v,city\n10,Zürich\n20,\n"}, appendRunArgs: "'FROM input' n.csv --overwrite-partitions", wantStderr: "(--output-format parquet)",
		readBackSQL: "SELECT v, (SELECT DISTINCT compression || type FROM parquet_metadata('O/*/*')) FROM 'O/City=*/*.zstd.parquet'", wantRows: "[[3 ZSTDINT32] [10 ZSTDINT32] [20 ZSTDINT32]]",
	},
	"all spellings of a value": {
		files: fileContents{
			"o/s=1.0/h=2026-01-06 10%3A00%3A00.0/a.csv": "v\n1\n", "o/s=1/h=2026-01-06T10:00:00/a.csv": "v\n2\n", "o/s=1/h=2026-01-06T10:00:00/.a.csv.crc": "x",
			"o/s=1.5/h=2026-01-06T10:00:00/a.csv": "v\n3\n", "n.csv": "s,h,v\n1,2026-01-06 10:00:00,4\n2,2026-01-06 10:00:00,5\n",
		},
		appendRunArgs: "'FROM input' n.csv --overwrite-partitions", readBackSQL: "SELECT v FROM 'O/*/*/*.csv'", wantRows: "[[3] [4] [5]]",
	},
	"a padded month": {files: fileContents{"o/m=01/a.csv": "v\n1\n"}, appendRunArgs: "'SELECT 1 m, 2 v' --overwrite-partitions", wantStderr: "would not replace it"},
	"a leading zero": {
		files: fileContents{"o/z=01234/a.csv": "v\n1\n"}, appendRunArgs: "'SELECT 1234 z, 2 v' --append", wantStderr: "leading zeros",
		readBackSQL: "SELECT v FROM 'O/z=1234/*.csv'", wantRows: "[[2]]",
	},
	"versions as text": {
		files: fileContents{"o/z=1.10/a.csv": "v\n1\n"}, appendRunArgs: `"SELECT '1.1' z, 2 v" --overwrite-partitions`, wantStderr: "may take it for text",
		readBackSQL: "SELECT v FROM 'O/*/*.csv'", wantRows: "[[1] [2]]",
	},
	"versions as numbers": {files: fileContents{"o/z=1.10/a.csv": "v\n1\n", "o/z=1.2/a.csv": "v\n1\n"}, appendRunArgs: "'SELECT 1.1 z, 2 v' --overwrite-partitions", wantStderr: "equal as numbers"},
	"a recorded type":     {earlierRunArgs: "'SELECT 1 k, 1 v' -o o --partition-by k --output-format arrow", appendRunArgs: "'SELECT 1.5 k, 2 v' --append", wantStderr: `the value "1.5"`},
	"partitions inside the files": {
		setupSQL: copyToParquetSQL("SELECT 1 k, 1 v", "PARTITION_BY k, WRITE_PARTITION_COLUMNS"), appendRunArgs: "'SELECT 3 v, 2 k' --append",
		readBackSQL: "FROM read_parquet('O/*/*', hive_partitioning = false)", wantRows: "[[1 1] [2 3]]",
	},
	"guessed types": {
		setupSQL: copyToParquetSQL("SELECT 1.5::DOUBLE a, DATE '2026-01-01' b, '01' c, 1.25 d, TIMESTAMP '2026-01-01' e, [1] f", unpartitionedCopyOption),
		files:    fileContents{"n.csv": "a,b,c,d,e\n2,,12,0.1,2026-01-02\n"}, appendRunArgs: "'FROM input' n.csv --append", wantStderr: `"f" is in the output folder`,
		readBackSQL: "SELECT concat_ws('|', a, typeof(b), typeof(c), d, e, typeof(f)) FROM 'O/part*.parquet'", wantRows: "[[2.0|DATE|VARCHAR|0.10|2026-01-02 00:00:00|INTEGER[]]]",
	},
	"nested types and a new column": {
		setupSQL:      copyToParquetSQL("SELECT {a: [1.5::DOUBLE], b: 1} s, MAP {'k': 1.5} m, uuid() u, INTERVAL 1 DAY i, now() t", unpartitionedCopyOption),
		appendRunArgs: `"SELECT 7 n, {c: 3, a: [2]} s, MAP {'k': 2} m, uuid() u, INTERVAL 2 DAY i, now() t" --append`, wantStderr: `"n" is new`,
		readBackSQL: "SELECT concat_ws('|', s, m, typeof(u), i, n) FROM 'O/part*.parquet'", wantRows: "[[{'a': [2.0], 'b': NULL, 'c': 3}|{k=2.0}|UUID|2 days|7]]",
	},
	"a rounded integer": {setupSQL: copyToParquetSQL("SELECT 1::DOUBLE v", unpartitionedCopyOption), appendRunArgs: "'SELECT 9007199254740993 v' --append", wantStderr: "9007199254740993"},
	"a rounded decimal": {setupSQL: copyToParquetSQL("SELECT [1.5] v", unpartitionedCopyOption), appendRunArgs: "'SELECT [1.25] v' --append", wantStderr: `"1.25"); CAST it if such values may change`},
	"a time of day":     {setupSQL: copyToParquetSQL("SELECT today() v", unpartitionedCopyOption), appendRunArgs: `"SELECT TIMESTAMP '2026-01-01 10:00:00' v" --append`, wantStderr: "is DATE in the folder"},
	"another type":      {setupSQL: copyToParquetSQL("SELECT 1 v", unpartitionedCopyOption), appendRunArgs: `"SELECT error('ran')::DATE v" --append`, wantStderr: "is INTEGER in the folder"},
	"a renamed column":  {setupSQL: copyToParquetSQL("SELECT 1 k, 1 v", unpartitionedCopyOption), appendRunArgs: "'SELECT 1 k, 1 w' --append", wantStderr: "rename it"},
	"another codec":     {setupSQL: copyToParquetSQL("SELECT 1 v", unpartitionedCopyOption), appendRunArgs: "'SELECT 1 v' --append --compression zstd", wantStderr: "their compression is snappy"},
	"milliseconds": {
		setupSQL: copyToParquetSQL("SELECT TIMESTAMP_MS '2026-01-01' v", unpartitionedCopyOption), appendRunArgs: `"SELECT TIMESTAMP '2026-01-02' v" --append`,
		readBackSQL: "SELECT count(*) FROM parquet_schema('O/*.parquet') WHERE logical_type LIKE '%MilliSeconds%'", wantRows: "[[2]]",
	},
	"another time zone": {
		setupSQL: copyToParquetSQL("SELECT now() v", unpartitionedCopyOption), appendRunArgs: "'SELECT now() v' --append --time-zone Asia/Tokyo", wantStderr: `the time zone "UTC"`,
		readBackSQL: "SELECT count(v) FROM 'O/*.parquet'", wantRows: "[[2]]",
	},
	"COPY": {
		setupSQL: copyToParquetSQL("SELECT 1 v", unpartitionedCopyOption), earlierRunArgs: `"COPY (SELECT 2 v) TO 'o/' (APPEND)"`, appendRunArgs: "'SELECT 3 w LIMIT 0' --append", wantStderr: "the columns v",
	},
	"columns at run time": {
		files: fileContents{"o/a.csv": "b,a\n1,2\n", "n.csv": "k,v\na,4\nb,3\n"}, appendRunArgs: "'PIVOT input ON k USING sum(v)' n.csv --append",
		readBackSQL: "SELECT content FROM read_text('O/part*')", wantRows: "[[b,a\n3,4\n]]",
	},
	"a dialect": {
		files: fileContents{"o/a.csv": "n;s\n1;\"a \\\"b\\\"; c\"\n", "o/README.txt": "hello\n"}, appendRunArgs: `"SELECT chr(34) S, 2 n" --append`,
		readBackSQL: "SELECT content FROM read_text('O/part*.csv')", wantRows: "[[n;s\n2;\"\\\"\"\n]]",
	},
	"no header": {files: fileContents{"o/a.csv": "1,2\n3,4\n"}, appendRunArgs: "'SELECT 5 a, 6 b' --append", readBackSQL: "SELECT column0, column1 FROM 'O/*.csv'", wantRows: "[[1 2] [3 4] [5 6]]"},
	"a stream": {
		earlierRunArgs: "'SELECT 1 k, 2 a, 3 b' -o 'o/*.tsv.gz' --partition-by k", stdin: `{"b":6,"a":5,"k":4}` + "\n",
		appendRunArgs: "'FROM input' - --follow", readBackSQL: `SELECT a, b, k FROM read_csv('O/*/*.tsv.gz', delim = '\t')`, wantRows: "[[2 3 1] [5 6 4]]",
	},
	"an incremental run": {
		earlierRunArgs: "'SELECT 1 k, 2 a' -o o --partition-by k --output-format json.zst", files: fileContents{"n.csv": "k,a\n3,4\n"},
		appendRunArgs: "'FROM input' n.csv --incremental --append", wantStderr: "json.zst", readBackSQL: "SELECT a, k FROM 'O/*/*.jsonl.zst'", wantRows: "[[2 1] [4 3]]",
	},
	"a program's text": {
		earlierRunArgs: "'SELECT 1 v' -o o --compression gzip", files: fileContents{"n.csv": "v\n2\n"}, appendRunArgs: "--command gzip n.csv --append",
		readBackSQL: "SELECT v FROM 'O/*.csv.gz'", wantRows: "[[1] [2]]",
	},
	"a program's header":  {files: fileContents{"o/a.csv": "v\n1\n", "n.csv": "w\n2\n"}, appendRunArgs: "--command cat n.csv --append", wantStderr: "the result has w"},
	"a new column in CSV": {files: fileContents{"o/a.csv": "v\n1\n"}, appendRunArgs: "'SELECT 1 v, 2 w' --append", wantStderr: "the same header"},
	"a time among dates":  {files: fileContents{"o/a.json": `{"v":"2026-01-06"}` + "\n"}, appendRunArgs: `"SELECT TIMESTAMP '2026-01-06 10:00' v" --append`, wantStderr: "is DATE in the folder"},
	"a string in JSON":    {files: fileContents{"o/a.json": `{"v":1}` + "\n"}, appendRunArgs: `"SELECT 'x' v" --append`, wantStderr: "is BIGINT in the folder"},
	"another format":      {files: fileContents{"o/a.csv": "v\n1\n"}, appendRunArgs: "'SELECT 1 v' --append --output-format json", wantStderr: "they are CSV"},
	"another compression": {files: fileContents{"o/a.csv": "v\n1\n"}, appendRunArgs: "'SELECT 1 v' --append --output-format csv.gz", wantStderr: "compression is none"},
	"other partitions":    {files: fileContents{"o/k=1/a.csv": "v\n1\n"}, appendRunArgs: "'SELECT 1 k, 1 v' --append --partition-by v", wantStderr: "partitioned by k"},
	"no partitions":       {files: fileContents{"o/a.csv": "v\n1\n"}, appendRunArgs: "'SELECT 1 v' --overwrite-partitions", wantStderr: "no partitions"},
	"a foreign format":    {files: fileContents{"o/a.orc": "ORC\x01\x02"}, appendRunArgs: "'SELECT 1 v' --append", wantStderr: "an ORC file"},
	"a table":             {files: fileContents{"o/_spark_metadata/0": "v1"}, appendRunArgs: "'SELECT 1 v'", wantStderr: "a Spark stream"},
	"a table above":       {files: fileContents{"metadata/v1.metadata.json": "{}"}, appendRunArgs: "'SELECT 1 v'", wantStderr: "an Iceberg table"},
	"a table below":       {files: fileContents{"o/t/_delta_log/0.json": "{}"}, appendRunArgs: "'SELECT 1 v' --overwrite", wantStderr: "a Delta table"},
}

// listFilesBelow lists the files in a folder of the workspace, at any depth.
func (w *workspace) listFilesBelow(folder string) (names []string) {
	_ = fs.WalkDir(os.DirFS(w.dir), folder, func(name string, e fs.DirEntry, err error) error {
		if err == nil && !e.IsDir() && !strings.Contains(name, "_millrace-") {
			names = append(names, name)
		}
		return nil
	})
	return names
}

func (c appendCase) writeExistingOutput(w *workspace) {
	if c.setupSQL != "" {
		w.queryDuckDB(c.setupSQL)
	}
	if c.earlierRunArgs != "" {
		w.mustStdout(w.run("", w.splitArgs("run "+c.earlierRunArgs)...))
	}
}

// runAndCheck runs the case's job, and checks the outcome. It calls the given function to get a local folder that holds
// the job's output.
func (c appendCase) runAndCheck(w *workspace, output string, fetch func() string) {
	got := w.run(c.stdin, append(w.splitArgs("run "+c.appendRunArgs), "-o", output)...)
	if c.readBackSQL == "" {
		w.want(got, 1, "", c.wantStderr)
		return
	}
	w.want(got, 0, "", c.wantStderr)
	if rows := w.queryDuckDB(strings.ReplaceAll(c.readBackSQL, "'O/", "'DIR/"+fetch()+"/") + " ORDER BY ALL"); rows != c.wantRows {
		w.Errorf("DuckDB reads %s, want %s", rows, c.wantRows)
	}
}

func TestAppend_MatchesExistingFolderOrIsRejected(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for name, c := range appendCases {
		t.Run(name, func(t *testing.T) {
			w := newInProcessWorkspace(t, c.files)
			c.writeExistingOutput(w)
			before := w.listFilesBelow("o")
			c.runAndCheck(w, "o", func() string { return "o" })
			if after := w.listFilesBelow("o"); c.readBackSQL == "" && !slices.Equal(before, after) {
				t.Errorf("the refused job has changed %q to %q", before, after)
			}
		})
	}
}

func TestAppend_MatchesExistingFolderInBucket(t *testing.T) {
	skipWithoutSQL(t)
	for _, name := range []string{"a backfill", "all spellings of a value", "a program's header", "a table above"} {
		t.Run(name, func(t *testing.T) {
			forEachBucketEmulator(t, func(w bucketWorkspace) {
				c := appendCases[name]
				w.workspace = newSerialWorkspace(w.T, c.files)
				w.extraEnv = w.bucket.Env()
				c.writeExistingOutput(w.workspace)
				for _, name := range w.listFilesBelow(".") {
					content, _ := os.ReadFile(path.Join(w.dir, name))
					w.bucket.Put(name, string(content))
				}
				c.runAndCheck(w.workspace, w.bucket.URL("o"), func() string { w.downloadBucket(); return "copy/o" })
			})
		})
	}
}

func TestAppend_DetectsFolderChangeBeforeCommit(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, fileContents{"n.txt": "a\n", "0/a.json": `{"line":1}` + "\n", "1/a.csv": "line\na\n", "2/k=1/a.json": `{"line":"a"}` + "\n"})
	for theirs, says := range map[string]string{"0": "is BIGINT in the folder", "1": "now holds a.csv", "2": "now holds k=1/a.json"} {
		out := "o" + theirs
		w.want(w.run("", "run", "--shell", "--command", "cp -R "+theirs+"/* "+out+"; cat", "n.txt", "-o", out, "--append", "--output-format", "json"), 1, "", says)
		if files := w.listFilesBelow(out); len(files) != 1 {
			t.Errorf("the folder holds %q", files)
		}
	}
}

func TestAdvice_ForNonEmptyFolderMatchesJob(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, fileContents{"o/k=1/a.csv": "v\n1\n", "o/k=2/a.csv": "v\n2\n", "in/a.csv": "v\n1\n"})
	follow := func(args, flags []string, files, want string) {
		t.Helper()
		w.mustStdout(w.run("", slices.Concat(args, flags)...))
		if got := w.queryDuckDB("SELECT v FROM 'DIR/" + files + "' ORDER BY v"); got != want {
			t.Errorf("with %s, the rows are %s, want %s", flags, got, want)
		}
	}
	args := w.splitArgs("run 'SELECT 2 k, 3 v' -o o")
	remedies := w.runAndWantNotes(args, note.OutputHasPartitions).GetRemedies()
	follow(args, remedies[2].GetFlags(), "o/*/*.csv", "[[1] [3]]")
	follow(args, remedies[1].GetFlags(), "o/*/*.csv", "[[1] [3] [3]]")

	args = w.splitArgs("run 'FROM input' in --store s -o p")
	follow(args, nil, "p/*.csv", "[[1]]")
	w.writeFile("in/b.csv", "v\n2\n")
	follow(args, w.runAndWantNotes(args, note.OutputOfEarlierRun).GetRemedies()[1].GetFlags(), "p/*.csv", "[[1] [2]]")
	w.writeFile("in/c.csv", "v\n3\n")
	follow(args, []string{"--incremental"}, "p/*.csv", "[[1] [2] [3]]")
}

func TestAdvice_OnOutputOptionsWorks(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const copies = `"COPY (SELECT 1 k, 1 v) TO 'o' (FORMAT parquet, PARTITION_BY k)"`
	for _, c := range []struct{ args, advice string }{
		{copies, ""},
		{copies, "--overwrite-partitions"},
		{copies, "--append"},
		{"'SELECT 2 v' -o o/k=2/", "--output-format parquet"},
		{"'SELECT 3 v' -o o/k=2/ --overwrite", "--output-format parquet"},
		{"'SELECT 1 v' -o out.csv.gz --compression gzip", ""},
	} {
		if c.advice != "" {
			w.want(w.run("", w.splitArgs("run "+c.args)...), 1, "", c.advice)
		}
		w.mustStdout(w.run("", w.splitArgs("run "+c.args+" "+c.advice)...))
	}
	if got := w.queryDuckDB("SELECT v FROM 'DIR/o/*/*.parquet' ORDER BY v"); got != "[[1] [1] [3]]" {
		t.Errorf("the rows are %s", got)
	}
}
