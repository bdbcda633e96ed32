package cli

import (
	"fmt"
	"os/exec"
	"path/filepath"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// runPythonScript writes files with pandas and pyarrow.
func (w *workspace) runPythonScript(script string) {
	w.Helper()
	cmd := exec.Command("python3", "-c", "import datetime, pandas, pyarrow as a, pyarrow.parquet as p\n"+script)
	cmd.Dir = w.dir
	if out, err := cmd.CombinedOutput(); err != nil {
		w.Fatalf("%v\n%s", err, out)
	}
}

func TestPandas_RangeIndexBecomesColumn(t *testing.T) {
	longtest.SkipCostly(t)
	w := newPythonWorkspace(t, nil, "pandas", "pyarrow")
	w.runPythonScript(`
def ranged(start, stop, step):
    index = pandas.RangeIndex(start, stop, step, name="id")
    return pandas.DataFrame({"v": range(1, len(index) + 1)}, index=index)
ranged(101, 104, 1).to_parquet("pandas.parquet")
ranged(9, 4, -3).to_parquet("down.parquet")
pandas.DataFrame({"id": [1, 5, 6], "v": [1, 2, 3]}).set_index("id").to_parquet("stored.parquet")
ranged(0, 60000, 2).to_parquet("large.parquet", row_group_size=7000)
table = a.Table.from_pandas(ranged(101, 104, 1))
for name, new in ("file.arrow", a.ipc.new_file), ("stream.arrow", a.ipc.new_stream):
    with new(name, table.schema) as out: out.write_table(table, 2)
pandas.DataFrame({"v": [1]}).to_parquet("plain.parquet")`)

	const rows = "v,id\n1,101\n2,102\n3,103\n"
	for args, want := range map[string]string{
		"'FROM input' pandas.parquet": rows,
		"'FROM input' file.arrow":     rows,
		"'FROM input' stream.arrow":   rows,
		"'FROM input' plain.parquet":  "v\n1\n",

		"'SELECT id FROM input' stored.parquet down.parquet":                                 "id\n1\n5\n6\n9\n6\n",
		"'SELECT id FROM input' down.parquet plain.parquet stored.parquet":                   "id\n9\n6\n\n1\n5\n6\n",
		"'SELECT sum(v) n FROM input' stored.parquet down.parquet":                           "n\n9\n",
		"'SELECT count(*) n FROM input WHERE id = 2 * v - 2' large.parquet --batch 9000":     "n\n30000\n",
		`"SELECT t.id FROM input JOIN 'down.parquet' t USING (v) ORDER BY 1" stored.parquet`: "id\n6\n9\n",
	} {
		w.want(w.runLine("run -q "+args), 0, want)
	}
}

func TestPandas_LostRangeIndexFailsOnlyJobsThatReadIt(t *testing.T) {
	longtest.SkipCostly(t)
	w := newPythonWorkspace(t, fileContents{"k.csv": "id,v\n7,1\n"}, "pandas", "pyarrow")
	w.runPythonScript(`
frame = pandas.DataFrame({"v": [1, 2, 3], "g": [0, 0, 1]}, index=pandas.RangeIndex(101, 104, name="id"))
frame.to_parquet("part", partition_cols=["g"])
frame.to_parquet("whole.parquet")
frame.reset_index().to_parquet("reset", partition_cols=["g"])
table = a.Table.from_pandas(frame)
p.write_table(table.slice(1), "sliced.parquet")
p.write_table(table.slice(0, 0), "empty.parquet")
with a.ipc.new_file("sliced.arrow", table.schema) as out: out.write_table(table.slice(1))
# The threads that wrote the partitions can abort Python while it shuts down, so skip the shutdown.
import os; os._exit(0)`)

	for _, args := range []string{
		"'FROM input' part", "'FROM input' sliced.arrow", "'SELECT v FROM input WHERE id > 101' part",
		"'SELECT sum(id) FROM input' whole.parquet sliced.parquet", "--command cat part",
		`"SELECT t.id FROM input JOIN 'sliced.parquet' t USING (v)" k.csv`, `"FROM 'sliced.parquet'"`,
	} {
		w.want(w.runLine("run -q "+args), 1, "", `column "id"`, "reset_index()")
	}
	for args, want := range map[string]string{
		"'SELECT v, g FROM input ORDER BY v' part":                    "v,g\n1,0\n2,0\n3,1\n",
		"'SELECT * EXCLUDE (id) FROM input' sliced.arrow":             "v,g\n2,0\n3,1\n",
		"'SELECT count(*) n FROM input' part":                         "n\n3\n",
		"'SELECT sum(id) n FROM input' reset":                         "n\n306\n",
		"'SELECT sum(id) n FROM input' whole.parquet empty.parquet":   "n\n306\n",
		`"SELECT input.id, g FROM input JOIN 'part' USING (v)" k.csv`: "id,g\n7,0\n",
		"--command 'basename {}' sliced.parquet":                      "sliced.parquet\n",
	} {
		w.want(w.runLine("run -q "+args), 0, want)
	}
}

func TestSpark_LegacyCalendarGivesRightDatesOrFails(t *testing.T) {
	longtest.SkipCostly(t)
	w := newPythonWorkspace(t, nil, "pandas", "pyarrow")
	// The numbers are those that Spark stores for 0001-01-01, 1000-03-01, 1582-10-04, 1582-10-15 and 2020-01-01.
	w.runPythonScript(`
old = {"org.apache.spark.version": "3.5.0", "org.apache.spark.legacyDateTime": ""}
spark2 = {"org.apache.spark.version": "2.4.8"}
def write(name, metadata, column, **options):
    p.write_table(a.table({"n": range(len(column)), "day": column}).replace_schema_metadata(metadata), name, **options)
days = a.array([-719164, -354220, -141428, -141427, 18262, None], a.date32())
write("old.parquet", old, days)
write("new.parquet", {"org.apache.spark.version": "3.5.0"}, a.array([-719162], a.date32()))
write("nested.parquet", old, a.array([[-719164]], a.list_(a.date32())))
write("young_nested.parquet", old, a.array([[18262]], a.list_(a.date32())), write_statistics=False)
for year in 1800, 2020:
    times = a.array([datetime.datetime(year, 1, 1)], a.timestamp("us"))
    write(f"int96_{year}.parquet", spark2, times, use_deprecated_int96_timestamps=True)
    write(f"micros_{year}.parquet", old, times)
    table = a.table({"day": times}).replace_schema_metadata(old)
    with a.ipc.new_file(f"{year}.arrow", table.schema) as out: out.write_table(table)
table = a.table({"day": days}).replace_schema_metadata(old)
with a.ipc.new_file("old.arrow", table.schema) as out: out.write_table(table)`)

	const days = "day\n0001-01-01\n1000-03-01\n1582-10-04\n1582-10-15\n2020-01-01\n\n"
	for args, want := range map[string]string{
		"'SELECT day FROM input' old.parquet":                        days,
		"'SELECT day FROM input' old.arrow":                          days,
		"'SELECT day FROM input' old.parquet new.parquet":            days + "0001-01-01\n",
		`"SELECT n FROM input WHERE day = '0001-01-01'" old.parquet`: "n\n0\n",
		"'SELECT year(day[1]) y FROM input' young_nested.parquet":    "y\n2020\n",
		"'SELECT year(day) y FROM input' int96_2020.parquet":         "y\n2020\n",
		"'SELECT year(day) y FROM input' 2020.arrow":                 "y\n2020\n",
		"'SELECT n FROM input' int96_1800.parquet":                   "n\n0\n",
	} {
		w.want(w.runLine("run -q "+args), 0, want)
	}
	w.want(w.run("{\"n\": 0}\n", "run", "-q", "--follow", "SELECT day FROM input JOIN 'old.parquet' USING (n)", "-"), 0, "day\n0001-01-01\n")
	for _, file := range []string{"int96_1800.parquet", "micros_1800.parquet", "1800.arrow", "nested.parquet"} {
		w.want(w.runLine("run -q 'FROM input' "+file), 1, "", "Spark's legacy calendar", "CORRECTED")
	}
}

func TestSpark_ReadsOnlyCommittedFilesOfStream(t *testing.T) {
	skipWithoutSQL(t)
	entry := func(path, action string) string {
		return fmt.Sprintf("\n{\"path\": \"hdfs://old/place/%s\", \"action\": %q}", path, action)
	}
	w := newWorkspace(t, fileContents{
		"s/_spark_metadata/0":         "v1" + entry("k=1/stale.csv", "add"),
		"s/_spark_metadata/1.compact": "v1" + entry("k=1/part-0.csv", "add") + entry("k=1/gone.csv", "add"),
		"s/_spark_metadata/2":         "v1" + entry("k=a%20b/part-1.csv", "add") + entry("k=1/gone.csv", "delete"),
		"s/_spark_metadata/.3.tmp":    "v1" + entry("k=1/part-1.csv", "add"),
		"s/k=1/part-0.csv":            "n\n1\n", "s/k=a b/part-1.csv": "n\n2\n",
		"s/k=1/part-1.csv": "n\n10\n", "s/k=1/stale.csv": "n\n20\n", "s/k=1/gone.csv": "n\n40\n", "plain/a.csv": "m\n0\n",
	})
	const sum = "run -q 'SELECT sum(n) n FROM input' "
	for args, want := range map[string]string{
		sum + "s":                       "n\n3\n",
		sum + "s/k=1":                   "n\n1\n",
		sum + "'s/*/*.csv'":             "n\n3\n",
		sum + "s/k=1/part-0.csv":        "n\n1\n",
		sum + "s --incremental --key k": "n\n3\n",
		`run -q "SELECT sum(n) n FROM input, 's/*/*.csv'" plain`: "n\n3\n",
		"run -q 'SELECT n FROM input' s/k=1 --follow --dry-run":  "n\n1\n",
	} {
		w.want(w.runLine(args), 0, want)
	}
	w.runAndWantNoNote(sum+"s", note.SkippedHidden)
	w.want(w.runLine(sum+"s/k=1/part-0.csv s/k=1/part-1.csv"), 1, "", "part-1.csv", "has not committed it")
	w.want(w.runLine(sum+"s/k=1/part-1.csv"), 1, "", "has not committed it", "copy it")

	w.writeFile("s/_spark_metadata/3", "v1"+entry("k=1/part-1.csv", "add"))
	w.want(w.runLine(sum+"s --incremental --key k"), 0, "n\n13\n")
	w.writeFile("s/_spark_metadata/5", "v1")
	w.want(w.runLine(sum+"s"), 1, "", "lacks the file for batch 4")
	w.writeFile("s/_spark_metadata/4", "v2\n")
	w.want(w.runLine(sum+"s"), 1, "", "version 1 of Spark's log")
}

func TestIceberg_StaleVersionHintFails(t *testing.T) {
	longtest.SkipCostly(t)
	w := newPythonWorkspace(t, nil, "pandas", "pyarrow")
	table, _ := filepath.Abs("../../engine/connectors/lakehouse/iceberg/testdata/positions")
	w.runPythonScript(fmt.Sprintf(`
import json, os, shutil
shutil.copytree(%q, "t"); os.chdir("t/metadata")
os.rename("v10.metadata.json", "00010-b.metadata.json")
m = json.load(open("00010-b.metadata.json"))
m["current-snapshot-id"] = m["refs"]["main"]["snapshot-id"] = m["snapshots"][0]["snapshot-id"]
json.dump(m, open("00009-a.metadata.json", "w"))
open("../../snapshot", "w").write(str(m["current-snapshot-id"]))`, table))
	count := func(table string) commandResult { return w.run("", "run", "-q", countRowsQuery, table) }

	w.writeFile("t/metadata/version-hint.text", "00010-b")
	w.want(count("t"), 0, "n\n753\n")
	w.writeFile("t/metadata/version-hint.text", "00009-a")
	w.want(count("t"), 1, "", "points to 00009-a", "00010-b.metadata.json may be missing")
	w.want(count("t/metadata/00009-a.metadata.json"), 0, "n\n800\n")
	w.want(count("t?version="+w.readFile("snapshot")), 0, "n\n800\n")
}

func TestUnifiedSchemas_NeverRoundNestedIntegers(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for _, c := range []struct{ first, second, want string }{
		{"[9007199254740993]", "[0.5::DOUBLE]", ""},
		{"{a: 1, b: [9007199254740993]}", "{B: [0.5::DOUBLE]}", ""},
		{"MAP {1: 9007199254740993}", "MAP {1: 0.5::DOUBLE}", ""},
		{"[9007199254740993::HUGEINT]", "[0.5::DOUBLE]", ""},
		{"[5::BIGINT]", "[1e300]", "v\n[5.0]\n[1e+300]\n"},
		{"[16777217]", "[0.5::FLOAT]", "v\n[16777217.0]\n[0.5]\n"},
	} {
		w := newSerialWorkspace(t, nil)
		w.want(w.run("", "run", "SELECT "+c.first+" AS v", "-o", "1.parquet"), 0, "")
		w.want(w.run("", "run", "SELECT "+c.second+" AS v", "-o", "2.parquet"), 0, "")
		if got := w.runLine("run -q 'FROM input' 1.parquet 2.parquet"); c.want == "" {
			w.want(got, 1, "", "9007199254740993")
		} else {
			w.want(got, 0, c.want)
		}
	}
}
