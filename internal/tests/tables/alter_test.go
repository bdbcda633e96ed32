//go:build linux && cgo

package tables

import (
	"os"
	"regexp"
	"strings"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/must"
)

// expectNote runs a command that must succeed with a note of the given kind.
func (u *testUser) expectNote(kind *note.Kind, args ...string) {
	u.Helper()
	u.runMillrace(append(args, "--events=events.jsonl")...)
	events, err := os.ReadFile(u.path("events.jsonl"))
	if must.OK(u, err); !strings.Contains(string(events), `"`+kind.Name+`"`) {
		u.Errorf("%q has no note %s:\n%s", args, kind.Name, events)
	}
}

// testIncrementalAddsColumns checks that an incremental job, a function and a stream can add columns and nested fields
// to a table that Millrace has created.
func testIncrementalAddsColumns(w *writeFixture) {
	load := w.createOrWriteArgs("t", "--incremental", "FROM input", "in/")
	w.writeFile("in/1.jsonl", `{"id":1,"user":{"name":"a"},"items":[{"n":1}],"été":1}`+"\n")
	w.expectWarning("gets guessed types, which later values must fit: id BIGINT", load...)
	w.writeFile("in/2.jsonl", `{"id":2,"user":{"name":"b","age":7},"items":[{"n":2,"unit":"kg"}],"at":"2026-01-02 03:04:05","shop":{"city":"Graz"},"score":null}`+"\n")
	if log := w.mustRun(w.millraceCommand(load...)).stderr; !strings.Contains(log, `"user.age" is new in the table`) ||
		strings.Contains(log, "guessed types") {
		w.Errorf("the second run should name the new field, and no guess:\n%s", log)
	}

	w.expectFailure(`both "été" and "ÉTÉ"`, w.writeArgs("t", "--append", "SELECT 3 AS id, 1 AS ÉTÉ")...)
	if !w.isDelta() {
		w.expectFailure(`both "user.age" and "user.age"`, w.writeArgs("t", "--append", `SELECT 3 AS id, 1 AS "user.age"`)...)
	}

	// Each batch of a function adds its own keys. A key that is None shows no type, and adds nothing.
	w.writeFile("f.py", "def f(line): return {'id': int(line), 'items': [{'n': 3}], 'nothing': None, 'score': 0.5 if line == '3' else None, 'rank': 1}\n")
	w.writeFile("ids.txt", "3\n4\n")
	w.runMillrace(w.writeArgs("t", "--append", "--python", "f.py:f", "--batch", "1", "ids.txt")...)

	stream := w.millraceCommand(w.writeArgs("t", "--append", "--follow", "FROM input", "-")...)
	stream.Stdin = strings.NewReader(`{"id":5,"items":[{"n":3}],"source":"pipe"}` + "\n")
	w.mustRun(stream)

	// Every row has items, because pyiceberg reads a NULL list of structs as an empty one.
	w.addExpectedRows(w.tableLocation("t"), `FROM (VALUES
		(1, {name: 'a', age: NULL}, [{n: 1, unit: NULL}], 1, NULL, NULL, NULL, NULL, NULL),
		(2, {name: 'b', age: 7}, [{n: 2, unit: 'kg'}], NULL, TIMESTAMP '2026-01-02 03:04:05', {city: 'Graz'}, NULL, NULL, NULL),
		(3, NULL, [{n: 3, unit: NULL}], NULL, NULL, NULL, 0.5::DOUBLE, 1, NULL), (4, NULL, [{n: 3, unit: NULL}], NULL, NULL, NULL, NULL, 1, NULL),
		(5, NULL, [{n: 3, unit: NULL}], NULL, NULL, NULL, NULL, NULL, 'pipe')) v(id, "user", items, été, "at", shop, score, rank, source)`, "score IS NULL", "score > 0.25", "source = 'pipe'", "source IS NULL")
	w.verifyExpectedRows()
}

