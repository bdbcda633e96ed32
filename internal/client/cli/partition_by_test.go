package cli

import (
	"cmp"
	"fmt"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// readPartitionFiles returns the content of the file in each subfolder. Each subfolder must have exactly one file.
func (w *workspace) readPartitionFiles(folder string) map[string]string {
	w.Helper()
	found, root := map[string]string{}, os.DirFS(filepath.Join(w.dir, folder))
	err := fs.WalkDir(root, ".", func(name string, entry fs.DirEntry, err error) error {
		if err != nil || entry.IsDir() || strings.HasPrefix(name, "_SUCCESS") {
			return err
		}
		if _, twice := found[path.Dir(name)]; twice {
			w.Errorf("%s has several files", path.Dir(name))
		}
		text, err := fs.ReadFile(root, name)
		found[path.Dir(name)] = string(text)
		return err
	})
	if err != nil {
		w.Fatal(err)
	}
	return found
}

func (w *workspace) wantPartitions(folder string, want map[string]string) {
	w.Helper()
	if got := w.readPartitionFiles(folder); !maps.Equal(got, want) {
		w.Errorf("%s holds %.2000q, want %.2000q", folder, fmt.Sprint(got), fmt.Sprint(want))
	}
}

func TestPartitionBy_WritesOneFilePerValueInSourceOrder(t *testing.T) {
	skipWithoutSQL(t)
	rows, want := []string{"id,country,year\n"}, map[string]string{}
	for i := range 9_000 {
		id, country, year := i*7919%9_000, []string{"AT", "DE", "CH"}[i%3], 2020+i/2_000
		rows = append(rows, fmt.Sprintf("%d,%s,%d\n", id, country, year))
		folder := fmt.Sprintf("country=%s/year=%d", country, year)
		if want[folder] == "" {
			want[folder] = "id\n"
		}
		want[folder] += fmt.Sprintln(id)
	}
	w := newWorkspace(t, map[string]string{"a.csv": strings.Join(rows, ""), "out/country=AT/year=2020/old.csv": "old", "out/country=US/old.csv": "old"})
	for _, more := range []string{"--batch=1/5", "--batch=1/3 --partitions=7"} {
		args := []string{"run", "--sql", "FROM input", "a.csv", "-o", "out", "--overwrite", "--partition-by", "Country, year"}
		w.want(w.run("", append(args, strings.Fields(more)...)...), 0, "", "wrote 15 files")
		w.wantPartitions("out", want)
	}
}

// escapedPartitionValues pairs SQL literals with the names of their partition folders. DuckDB chooses the same names,
// except for non-ASCII letters and for strings that read "NULL".
var escapedPartitionValues = [][2]string{
	{"NULL", "__HIVE_DEFAULT_PARTITION__"}, {"''", ""}, {"'null'", "%6Eull"}, {"'__HIVE_DEFAULT_PARTITION__'", "%5F_HIVE_DEFAULT_PARTITION__"},
	{"'../../x'", "..%2F..%2Fx"}, {"'..'", ".."}, {"'a=b'", "a%3Db"}, {"'50%'", "50%25"}, {"'%41'", "%2541"}, {"'é +'", "é%20%2B"},
	{"chr(10) || chr(1) || chr(8238)", "%0A%01%E2%80%AE"}, {"'x.gz'", "x.gz"},
}

func TestPartitionBy_EscapedValuesRoundTrip(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	var values, folders []string
	for _, odd := range escapedPartitionValues {
		values, folders = append(values, odd[0]), append(folders, "k="+odd[1])
	}
	slices.Sort(folders)
	value := "[" + strings.Join(values, ", ") + "][n + 1]"
	check := "SELECT count(*) AS n, count(*) FILTER (k IS NOT DISTINCT FROM " + value + ") AS same FROM "
	w := newWorkspace(t, map[string]string{"a.csv": "n\n" + strings.Repeat("0\n1\n2\n3\n4\n5\n6\n7\n8\n9\n10\n11\n", 2)})
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	for _, format := range []string{"csv", "json", "parquet", "arrow"} {
		w.want(w.run("", "run", "-q", "--sql", "SELECT "+value+" AS k, n FROM input", "a.csv", "--batch=1/2", "--partitions=3",
			"-o", format, "--output-format", format, "--partition-by", "k"), 0, "")
		if got := slices.Sorted(maps.Keys(w.readPartitionFiles(format))); !slices.Equal(got, folders) {
			t.Errorf("%s: the folders are %q, want %q", format, got, folders)
		}
		w.want(w.run("", "run", "-q", "--sql", check+"input", format), 0, "n,same\n24,24\n")
		if format == "arrow" {
			continue // skip the comparison, because DuckDB needs an extension to read Arrow files
		}
		rows, err := db.Rows(t.Context(), check+"read_"+format+"("+duckdb.QuoteString(filepath.Join(w.dir, format, "*/part*"))+")")
		if got := fmt.Sprint(rows); err != nil || got != "[[24 24]]" {
			t.Errorf("DuckDB reads %s of %s: %v", got, format, err)
		}
	}
}

func TestPartitionBy_WorksForEveryKindOfResult(t *testing.T) {
	longtest.Skip(t)
	skipWithoutSQL(t)
	const odd = `SELECT k::ENUM('b', 'a') AS k, 'x'::ENUM('x') AS e, n::HUGEINT << 125 AS h, '101'::BIT AS b, INTERVAL 1 MONTH AS i, n AS h FROM input WHERE n = 1`
	w := newWorkspace(t, map[string]string{
		"a.csv": "k,n\na,1\nb,2\na,3\n",
		"f.py":  "def f(record):\n    return record\n\ndef none(record):\n    pass\n",
	})
	plain := map[string]string{"k=a": "n\n1\n3\n", "k=b": "n\n2\n"}
	for i, test := range []struct {
		args []string
		want map[string]string
	}{
		{[]string{"--command=cat", "--command-output=csv", "--columns=k VARCHAR, n BIGINT"}, plain},
		{[]string{"--python=f.py:f"}, plain},
		{[]string{"--python=f.py:none"}, nil},
		{[]string{"--sql=FROM input WHERE n > 9"}, nil},
		{[]string{"--sql=SELECT k, sum(n) FROM input GROUP BY k", "--output-format=lines", "--partitions=2"}, map[string]string{"k=a": "4\n", "k=b": "2\n"}},
		{[]string{"--sql=SELECT if(n = 2, '-0.0', '0.0')::DOUBLE AS k, n FROM input"}, map[string]string{"k=0.0": "n\n1\n3\n", "k=-0.0": "n\n2\n"}},
		{[]string{"--sql=SELECT ['nan', '1', '-nan'][n]::DOUBLE AS k, n FROM input"}, map[string]string{"k=nan": "n\n1\n3\n", "k=1.0": "n\n2\n"}},
		{[]string{"--sql=SELECT ['nan', 'a', '-nan'][n] AS k, n FROM input"}, map[string]string{"k=nan": "n\n1\n", "k=a": "n\n2\n", "k=-nan": "n\n3\n"}},
		{[]string{"--sql=" + odd}, map[string]string{"k=a": "e,h,b,i,h_1\nx,42535295865117307932921825928971026432,101,1 month,1\n"}},
	} {
		out := fmt.Sprint("out", i)
		w.want(w.run("", append([]string{"run", "-q", "a.csv", "--batch=1/3", "-o", out, "--partition-by=k"}, test.args...)...), 0, "")
		w.wantPartitions(out, test.want)
	}
}

func TestPartitionBy_InvalidColumnsWriteNothing(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "k,n\na,1\nb,300\n"})
	for columns, message := range map[string]string{
		"country": `no column "country" for --partition-by (sink.files.partition_by); its columns are k, n`,
		"n,k":     "names all columns of the result",
		"k":       "would have a name of 302 bytes",
	} {
		w.want(w.run("", "run", "--sql", "SELECT repeat(k, n) AS k, n FROM input", "a.csv", "-o", "out", "--partition-by", columns, "--keep=0"), 1, "", message)
		if left := w.listFolder("."); len(left) != 1 {
			t.Errorf("%s: the folder has %q", columns, left)
		}
	}
}

