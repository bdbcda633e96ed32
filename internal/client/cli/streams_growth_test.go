package cli

import (
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"syscall"
	"testing"

	"github.com/millrace/millrace/internal/tests/harness"
	"github.com/millrace/millrace/internal/tests/longtest"
	"github.com/millrace/millrace/internal/tests/must"
)

// followFiles runs a stream over two files, of which only the first is its sample.
func (w *workspace) followFiles(extension, first, later string, args ...string) commandResult {
	w.writeFile("a."+extension, first+"\n")
	w.writeFile("b."+extension, later+"\n")
	return w.run("", append([]string{"run", "-q", "--follow", "--dry-run", "a." + extension, "b." + extension}, args...)...)
}

// followPipe starts a local stream over standard input.
func (w *workspace) followPipe(t *testing.T, args ...string) *liveClient {
	cmd := w.newCommand(append(append([]string{"run", "-q", "--follow"}, args...), "-")...)
	stdin := must.Get(cmd.StdinPipe())
	return &liveClient{t, harness.Start(t, cmd), stdin}
}

// finish sends the last input, and waits for the command to end.
func (p *liveClient) finish(input string) commandResult {
	must.Get(io.WriteString(p.stdin, input))
	p.stdin.Close()
	return p.awaitExit()
}

// The result of the first record proves that the stream was planned from that record alone.
func TestStreamGrowth_FirstRecordDecidesNothing(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	for name, c := range map[string]struct{ query, format, first, firstResult, later, want string }{
		"whole number":      {"FROM input", "csv", `{"mag":2}`, "mag\n2", `{"mag":1.6} {"mag":0.5} {"mag":3}`, "1.6 0.5 3.0"},
		"null, then number": {"FROM input", "json", `{"v":null,"id":1}`, `{"v":null,"id":1}`, `{"v":5,"id":2}`, `{"v":5,"id":2}`},
		"null, then object": {
			"FROM input", "json", `{"op":"c","before":null}`, `{"op":"c","before":null}`,
			`{"op":"u","before":{"id":7}}`, `{"op":"u","before":{"id":7}}`,
		},
		"new field":        {"FROM input", "json", `{"id":1}`, `{"id":1}`, `{"id":2,"coupon":"X"}`, `{"id":2,"coupon":"X"}`},
		"new nested field": {"FROM input", "json", `{"n":{"p":1}}`, `{"n":{"p":1}}`, `{"n":{"p":2,"q":3}}`, `{"n":{"p":2,"q":3}}`},
		"empty list":       {"FROM input", "json", `{"l":[]}`, `{"l":[]}`, `{"l":[{"x":1},{"x":1.5}]}`, `{"l":[{"x":1.0},{"x":1.5}]}`},
		"long integer": {
			"FROM input", "csv", `{"n":1.5}`, "n\n1.5", `{"n":9007199254740993}`, "9007199254740993.000000000000000000",
		},
		"sum":       {"SELECT k, sum(n) s FROM input GROUP BY k", "csv", `{"k":1,"n":2}`, "k,s\n1,2", `{"k":1,"n":0.5}`, "1,2.5"},
		"group key": {"SELECT k, count(*) n FROM input GROUP BY k HAVING k = 1", "csv", `{"k":1}`, "k,n\n1,1", `{"k":1.5} {"k":1}`, "1.0,2"},
		"long group key": {
			"SELECT max(k) m FROM input", "csv", `{"k":9007199254740993}`, "m\n9007199254740993",
			`{"k":1.5}`, "9007199254740993.000000000000000000",
		},
		"DISTINCT": {
			"SELECT DISTINCT k, n FROM input", "csv", `{"k":1,"n":2}`, "k,n\n1,2",
			`{"k":1.5,"n":2} {"k":1,"n":2} {"k":1.5,"n":2} {"k":null,"n":2}`, "1.5,2 ,2",
		},
		"DISTINCT ON": {"SELECT DISTINCT ON (k) * FROM input", "json", `{"k":1}`, `{"k":1}`, `{"k":1,"z":1} {"k":2,"z":2}`, `{"k":2,"z":2}`},
	} {
		t.Run(name, func(t *testing.T) {
			p := w.followPipe(t, c.query, "--output-format", c.format).exchange(c.first+"\n", c.firstResult+"\n")
			got := p.finish(strings.ReplaceAll(c.later, " ", "\n") + "\n")
			if want := strings.ReplaceAll(c.want, " ", "\n") + "\n"; got.exitStatus != 0 || got.stdout != want {
				t.Errorf("got %+v, want %q", got, want)
			}
		})
	}
}

