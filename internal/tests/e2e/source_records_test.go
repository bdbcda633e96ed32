//go:build unix

package e2e

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

// unsampledBytes is the size of the good records that precede a bad record. It is large enough that the planner's
// sample of the file doesn't include the bad record.
const unsampledBytes = 2_400_000

// badRecord is a malformed record far from the start of a file.
type badRecord struct {
	name, file string
	record     string
	reason     string
}

var badRecords = []badRecord{
	{"invalid UTF-8", "a.csv", "b\xff\xfe,1\n", "invalid UTF-8"},
	{"too few fields", "a.csv", "b\n", "it has 1 field, but there are 2 columns"},
	{"too many fields", "a.csv", "b,1,2\n", "it has 3 fields"},
	{"open quote", "a.csv", "\"b,1\n", "a quoted value has no end"},
	{"another type", "a.csv", "b,many\n", `the column "v" has "many"`},
	{"too large a number", "a.csv", "b,1e400\n", "BIGINT"},
	{"NUL in a number", "a.csv", "b,\x001\n", "BIGINT"},

	{"invalid UTF-8", "a.jsonl", "{\"k\":\"\xff\",\"v\":1}\n", "invalid UTF-8"},
	{"NUL", "a.jsonl", "{\"k\":\"a\x00b\",\"v\":1}\n", "malformed JSON"},
	{"open string", "a.jsonl", "{\"k\":\"b,\"v\":1}\n", "malformed JSON"},
	{"open object", "a.jsonl", "{\"k\":\"b\",\"v\":1\n", "malformed JSON"},
	{"array", "a.jsonl", "[1,2]\n", "not a JSON object"},
	{"another type", "a.jsonl", "{\"k\":\"b\",\"v\":\"many\"}\n", "many"},

	{"invalid UTF-8", "a.txt", "b\xff\n", "invalid UTF-8"},
}

// goodRecordCase returns a valid record for a file, a query over that file, and the query's answer. The answer is a format
// that takes the number of records.
func goodRecordCase(file string) (record, query, answer string) {
	switch file {
	case "a.csv":
		return "x,1\n", "SELECT count(*) AS n, sum(v) AS s, max(k) AS m FROM input", "n,s,m\n%d,%[1]d,x\n"
	case "a.jsonl":
		return "{\"k\":\"x\",\"v\":1}\n", "SELECT count(*) AS n, sum(v) AS s, max(k) AS m FROM input", "n,s,m\n%d,%[1]d,x\n"
	}
	return "a line\n", "SELECT count(*) AS n, max(line) AS m FROM input", "n,m\n%d,a line\n"
}

// Each bad record fails the job, and the error gives the record's position and the reason. With --max-bad, the
// record is dead-lettered instead, and the result covers the other records. The exit status is then still not 0.
func TestSource_BadRecordFailsJobOrIsDeadLettered(t *testing.T) {
	t.Parallel()
	needSQL(t)
	for _, c := range badRecords {
		t.Run(c.name+" in "+c.file, func(t *testing.T) {
			w := newParallelEnv(t, nil)
			record, query, answer := goodRecordCase(c.file)
			lead, tail := unsampledBytes/len(record), 1000
			text := ""
			if c.file == "a.csv" {
				text = "k,v\n"
			}
			text += strings.Repeat(record, lead)
			place := fmt.Sprintf("%s at line %d", w.path(c.file), 1+strings.Count(text, "\n"))
			w.write(c.file, text+c.record+strings.Repeat(record, tail))
			w.wantFailure(w.run("run", "--sql", query, c.file), "a bad record in "+w.path(c.file), place, c.reason, "--max-bad")
			got := w.run("run", "--max-bad", "1", "--events=events", "--sql", query, c.file)
			w.wantExit(got, 0, fmt.Sprintf(answer, lead+tail), "1 bad record was sent to the dead letters", place, c.reason)
			if s := w.lastEvent("events").GetEnd().GetJob().GetStats(); s.GetCounters().GetRecordsSkipped() != 1 || s.GetRetries() != 0 {
				t.Errorf("%+v", s)
			}
		})
	}
}

// A value of another type appears long after the sampled rows.
func TestSource_LateTypeMismatchNamesItsLine(t *testing.T) {
	needSQL(t)
	longtest.SkipCostly(t)
	w := newParallelEnv(t, nil)
	const row = 5_000_000
	text := "k,v\n" + strings.Repeat("x,1\n", row-1)
	w.write("a.csv", text+"x,many\n"+strings.Repeat("x,1\n", 1_000_000))
	const query = "SELECT count(*) AS n, sum(v) AS s FROM input"
	place := fmt.Sprintf("a.csv at line %d", 1+row)
	w.wantFailure(w.run("run", "--sql", query, "a.csv"), place, "many")
	w.wantSuccess(w.run("run", "--sql", query, "--max-bad", "1", "a.csv"), "n,s\n5999999,5999999\n", "1 bad record was sent to the dead letters", place)
}

// A job fails if it has more bad records than --max-bad allows. The error shows several of them.
func TestSource_ExceedingMaxBadFailsJob(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"a.csv": "k,v\n" + strings.Repeat(strings.Repeat("x,1\n", 1000)+"bad\n", 9)})
	const query = "SELECT count(*) AS n FROM (SELECT k, v FROM input)"
	w.wantFailure(w.run("run", "--max-bad", "8", "--sql", query, "a.csv"), "a.csv at line 1002", "a.csv at line 2003", "--max-bad")
	w.wantExit(w.run("run", "--max-bad", "9", "--sql", query, "a.csv"), 0, "n\n9000\n", "9 bad records were sent to the dead letters")
}

