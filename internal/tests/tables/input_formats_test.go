//go:build linux && cgo

package tables

import (
	"encoding/binary"
	"hash/crc32"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/must"
)

// expectRunOutput runs a job, and checks that its CSV result equals want. It returns the job's standard error.
func (u *testUser) expectRunOutput(want string, args ...string) string {
	u.Helper()
	e := u.mustRun(u.millraceCommand(append([]string{"run"}, args...)...))
	if e.stdout != want {
		u.Errorf("%q gives\n%swant\n%s", args, e.stdout, want)
	}
	return e.stderr
}

// requirePythonModules skips the test if Python lacks one of the named modules. In CI, it fails the test instead.
func (u *testUser) requirePythonModules(names string) {
	if u.programCommand("python3", "-c", "import "+names).Run() != nil && os.Getenv("CI") != "true" {
		u.Skip("SKIPPED: Python lacks " + names)
	}
}

func TestInput_ReadsAvroAndRefusesToWriteIt(t *testing.T) {
	u := newTestUser(t)
	u.requirePythonModules("fastavro, pyarrow")
	script, err := filepath.Abs("testdata/avro_files.py")
	must.OK(u, err)
	u.mustRun(u.programCommand("python3", script))
	u.runMillrace("run", "FROM read_avro('all-*.avro')", "-o", "all.parquet")
	u.mustRun(u.programCommand("python3", script, "all.parquet", "all-bzip2.avro", "all-deflate.avro", "all-null.avro", "all-xz.avro"))

	u.expectRunOutput("types\n\"INTEGER FLOAT BLOB VARCHAR DECIMAL(38,2) UUID TIMESTAMP WITH TIME ZONE TIMESTAMP MAP(VARCHAR, BIGINT) STRUCT(n INTEGER, id UUID)\"\n",
		"SELECT DISTINCT concat_ws(' ', typeof(small), typeof(single), typeof(hash), typeof(suit), typeof(price), typeof(id), typeof(zoned), "+
			"typeof(wall), typeof(pairs), typeof(part)) AS types FROM 'all-null.avro'")
	u.expectRunOutput("span,type\n1 month 2 days 00:00:03.004,JSON\n", "SELECT span, typeof(next) AS type FROM rare.avro")
	u.expectRunOutput("n,b,more,filename\n1,,,v1.avro\n1099511627776,y,x,v2.avro\n",
		"SELECT n, s.b, more, filename FROM input ORDER BY n", "v*.avro")

	u.runMillrace("run", "FROM input", "v1.avro", "-o", "out.avro/")
	if files, _ := filepath.Glob(u.path("out.avro/*.parquet")); len(files) != 1 {
		t.Errorf("a folder gets the Parquet files %q", files)
	}
	u.mustRun(u.programCommand("sh", "-c", "mkdir -p held ice/data && cp v1.avro held && cp v1.avro ice/data"))
	u.writeFile("ice/metadata/v1.metadata.json", "{}")

	for text, args := range map[string][]string{
		"can't write .avro":         {"v1.avro", "-o", "a.avro"},
		"can't be written as .avro": {"v1.avro", "-o", "new/*.avro"},
		"can't write such files":    {"v1.avro", "-o", "held/", "--append"},
		"is not one of":             {"v1.avro", "--output-format", "avro"},
		"?registry=URL":             {"kafka://localhost/t", "--format", "avro", "--follow"},
		"is an Iceberg table":       {"ice/data/*.avro"},
	} {
		u.expectFailure(text, append([]string{"run", "FROM input"}, args...)...)
	}
}