func TestStreamGrowth_GivesRowsOfBatchJob(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	for _, c := range []struct{ format, query, first, later string }{
		{"json", "FROM input", `{"id":1,"u":{"a":1},"l":[{"x":1}]}`, `{"id":3,"new one":1.5,"u":{"a":2,"b":"2026-01-01"},"l":[{"y":true}],"ID":4}`},
		{"json", "FROM input", `{"l":[],"u":{"n":null},"t":null}`, `{"l":[1],"u":{"n":2},"t":"2026-01-01 10:00:00"}`},
		{"json", "FROM input", `{"id":"6fa459ea-ee8a-3ca4-894e-db77e160355e"}`, `{"id":"other"}`},
		{"json", "SELECT u, count(*) n FROM input GROUP BY u ORDER BY u", `{"u":{"a":1}}`, `{"u":{"a":1,"b":2}}`},
		{"csv", "FROM input", "id,n\n1,", "id,n,more\n3.5,4,x"},
		{"csv", "FROM input", "k,v,zip\nx,3,10115", "k,v,zip\ny,3.9,01067\nz,3.10,1"},
	} {
		got := w.followFiles(c.format, c.first, c.later, "--sql", c.query, "--output-format=json")
		want := w.run("", "run", "-q", "--sql", c.query, "--union-by-name", "--output-format=json", "a."+c.format, "b."+c.format)
		// Only the last row is sure to be written with all columns.
		lastRow := func(rows string) string { return rows[strings.LastIndex("\n"+strings.TrimSpace(rows), "\n"):] }
		if got.exitStatus != 0 || strings.Count(got.stdout, "\n") != strings.Count(want.stdout, "\n") || lastRow(got.stdout) != lastRow(want.stdout) {
			t.Errorf("%+v: got %+v, want %+v", c, got, want)
		}
	}
}

func TestStreamGrowth_KeepsColumnsOfFolders(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"in/v=7/a.json": `{"v":1,"w":2}` + "\n", "in/v=8/a.json": `{"v":1,"w":2.5}` + "\n"})
	got := w.run("", "run", "--follow", "--dry-run", "--hive-partitioning", "FROM input WHERE w > 2", "in")
	w.want(got, 0, "v,w\n8,2.5\n")
}

func TestStreamGrowth_IgnoresUnreadFields(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const first, later = `{"a":1,"s":"x","n":null,"i":1,"j":1}`, `{"a":1,"s":5,"n":1,"i":1.5,"j":"x","z":1}`
	for query, want := range map[string]string{
		"SELECT a FROM input":                        "a\n1\n1\n",
		"SELECT a, count(*) n FROM input GROUP BY a": "a,n\n1,2\n",
	} {
		got := w.followFiles("json", first, later, "--sql", query)
		if w.want(got, 0, want); strings.Contains(got.stderr, "have changed") {
			t.Errorf("%s: the columns have grown: %s", query, got.stderr)
		}
	}
}

func TestStreamGrowth_ChangesNoValueAndNoDeclaredType(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const query = "--sql=FROM input"
	w.want(w.followFiles("json", `{"s":"x"}`, `{"s":5}`, query), 1, "s\nx\n", "--types 's JSON'")
	w.want(w.followFiles("json", `{"s":"x"}`, `{"s":5}`, query, "--types=s JSON", "--output-format=json"), 0, `{"s":"x"}`+"\n"+`{"s":5}`+"\n")
	w.want(w.followFiles("json", `{"n":1}`, `{"n":"x"}`, query), 1, "n\n1\n", "1 bad record")
	w.want(w.followFiles("json", `{"d":"2026-01-01"}`, `{"d":"soon"}`, query), 1, "d\n2026-01-01\n", "1 bad record")
	w.want(w.followFiles("json", `{"n":1}`, `{"n":1.5}`, query, "--types=n BIGINT"), 1, "n\n1\n", "1 bad record")
}

func TestStreamGrowth_StopsBeforeRecordOfFile(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const first, later = `{"id":1}`, `{"id":2,"coupon":null}` + "\n" + `{"id":3,"coupon":"X"}` + "\n" + `{"id":4}`
	w.want(w.followFiles("json", first, later, "--sql=FROM input"), 1, "id\n1\n2\n",
		"stops before the record in b.json at offset 23", "--types 'coupon VARCHAR'")
	w.want(w.followFiles("json", first, later, "--sql=FROM input", "--types=coupon VARCHAR"), 0, "id,coupon\n1,\n2,\n3,X\n4,\n")
	w.want(w.followFiles("csv", "id\n1", "id,more\n2,x", "--sql=FROM input"), 1, "id\n1\n", "--types 'more VARCHAR'")

	const distinct = "--sql=SELECT DISTINCT * FROM input"
	w.want(w.followFiles("json", first, later, distinct, "--output-format=json"), 1, first+"\n"+`{"id":2}`+"\n", "key of DISTINCT")
}