// testForeignTableSuggestsAlter checks that Millrace doesn't add columns to a table that another tool has created, and
// suggests an ALTER TABLE statement that Spark accepts.
func testForeignTableSuggestsAlter(w *writeFixture) {
	const row = `SELECT 1::BIGINT AS id, NULL::STRUCT(n BIGINT, word VARCHAR, x DOUBLE, more DATE) AS s, NULL::BIGINT[] AS l,
		MAP {'k': {n: 1::BIGINT, tags: ['a']}} AS m, {"order": 1.5::DECIMAL(2, 1)} AS about`
	w.runMillrace(w.createOrWriteArgs("namespace_exists", "SELECT 1 AS id")...)
	w.mustRun(w.otherToolCommand("strict", w.tableLocation("t")))

	refusal := w.runToExit(w.millraceCommand(w.writeArgs("t", row)...)).stderr
	statement := regexp.MustCompile("ALTER TABLE .*").FindString(refusal)
	if !strings.HasSuffix(statement, " ADD COLUMNS (s.more DATE, m.value.tags ARRAY<STRING>, about STRUCT<`order`: DECIMAL(2,1)>)") {
		w.Fatalf("the refusal lacks the statement:\n%s", refusal)
	}

	if os.Getenv("SPARK_JARS") == "" {
		w.Skip("only Spark runs the statement: see make tables")
	}
	w.mustRun(w.otherToolCommand("alter", w.tableLocation("t"), statement))
	w.runMillrace(w.writeArgs("t", row)...)
	w.addExpectedRows(w.tableLocation("t"), row)
	w.verifyExpectedRows()
}