// Millrace reads xz files, including concatenated and padded streams, and rejects corrupt or oversized ones.
func TestInput_ReadsXZAndRefusesToWriteIt(t *testing.T) {
	u := newTestUser(t)
	u.requirePythonModules("lzma")
	xz := func(text string) string {
		return u.runPython("import lzma, sys; sys.stdout.buffer.write(lzma.compress(sys.argv[1].encode()))", text)
	}

	first, second := xz("n\n1\n2\n"), xz("3\n")
	u.writeFile("a.csv.xz", first+"\x00\x00\x00\x00"+second)
	u.expectRunOutput("s\n6\n", "SELECT sum(n) AS s FROM a.csv.xz")
	u.expectRunOutput("4\n", "--command", "wc -l", "a.csv.xz")
	piped := u.millraceCommand("run", "SELECT sum(n) AS s FROM input", "--format", "csv", "-")
	piped.Stdin = strings.NewReader(first)
	if got := u.mustRun(piped).stdout; got != "s\n3\n" {
		t.Errorf("standard input gives %q", got)
	}

	// A log file gains one line, and is then rotated and compressed. The next incremental run must read only the
	// new line.
	incremental := []string{"FROM input", "logs", "--format", "lines", "--incremental", "--key", "logs", "--output-format", "lines"}
	u.writeFile("logs/a.log", "n\n1\n")
	u.expectRunOutput("n\n1\n", incremental...)
	must.OK(u, os.Remove(u.path("logs/a.log")))
	u.writeFile("logs/a.log.1.xz", first)
	u.expectRunOutput("2\n", incremental...)

	greedy := []byte(first)
	// Make the block header demand a huge dictionary. The header holds its own size, flags, the filter, the
	// dictionary's size, padding and a checksum.
	blockHeader := greedy[12:24]
	blockHeader[4] = 40
	binary.LittleEndian.PutUint32(blockHeader[8:], crc32.ChecksumIEEE(blockHeader[:8]))
	for text, content := range map[string]string{"needs a dictionary of over": string(greedy),
		"its xz data is corrupt": first + second[:len(second)-1]} {
		u.writeFile("bad.csv.xz", content)
		u.expectFailure(text, "run", "FROM input", "bad.csv.xz")
	}
	u.expectFailure("can't write .xz", "run", "FROM input", "a.csv.xz", "-o", "b.csv.xz")
	u.expectFailure("can't be written as .xz", "run", "FROM input", "a.csv.xz", "-o", "out/*.csv.xz")
}

// A folder whose name starts with an underscore is hidden, unless it is a partition such as _year=2025.
func TestInput_ReadsUnderscorePartitionFolders(t *testing.T) {
	u := newTestUser(t)
	u.writeFile("d/_year=2025/a.csv", "v\n1\n")
	u.writeFile("d/_temporary/a.csv", "v\n2\n")
	u.expectRunOutput("v,_year\n1,2025\n", "FROM input", "d")
	u.expectRunOutput("v,_year\n1,2025\n", "FROM 'd/*/*.csv'")
	u.expectFailure("--hidden", "run", "FROM input", "d/*ary/a.csv")
}

// If reading a column loses precision, a job gets a note about this only if it reads that column.
func TestInput_WarnsOfPrecisionLossOnlyInUsedColumns(t *testing.T) {
	u := newTestUser(t)
	u.requirePythonModules("pyarrow")
	u.runPython(`import pyarrow as a, pyarrow.parquet as p
p.write_table(a.table({"n": [1, 2], "t": a.array([1, 2], a.timestamp("ns", "UTC"))}), "n.parquet")`)
	u.writeFile("a.csv", "n\n1\n")

	for query, notes := range map[string]int{
		"FROM input":                                                            1,
		"SELECT count(DISTINCT t) FROM input":                                   1,
		"SELECT n FROM input WHERE t > '1970-01-01'":                            1,
		"SELECT count(*) FROM (SELECT DISTINCT * FROM input)":                   1,
		"SELECT count(DISTINCT b.t) FROM input JOIN 'n.parquet' AS b USING (n)": 1,
		"SELECT count(*) FROM input":                                            0,
		"SELECT sum(n) AS total FROM input":                                     0,
	} {
		input := "n.parquet"
		if strings.Contains(query, "JOIN") {
			input = "a.csv"
		}
		if log := u.mustRun(u.millraceCommand("run", query, input)).stderr; strings.Count(log, "nanoseconds") != notes {
			t.Errorf("%s should have %d notes:\n%s", query, notes, log)
		}
	}
}

func TestInput_BadRecordErrorSuggestsDelimiter(t *testing.T) {
	u := newTestUser(t)
	u.writeFile("c.csv", "Graz#Hauptplatz, 1#8010\nLinz#Hauptplatz, 2#4020\nWien#Rathaus#1010\nWels#Stadtplatz, 3#4600\n")
	u.expectFailure("as in --csv-delimiter '#'", "run", "FROM input", "c.csv")
}