// A command gets its lines unchanged, whatever bytes they contain.
func TestSource_CommandReceivesBytesUnchanged(t *testing.T) {
	text := "ok\n\xff\xfe\n\x00\x01\nragged,\"\n\r\r\n" + strings.Repeat("z", 1<<20) + "\nno end"
	w := newParallelEnv(t, map[string]string{"a.txt": text, "b.csv": text})
	w.wantSuccess(w.run("run", "-q", "--command", "cat", "a.txt"), text)
	w.wantSuccess(w.run("run", "-q", "--format", "lines", "--command", "cat", "b.csv"), text)
	w.wantSuccess(w.run("run", "-q", "--batch", "1/3", "--command", "cat", "a.txt"), text)
}

// Go functions with struct records find the same bad records as SQL.
func TestSource_GoFunctionDetectsBadRecords(t *testing.T) {
	// The test needs SQL support, because DuckDB detects the CSV columns.
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"a.jsonl": "{\"k\":\"x\",\"v\":1}\n{\"k\":\"y\",\n{\"k\":\"z\",\"v\":3}\n", "a.csv": "k,v\nx,1\ny,2,3\nz,3\n"})
	w.binary = functionsBinary
	for file, place := range map[string]string{"a.jsonl": "a.jsonl at line 2", "a.csv": "a.csv at line 3"} {
		run := func(more ...string) runResult {
			// This file is too short for its dialect to be detected, so state the dialect.
			if file == "a.csv" {
				more = append(more, "--csv-delimiter", ",", "--csv-header")
			}
			return w.run(append([]string{"run", "--function", "double", "--output-format", "csv", file}, more...)...)
		}
		// Use a single batch. Otherwise a batch before the bad record might print its output.
		w.wantFailure(run("--batch", "1/1"), "a bad record in "+w.path(file), place, "--max-bad")
		w.wantExit(run("--max-bad", "1"), 0, "k,v\nx,2\nz,6\n", "1 bad record was sent to the dead letters", place)
	}
}

func TestSource_ReadsRecordsLongerThanSplit(t *testing.T) {
	t.Parallel()
	needSQL(t)
	const n = 1 << 20
	var lines, csv, quoted, objects strings.Builder
	csv.WriteString("k,v\n")
	quoted.WriteString("k,v\n")
	for i := range 4 {
		long := strings.Repeat(string(rune('a'+i)), n)
		fmt.Fprintf(&lines, "%s\nshort\n", long)
		fmt.Fprintf(&csv, "%s,%d\nshort,1\n", long, i)
		fmt.Fprintf(&quoted, "\"%s\n%s\",%d\nshort,1\n", long, long, i)
		fmt.Fprintf(&objects, "{\"k\":\"%s\",\"v\":%d}\n{\"k\":\"short\",\"v\":1}\n", long, i)
	}
	for file, c := range map[string]struct {
		text, column string
		length       int
	}{
		"a.txt":    {lines.String(), "line", 4 * (n + 5)},
		"a.csv":    {csv.String(), "k", 4 * (n + 5)},
		"b.csv":    {quoted.String(), "k", 4 * (2*n + 6)},
		"a.jsonl":  {objects.String(), "k", 4 * (n + 5)},
		"a.csv.gz": {gzipped(t, csv.String()), "k", 4 * (n + 5)},
	} {
		t.Run(file, func(t *testing.T) {
			w := newParallelEnv(t, map[string]string{file: c.text})
			query := fmt.Sprintf("SELECT count(*) AS n, sum(length(%s)) AS l FROM input", c.column)
			w.wantSuccess(w.run("run", "-q", "--batch", "64KiB", "--sql", query, file), fmt.Sprintf("n,l\n8,%d\n", c.length))
			w.wantFailure(w.run("run", "--max-record", "64KiB", "--sql", query, file), file, "longer than 65536 bytes")
		})
	}
}

func TestSource_HugeLineReachesOnlyCommands(t *testing.T) {
	w := newParallelEnv(t, map[string]string{"a.txt": strings.Repeat("x", 20<<20)})
	w.wantSuccess(w.run("run", "-q", "--command", "wc -c", "a.txt"), "20971520\n")
	w.wantSuccess(w.run("run", "-q", "--batch", "1/3", "--command", "wc -c", "a.txt"), "20971520\n0\n0\n")
	w.binary = functionsBinary
	w.wantFailure(w.run("run", "--function", "silent", "a.txt"), "a.txt", "longer than 16777216 bytes")
}

func TestSource_DifferentColumnsNeedUnionByName(t *testing.T) {
	needSQL(t)
	w := newParallelEnv(t, map[string]string{"a.csv": "k,v\nx,1\n", "b.csv": "k,w\ny,2\n", "c.csv": "k,v\nz,text\n"})
	w.wantFailure(w.run("run", "--sql", "SELECT * FROM input", "a.csv", "b.csv"), "a.csv", "b.csv", `"v"`, `"w"`)
	w.wantSuccess(w.run("run", "-q", "--union-by-name", "--sql", "SELECT * FROM input", "a.csv", "b.csv"), "k,v,w\nx,1,\ny,,2\n")
	w.wantSuccess(w.run("run", "-q", "--sql", "SELECT * FROM input", "a.csv", "c.csv"), "k,v\nx,1\nz,text\n")
}