func TestStreamGrowth_DeadLettersRecordOfPipe(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	p := w.followPipe(t, "FROM input").exchange(`{"id":1}`+"\n", "id\n1\n")
	got := p.finish(`{"id":2,"coupon":"X"}` + "\n" + `{"id":3.5}` + "\n" + `{"id":4.5,"coupon":"Y"}` + "\n")
	w.want(got, 1, "3.5\n", "2 bad records", "--types 'coupon VARCHAR'")
}

func TestStreamGrowth_LimitsNumberOfFields(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	var members []string
	for i := range 1000 {
		members = append(members, fmt.Sprintf(`"k%d":1`, i))
	}
	const first = `{"u":{"k":1}}`
	later := `{"u":{` + strings.Join(members, ",") + "}}"
	args := []string{"--sql=FROM input", "--output-format=json"}
	w.want(w.followFiles("json", first, later, args...), 1, first+"\n", "at most 1000 fields", "--types 'u JSON'")
	w.want(w.followFiles("json", first, later, append(args, "--types=u JSON")...), 0, first+"\n"+later+"\n")
}

// The function counts its calls, so a repeated call or a new process would show.
func TestStreamGrowth_FunctionReceivesNewFields(t *testing.T) {
	longtest.Skip(t)
	w := newWorkspace(t, map[string]string{"f.py": "calls = []\ndef f(r):\n    calls.append(r)\n    return {'n': len(calls), **r}\n"})
	p := w.followPipe(t, "--python=f.py:f", "--slots=1").exchange(`{"price":10}`+"\n", `{"n":1,"price":10}`+"\n")
	w.want(p.finish(`{"price":9.99,"coupon":"X"}`+"\n"), 0, `{"n":2,"price":9.99,"coupon":"X"}`+"\n")
}

func TestStreamGrowth_AppendedInput(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	c := startClusterWithBooks(t)
	p := c.startClient("submit", "--follow", "SELECT sum(n) s FROM input", "-").exchange(`{"n":1}`+"\n", "s\n1\n")
	c.want(p.finish(`{"n":0.5}`+"\n"), 0, "1.5\n")
	p = c.startClient("submit", "--follow", "FROM input", "-").exchange(`{"n":1}`+"\n", "n\n1\n")
	c.want(p.finish(`{"n":2,"z":1}`+"\n"+`{"n":0.5}`+"\n"), 1, "0.5\n", "--types 'z BIGINT'")
}

// Each run adds a record that needs other columns, and ends once its result is in the folder.
func TestStreamGrowth_ContinuesFromBookmark(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	t.Parallel()
	for _, c := range []struct{ query, format, want string }{
		{"FROM input", "json", "1.0 1.0 2.5 4.0"},
		{"SELECT n FROM input", "csv", "1.0 1.0 2.5 4.0"},
		{"SELECT DISTINCT n FROM input", "csv", "1.0 2.5 4.0"},
		{"SELECT sum(n) n FROM input", "csv", "1.0 3.5 8.5"},
	} {
		w := newSerialWorkspace(t, nil)
		const job = "source: {files: [in.json]}\nfollow: {}\nstages: [{sql: %s}]\nsink: {format: %s, files: {folder: out, every: 1s}}"
		w.writeFile("job.yaml", fmt.Sprintf(job, c.query, c.format))
		text := ""
		for i, records := range []string{`{"n":1,"u":null}`, `{"n":2.5,"u":{"a":1}}`, `{"n":1}` + "\n" + `{"n":4,"z":1}`} {
			text += records + "\n"
			w.writeFile("in.json", text)
			p := harness.Start(t, w.newCommand("run", "-q", "job.yaml"))
			hasWritten := func() bool { return len(must.Get(filepath.Glob(filepath.Join(w.dir, "out/part-*")))) > i }
			if !harness.Eventually(harness.HangTimeout, hasWritten) {
				t.Fatalf("%+v: run %d has written no file: %s", c, i, p.Log)
			}
			p.Signal(syscall.SIGINT)
			p.Wait()
		}
		got := w.run("", "run", "-q", "SELECT n::DOUBLE n FROM input ORDER BY n", "out/", "--output-format=lines")
		w.want(got, 0, strings.ReplaceAll(c.want, " ", "\n")+"\n")
	}
}