// The partitions have long names, so that the list of a batch's files is too large to fit in the batch's outcome.
func TestPartitionBy_RetryRewritesAllPartitions(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := startClusterWithTwoBadLines(t)
	c.writePrivateFile("job.yaml", "source: {files: [a.txt]}\nbatch: {batches: 1}\nlimits: {max_bad: 9}\nretries: 0\nsink: {files: {folder: out, partition_by: [k]}}\nstages:\n"+
		"  - command: "+c.scriptCommand("picky.sh")+"\n  - sql: SELECT line, lpad((line[2:]::INT % 250)::VARCHAR, 250, 'x') AS k FROM input\n")
	first, whole := map[string]string{}, map[string]string{}
	for i := range 400 {
		number := fmt.Sprint(i % 250)
		folder := "k=" + strings.Repeat("x", 250-len(number)) + number
		add := func(to map[string]string) { to[folder] = cmp.Or(to[folder], "line\n") + fmt.Sprintf("n%04d\n", i) }
		if add(whole); i != 123 && i != 321 {
			add(first)
		}
	}
	id := c.submit("job.yaml")
	c.want(c.runClient("get", "--watch", id), 0, "", "2 bad records were sent to the dead letters")
	c.writePrivateFile("broken", "none\n")
	c.wantPartitions("out", first)
	c.want(c.runClient("retry", id), 0, "2 records were retried: 2 succeeded, 0 dead-lettered again; the job's earlier output in "+filepath.Join(c.dir, "out")+" was replaced\n")
	c.wantPartitions("out", whole)
}