// testColumnTypeChange checks the ways to change a column's type, and that bookmarks and dead letters survive them.
func testColumnTypeChange(w *writeFixture) {
	load := w.createOrWriteArgs("t", "--incremental", "--partition-by", "id", "FROM input", "in/")
	w.writeFile("in/1.csv", "id,price\n1,10\n")
	w.runMillrace(load...)
	w.writeFile("in/2.csv", "id,price\n2,10.5\n")
	if !w.isDelta() {
		w.expectFailure("to keep the values in a new column, rename it", load...)
		return
	}

	refusal := w.runToExit(w.millraceCommand(load...)).stderr
	rewrite, err := jobspec.SplitCommand(regexp.MustCompile("run 'SELECT .* --overwrite").FindString(refusal))
	if err != nil || len(rewrite) == 0 {
		w.Fatalf("the refusal has no command (%v):\n%s", err, refusal)
	}
	w.expectNote(note.KeptMarker, rewrite...)
	w.writeFile("in/3.csv", "id,price\n3,11\n")
	w.runMillrace(load...)
	w.addExpectedRows("t", "FROM (VALUES (1, 10::DOUBLE), (2, 10.5), (3, 11)) v(id, price)", "price > 10.25")

	// A column without values shows no type, so it keeps the table's.
	w.runMillrace(w.createOrWriteArgs("kept", "SELECT 1::BIGINT AS id, 1 AS price, 1.5 AS total")...)
	w.writeFile("gaps.csv", "id,price,total\n1,,2\n")
	w.expectWarning(`"total" was DECIMAL(2,1) in the table, and becomes BIGINT`,
		w.writeArgs("kept", "--overwrite", "FROM input", "gaps.csv")...)
	w.runMillrace(w.writeArgs("kept", "--append", "SELECT unnest([9, 10]) AS price")...)
	if got := w.runMillrace("run", "SELECT max(price) AS most FROM 'kept'"); got != "most\n10\n" {
		w.Errorf("the prices are no longer numbers: %q", got)
	}

	// The rewrite must leave a way to the records that an earlier run has dead-lettered.
	w.writeFile("g.py", "import os\ndef g(row): return {'n': 1.5 if row['id'] == 2 and open('mended') else row['id']}\n")
	lenient := w.createOrWriteArgs("lenient", "--incremental", "--python", "g.py:g", "--max-bad", "1", "--retries", "0", "in/")
	job := regexp.MustCompile(`millrace retry (\S+)`).FindStringSubmatch(w.mustRun(w.millraceCommand(lenient...)).stderr)
	if job == nil {
		w.Fatal("the run advises no retry")
	}
	w.writeFile("mended", "")
	w.expectFailure("to change the table's type", "retry", job[1])
	w.runMillrace(w.writeArgs("lenient", "--overwrite", "SELECT n::DOUBLE AS n FROM input", "lenient")...)
	w.runMillrace("retry", job[1])
	w.addExpectedRows("lenient", "SELECT unnest([1, 1.5, 3])::DOUBLE AS n")

	// An old version lacks the rows of later runs, so the marker must go.
	w.runMillrace(w.createOrWriteArgs("old", "--incremental", "FROM input", "in/1.csv")...)
	w.runMillrace(w.writeArgs("old", "--overwrite", "SELECT price, 'a' AS shop FROM 'old?version=0'")...)
	w.expectFailure("--append", w.writeArgs("old", "--incremental", "FROM input", "in/1.csv")...)
	w.addExpectedRows("old", "SELECT 10 AS price, 'a' AS shop")

	// A function's columns replace the table's, and so do those of a result without rows.
	w.writeFile("f.py", "def f(row): return {'id': str(row['id']), 'at': __import__('datetime').datetime(2026, 1, row['id'])}\n")
	w.runMillrace(w.createOrWriteArgs("replaced", "--partition-by", "id", "FROM input", "in/")...)
	w.expectFailure(`lacks the column "id"`, w.writeArgs("replaced", "--overwrite", "SELECT 1 AS n, 2 AS m")...)
	w.runMillrace(w.writeArgs("replaced", "--overwrite", "--python", "f.py:f", "--batch", "1", "in/")...)
	w.addExpectedRows("replaced",
		`SELECT range::VARCHAR AS id, make_timestamp(2026, 1, range, 0, 0, 0) AS "at" FROM range(1, 4)`, "id = '2'")
	w.runMillrace(w.createOrWriteArgs("empty", "SELECT 1 AS n")...)
	w.runMillrace(w.writeArgs("empty", "--overwrite", "SELECT 'a' AS word WHERE false")...)
	w.addExpectedRows("empty", "SELECT 'a' AS word WHERE false")
	w.verifyExpectedRows()
}

// testSkipChangedRows checks that --if-changed skip lets an incremental job pass over commits that rewrite rows.
func testSkipChangedRows(w *writeFixture) {
	load := []string{"run", "--incremental", "FROM input", w.tableLocation("s"), "-o", "out/"}
	w.runMillrace(w.createOrWriteArgs("s", "SELECT range AS id FROM range(1, 3)")...)
	w.runMillrace(load...)

	// Deleting a row copies the other one into a new file.
	w.mustRun(w.otherToolCommand("delete", w.tableLocation("s"), "id = 1"))
	w.runMillrace(w.writeArgs("s", "--append", "SELECT 3 AS id")...)
	w.expectFailure("--if-changed skip", load...)
	load = append(load, "--if-changed", "skip")
	w.expectWarning("skipped 1 commit of", load...)

	// A run that only skips must move on too. The overwrite writes the row 2 again.
	w.mustRun(w.otherToolCommand("delete", w.tableLocation("s"), "id = 3"))
	w.mustRun(w.otherToolCommand("overwrite", w.tableLocation("s")))
	w.expectNote(note.SkippedCommits, load...)
	w.runMillrace(load[:len(load)-2]...)
	if got := w.runMillrace("run", "SELECT id FROM 'out' ORDER BY id"); got != "id\n1\n2\n3\n" {
		w.Errorf("the output has %q, want each row once", got)
	}
}
