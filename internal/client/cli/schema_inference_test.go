package cli

import (
	"strings"
	"syscall"
	"testing"
)

func TestSchemaInference_PreservesOriginalText(t *testing.T) {
	skipWithoutSQL(t)
	const text = "id,answer,sex,ver,code\n1,yes,F,1.10,12e3\n2,no,F,1.1,45e1\n"
	w := newWorkspace(t, map[string]string{
		"a.csv": text, "f.py": `def f(r): return r if r["answer"] == "yes" else None`,
		"b.json": `{"n":1.50,"t":"2026-01-06T10:00:00Z","l":[1, true]}`,
	})
	w.want(w.run("", "run", "--sql", "FROM input", "a.csv"), 0, text)
	w.want(w.run("", "run", "--python", "f.py:f", "--output-format", "csv", "a.csv"), 0, "id,answer,sex,ver,code\n1,yes,F,1.10,12e3\n")
	w.want(w.run("", "run", "--all-text", "--output-format", "json", "--sql", "FROM input", "b.json"), 0, `{"n":"1.50","t":"2026-01-06T10:00:00Z","l":"[1,true]"}`+"\n")
}

func TestSchemaInference_ZonedTimeKeepsInstant(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{
		"a.json": `{"ts":"2026-01-06T10:00:00Z","s":{"l":["2026-01-06T05:00:00-05:00"]}}` + "\n", "a.csv": "ts\n2026-01-06T10:00:00Z\n",
	})
	run := func(zone string, args ...string) commandResult {
		return w.run("", append([]string{"run", "--time-zone", zone, "--output-format", "csv"}, args...)...)
	}
	w.want(run("Europe/Vienna", "--sql", "SELECT ts, s.l[1] AS l FROM 'a.json' j JOIN 'a.csv' c USING (ts)"), 0, "ts,l\n2026-01-06 11:00:00+01,2026-01-06 11:00:00+01\n")
	w.want(run("America/New_York", "--follow", "--dry-run", "--sql", "SELECT time_bucket(INTERVAL 1 HOUR, ts) AS t, count(*) AS n FROM input GROUP BY t", "a.json"),
		0, "t,n\n2026-01-06 05:00:00-05,1\n")
	w.want(run("Asia/Kolkata", "--command", "cat", "--command-output", "json", "--columns", "ts TIMESTAMP", "a.json"), 0, "ts\n2026-01-06 15:30:00\n")
}

func TestSchemaInference_LateDateSetsOrderForAllColumns(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": withLinesAfterSample("note,a,b\n", linePadding+",01/02/2026,01/03/2026\n", "end,01/02/2026,01/15/2026")})
	w.want(w.run("", "run", "--batch", "1/3", "--sql", "SELECT max(a) AS a FROM input", "a.csv"), 0, "a\n2026-01-02\n")
	w.want(w.run("", "run", "--batch", "1/3", "--sql", "SELECT b FROM input WHERE note = 'end'", "a.csv"), 0, "b\n01/15/2026\n")
}

func TestSchemaInference_StreamAcceptsLateTrailingZero(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": withLinesAfterSample("note,price\n", linePadding+",12.5\n", "end,12.50")})
	w.want(w.run("", "run", "--follow", "--dry-run", "--sql", "SELECT price FROM input WHERE note = 'end'", "a.csv"), 0, "price\n12.5\n")
}

func TestSchemaInference_NumberErrorsSuggestFlags(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "id;v\n1;1_234.5\n2;7\n3;8\n", "b.csv": "id,w\n1,NA\n2,3\n", "late.csv": csvWithValuesAfterSample("2", "NA")})
	for flag, args := range map[string][]string{
		"--csv-thousands '_'":                {"SELECT sum(v) FROM input", "a.csv"},
		"read it, use --csv-thousands '_'":   {"SELECT v FROM input", "--types", "v DOUBLE", "a.csv"},
		"--table-option 'b.csv.csv-null=NA'": {"SELECT sum(w) FROM input JOIN 'b.csv' USING (id)", "a.csv"},
		"--csv-null NA":                      {"SELECT sum(v) FROM input", "late.csv"},
	} {
		w.want(w.run("", append([]string{"run", "--sql"}, args...)...), 1, "", flag)
	}
}

func TestSchemaInference_StreamWarnsWhileRunning(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "AD,Andorra\nAT,Austria\n"})
	const note = "begins with a header (--csv-header=false"
	got := w.signalOnStderrText(w.newCommand("run", "--follow", "--sql", "SELECT DISTINCT * FROM input", "a.csv"), note, syscall.SIGINT)
	for _, want := range []string{note, "DISTINCT remembers every key"} {
		if strings.Count(got.stderr, want) != 1 {
			t.Error(got.stderr)
		}
	}
}

func TestSchemaInference_WarnsOfTableHeaderOnCluster(t *testing.T) {
	skipWithoutSQL(t)
	c := newWorkspace(t, map[string]string{"a.csv": "n\n1\n", "b.csv": "AD,Andorra\nAT,Austria\n"}).startCluster()
	c.startWorker("w1")
	job := []string{"submit", "--wait", "--output-format", "csv", "--sql", "SELECT count(*) AS n FROM input, 'b.csv'", "a.csv"}
	c.want(c.runClient(job...), 0, "n\n1\n", "b.csv begins with a header (--table-option 'b.csv.csv-header=false'")
	c.want(c.runClient(append(job, "--table-option", "b.csv.csv-header=false")...), 0, "n\n2\n")
}