func TestStreamGrowth_KeepsWrittenIntegersReadable(t *testing.T) {
	skipWithoutSQL(t)
	const job = "source: {stdin: true}\nfollow: {}\nstages: [{sql: FROM input}]\nsink: {format: parquet, files: {folder: o, every: 1s}}"
	w := newWorkspace(t, map[string]string{"job.yaml": job})
	cmd := w.newCommand("run", "-q", "job.yaml")
	stdin := must.Get(cmd.StdinPipe())
	p := &liveClient{t, harness.Start(t, cmd), stdin}
	must.Get(io.WriteString(p.stdin, `{"id":9007199254740993,"n":1}`+"\n"))
	hasWritten := func() bool { return len(must.Get(filepath.Glob(filepath.Join(w.dir, "o/*.parquet")))) > 0 }
	if !harness.Eventually(harness.HangTimeout, hasWritten) {
		t.Fatalf("no file was written: %s", p.Log)
	}
	w.want(p.finish(`{"id":1.5,"n":1.5}`+"\n"), 0, "")
	w.want(w.run("", "run", "-q", "FROM input ORDER BY id", "o/"), 0,
		"id,n\n1.500000000000000000,1.5\n9007199254740993.000000000000000000,1.0\n")
}

func TestStreamGrowth_RefusesTypeDependentState(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const first, later = `{"k":1,"f":0.5,"u":{"a":1,"f":0.5}}`, `{"k":1.5,"f":0.5,"u":{"a":1.5,"f":0.5}}`
	for queries, isRefused := range map[string]bool{
		"SELECT 'v' || k x, count(*) FROM input GROUP BY ALL":                            true,
		"SELECT DISTINCT k::VARCHAR FROM input":                                          true,
		"SELECT DISTINCT ON (concat(u.a, 'x')) f FROM input":                             true,
		"SELECT DISTINCT list_transform([k], x -> x::VARCHAR) FROM input":                true,
		"SELECT DISTINCT list_transform([1], x -> 'v' || k) FROM input":                  true,
		"SELECT DISTINCT k % 0 FROM input":                                               true,
		"SELECT DISTINCT mod(5, k - 1) FROM input":                                       true,
		"SELECT DISTINCT k % 2, list_transform([k], x -> x + 1)[1] FROM input":           false,
		"SELECT sum(k // 2) FROM input":                                                  true,
		"SELECT count(*) FROM input WHERE hash(k + 1) % 2 = 0":                           true,
		"SELECT to_json(u) x FROM input;SELECT count(DISTINCT x) FROM input":             true,
		"SELECT 'v' || k, sum(k * 2)::VARCHAR, avg(k) FROM input WHERE k > 0 GROUP BY k": false,
		"SELECT 'v' || f || u.f x, min(k), max(u.a) FROM input GROUP BY ALL":             false,
		"SELECT DISTINCT ON (k) k::VARCHAR FROM input":                                   false,
		"SELECT DISTINCT (k::BIGINT)::VARCHAR FROM input":                                false,
		"SELECT 'v' || k FROM input":                                                     false,
	} {
		got := w.followFiles("json", first, later, strings.Split("--sql="+strings.ReplaceAll(queries, ";", ";--sql="), ";")...)
		if (got.exitStatus != 0) != isRefused || strings.Contains(got.stderr, "depends on the type") != isRefused {
			t.Errorf("%s: got %+v", queries, got)
		}
	}
}

func TestStreamGrowth_AdviceNamesLimitOfDeclaredStruct(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	got := w.followFiles("json", `{"id":1}`, `{"id":2,"v":{"a":1}}`, "--sql=FROM input")
	w.want(got, 1, "id\n1\n", "--types 'v STRUCT(a BIGINT)'", "the type JSON")
}

func TestStreamGrowth_DeadLettersRecordsOfRefusedHeader(t *testing.T) {
	skipWithoutSQL(t)
	c := startClusterWithBooks(t)
	for query, obstacle := range map[string]string{"SELECT DISTINCT * FROM input": "key of DISTINCT", "FROM input": "CSV output"} {
		args := []string{"submit", "--follow", "--format=csv", "--key", obstacle[:3], query, "-"}
		c.startClient(args...).exchange("id,v\n1,2\n", "id,v\n1,2\n").interrupt(syscall.SIGTERM)
		got := c.runClientWithStdin("id,w,v\n2,x,3\n\n2,y,3\n", args...)
		c.want(got, 1, "", "2 bad records", obstacle, "--types 'w VARCHAR'")
	}
}
