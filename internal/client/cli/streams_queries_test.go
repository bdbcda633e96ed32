package cli

import (
	"fmt"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
)

const twoEventsJSON = `{"ts":"2020-01-01 00:00:00","id":1,"s":500}` + "\n" + `{"ts":"2020-01-01 00:05:00","id":1,"s":200}` + "\n"

// A stream refuses an unsupported query before it reads a record, and suggests an alternative.
func TestStreamSQL_RejectionSuggestsAlternative(t *testing.T) {
	skipWithoutSQL(t)
	const database = "'postgres://me@127.0.0.1:1/db?table=t'"
	w := newWorkspace(t, map[string]string{
		"a.json":    twoEventsJSON,
		"hold.yaml": "{source: {files: [a.json]}, follow: {}, stages: [{sql: FROM input}], sink: {webhook: {url: 'http://127.0.0.1:1/', hold: 1m}}}",
	})
	for args, way := range map[string]string{
		"'FROM input' s3://lake/clicks/": "--incremental in place of --follow",
		"'FROM input' " + database:       "--incremental in place of --follow",

		"'SELECT paid FROM input' a.json": "--types 'paid DOUBLE'",

		`"SELECT time_bucket(INTERVAL '1 min', s) AS t, count(*) FROM input GROUP BY t" a.json`: "epoch_ms(ts)",

		"'FROM input JOIN t USING (id)' a.json --table t=" + database:           "a stream reloads a joined file",
		`"FROM input JOIN ` + database + ` USING (id)" a.json`:                  "a stream reloads a joined file",
		`"FROM input JOIN postgres_scan('', 'public', 't') USING (id)" a.json`:  "?table=name",
		"'FROM input JOIN t USING (id)' a.json --table t=kafka://127.0.0.1:1/t": "save it to a folder",
		`"FROM input JOIN 'kafka://127.0.0.1:1/t' USING (id)" a.json`:           "save it to a folder",
		"hold.yaml": "leave them out",
	} {
		if got := w.run("", w.splitArgs("run --follow "+args)...); got.exitStatus == 0 || !strings.Contains(got.stderr, way) {
			t.Errorf("%s: want %q in %+v", args, way, got)
		}
	}
}

// Each refusal begins with its own reason. The last field of a case follows the advice, and the stream must run it.
// A semicolon separates stages.
func TestStreamSQL_RejectsEachClauseWithOwnReason(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.json": twoEventsJSON, "t.csv": "id\n1\n"})
	const minute, state = "time_bucket(INTERVAL '1 minute', ts)", "--state-by"
	const totals, windows = "SELECT id, count(*) n FROM input GROUP BY id", "SELECT " + minute + " w, id, count(*) n FROM input GROUP BY w, id"
	const topGroups = " QUALIFY row_number() OVER (PARTITION BY w ORDER BY n DESC) <= 3"
	run := func(stages string) commandResult {
		args := []string{"run", "-q", "--follow", "--dry-run", "a.json"}
		for query := range strings.SplitSeq(stages, ";") {
			args = append(args, "--sql", query)
		}
		return w.run("", args...)
	}
	for _, c := range []struct{ query, reason, advice, works string }{
		{"SELECT lag(s) OVER (PARTITION BY id) FROM input", "lag() OVER", state, "SELECT lag(s) OVER (PARTITION BY id, " + minute + ") FROM input"},
		{"SELECT lead(s) OVER (), sum(s) OVER () FROM input", "lead() or sum() OVER", state, ""},
		{"SELECT sum(s) OVER (PARTITION BY id) FROM input", "sum() OVER", "GROUP BY id in place", "SELECT sum(s) FROM input GROUP BY id"},
		{"FROM input QUALIFY row_number() OVER (PARTITION BY id) = 1", "row_number() OVER", "DISTINCT ON", "SELECT DISTINCT ON (id) * FROM input"},
		{windows + " QUALIFY sum(n) OVER (PARTITION BY w) > lag(n) OVER ()", "lag() OVER", "second job", ""},
		{"FROM input ORDER BY s DESC LIMIT 3", "ORDER BY with LIMIT", state,
			"FROM input QUALIFY row_number() OVER (PARTITION BY " + minute + " ORDER BY s DESC) <= 3"},
		{totals + " ORDER BY n DESC LIMIT 3", "ORDER BY with LIMIT", "group by w too", windows + topGroups},
		{windows + ";FROM input ORDER BY n LIMIT 3", "stage 2: ORDER BY with LIMIT", "QUALIFY", windows + ";FROM input" + topGroups},
		{totals + ";SELECT max(n) FROM input", "stage 2: the query combines", "time_bucket", windows + ";SELECT max(n) FROM input GROUP BY w"},
		{"FROM input LIMIT 3", "LIMIT and OFFSET", "| head", ""},
		{"FROM input ORDER BY s", "ORDER BY knows", "--until now", ""},
		{"SELECT median(s) FROM input", "median needs", state, "SELECT median(s) FROM input GROUP BY " + minute},
		{"SELECT max(n) FROM (" + totals + ")", "an aggregate combines groups", "same window", "SELECT max(n) FROM (" + windows + ") GROUP BY w"},
		{"FROM (" + totals + ") WHERE n > 0", "an aggregate without a window", "later stage", totals + ";FROM input WHERE n > 0"},
		{"SELECT count(*) FROM input GROUP BY ROLLUP (id)", "ROLLUP", "ROLLUP (k)", "SELECT count(*) FROM input GROUP BY " + minute + ", ROLLUP (id)"},
		{"SELECT count(*) FROM (SELECT DISTINCT id FROM input)", "DISTINCT is part", "later stage", "SELECT DISTINCT id FROM input;SELECT count(*) FROM input"},
		{"SELECT DISTINCT count(*) FROM input GROUP BY id", "DISTINCT compares", "same window", "SELECT DISTINCT w, n FROM (" + windows + ")"},
		{"PIVOT input ON id USING sum(s)", "the columns of a PIVOT", "FILTER", "SELECT sum(s) FILTER (id = 1) FROM input"},
		{"SUMMARIZE input", "PIVOT and SUMMARIZE", "an aggregate for each column", ""},
		{"FROM input USING SAMPLE 3", "a sample", "random()", "FROM input WHERE random() < 0.01"},
		{"SELECT id FROM input UNION ALL FROM 't.csv'", "UNION adds", "a job of their own", ""},
		{"SELECT id FROM input EXCEPT FROM 't.csv'", "INTERSECT and EXCEPT", "ANTI JOIN", "FROM input ANTI JOIN 't.csv' USING (id)"},
		{"FROM 't.csv' LEFT JOIN input USING (id)", "an outer join", "FROM input LEFT JOIN", "FROM input LEFT JOIN 't.csv' USING (id)"},
		{"FROM input POSITIONAL JOIN 't.csv'", "a positional join", "--until now", ""},
		{"FROM input a JOIN input b USING (id)", "the query reads the stream twice", "session_start(", ""},
		{"SELECT id FROM input UNION ALL SELECT s FROM input", "UNION, INTERSECT", "unnest(", "SELECT unnest([id, s]) FROM input"},
		{"FROM input JOIN 't.csv' USING (id) WHERE s > (SELECT avg(s) FROM input)", "a subquery reads", "QUALIFY",
			"FROM input JOIN 't.csv' USING (id) QUALIFY s > avg(s) OVER (PARTITION BY " + minute + ")"},
	} {
		got := run(c.query)
		w.want(got, 1, "", "the job failed: "+c.reason, c.advice)
		if strings.Contains(got.stderr, "| head") != (c.advice == "| head") {
			t.Errorf("%s: only a plain LIMIT can be replaced by head: %s", c.query, got.stderr)
		}
		if c.works == "" {
			continue
		}
		if got := run(c.works); got.exitStatus != 0 {
			t.Errorf("%s: %+v", c.works, got)
		}
	}
}

// A stream that deletes rows from a table refuses a join without ORDER BY. The join could move a delete behind a
// later row that inserts the same key again.
func TestStreamSQL_DeletesAfterJoinNeedOrderBy(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	for _, queries := range []string{
		"--sql 'SELECT id, n IS NULL AS d FROM input LEFT JOIN (SELECT 1 AS n) ON n = id'",
		"--sql 'SELECT id, id IN (SELECT 1) AS d FROM input' --sql 'FROM input'",
	} {
		got := w.run(twoEventsJSON, w.splitArgs("run --follow --format json - -o 'postgres://me@127.0.0.1:1/db?table=t&key=id&delete=d' "+queries)...)
		if got.exitStatus == 0 || !strings.Contains(got.stderr, "ORDER BY kafka_offset") {
			t.Errorf("%s: %+v", queries, got)
		}
	}
	upserts := "run --follow --explain --format json - -o 'postgres://me@127.0.0.1:1/db?table=t&key=id' --sql 'FROM input LEFT JOIN (SELECT 1 AS n) ON n = id'"
	if got := w.run(twoEventsJSON, w.splitArgs(upserts)...); !strings.Contains(got.stdout+got.stderr, formatNoteText(note.JoinReorders, "stage", "1")) {
		t.Errorf("upserts: %+v", got)
	}
}

func TestStreamSQL_WarnsOfRunningTotals(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, noteCaseFiles)
	w.writeFile("a.json", twoEventsJSON)
	args := w.splitArgs(`run --follow --dry-run "SELECT hour(time_bucket(INTERVAL '1 minute', ts)) AS h, count(*) AS n FROM input GROUP BY h" a.json`)
	w.rerunWithRemedy(args, w.runAndWantNotes(args, note.RunningTotals), 0, remedyCase{wantStdout: "h,n\n0,2\n"})
}

// A time in the wrong unit gives a date in the year 51969, which strptime can't parse. The stream must still group
// by that date.
func TestStreamSQL_GroupsByFarFutureDate(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.csv": "ms\n1577836800000\n1577836800000000\n1577923200000\n"})
	const day = "strftime(date_trunc('day', epoch_ms(ms)), '%Y-%m-%d') AS day"
	for _, queries := range [][]string{
		{"--sql", "SELECT " + day + " FROM input GROUP BY day ORDER BY day"},
		{"--sql", "SELECT " + day + " FROM input", "--sql", "SELECT day FROM input GROUP BY day ORDER BY day"},
	} {
		got := w.run("", append(w.splitArgs("run --follow --dry-run a.csv"), queries...)...)
		w.want(got, 0, "day\n2020-01-01\n2020-01-02\n51969-08-29\n")
	}
}

// Even if a function drops a record, the record's time advances the watermark and can close windows. The exception
// is a time that the function itself computes.
func TestStreamSQL_RecordsDroppedByFunctionCloseWindows(t *testing.T) {
	skipWithoutSQL(t)
	const job = `{source: {stdin: true, format: json}, follow: {idle: 1h}, stages: [%s,
  {sql: "SELECT time_bucket(INTERVAL '1 minute', ts) AS minute, count(*) AS n FROM input GROUP BY ALL"}]}`
	const filter, maker = "{python: 'f.py:failed', python_options: {filter: true}}", "{python: 'f.py:%s', columns: 'ts TIMESTAMP, s BIGINT'}"
	w := newWorkspace(t, map[string]string{
		"f.py":        "def failed(r): return r['s'] == 500\ndef same(r): return {'ts': r['ts'], 's': r['s']}\ndef none(r): return None\n",
		"filter.yaml": fmt.Sprintf(job, filter),
		"query.yaml":  fmt.Sprintf(job, fmt.Sprintf(maker, "same")+", {sql: FROM input WHERE s = 500}"),
		"drops.yaml":  fmt.Sprintf(job, fmt.Sprintf(maker, "none")),
	})
	for _, file := range []string{"filter.yaml", "query.yaml"} {
		cmd := w.newCommand("run", file, "--events=events")
		in, _ := cmd.StdinPipe() // StdinPipe can fail only after Start
		w.want(w.runWithOutputHooks(cmd, func() { fmt.Fprint(in, twoEventsJSON) }, func() { in.Close() }), 0, "minute,n\n2020-01-01 00:00:00,1\n")
		if n := note.TimeAfterFilter.FindIn(w.readNotesFromEvents("events")); n != nil {
			t.Errorf("%s: %v", file, n)
		}
	}
	if got := w.run(twoEventsJSON, "run", "drops.yaml", "--events=events"); note.TimeAfterFilter.FindIn(w.readNotesFromEvents("events")) == nil {
		t.Errorf("no note: %+v", got)
	}
}

// A record without a valid time counts as a bad record only if it passes the query's filter.
func TestStreamSQL_FilterRunsBeforeTimeIsValidated(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.log": "2020-01-01 00:00:00\n#comment\n2020-01-01 00:00:10\n2020-13\n"})
	const group = "SELECT time_bucket(INTERVAL '1 minute', line::TIMESTAMP) AS minute, count(*) AS n FROM input"
	for _, queries := range [][]string{
		{"--sql", "FROM input WHERE line[1] <> '#'", "--sql", group + " GROUP BY minute"},
		{"--sql", group + " WHERE line[1] <> '#' GROUP BY minute"},
	} {
		got := w.run("", append(w.splitArgs("run --follow --dry-run --format lines --max-bad 1 a.log"), queries...)...)
		w.want(got, 0, "minute,n\n2020-01-01 00:00:00,2\n", "2020-13")
	}
}

func TestStreamSQL_WarnsOfFilterOnChangingGroups(t *testing.T) {
	skipWithoutSQL(t)
	const totals, table = "SELECT id, sum(s) AS total FROM input GROUP BY id", " -o 'postgres://me@127.0.0.1:1/db?table=t&key=id'"
	const windows = `"SELECT id, median(s) AS m FROM input GROUP BY id, date_trunc('hour', ts) HAVING m < 5"`
	w := newWorkspace(t, nil)
	for args, want := range map[string]bool{
		`"` + totals + ` HAVING total < 5" --results changes`:                               true,
		`"FROM (` + totals + `, date_trunc('hour', ts)) WHERE total < 5" --results changes`: true,
		`--sql "` + totals + `" --sql "FROM input WHERE total < 5"`:                         true,
		windows + " --results changes":                                                      true,
		windows:                                                                             false,
		`--sql "` + totals + `" --sql "FROM input WHERE id < 5"`:                            false,
		`"SELECT id, sum(s) < 5 AS ok FROM input WHERE s > 1 GROUP BY id"`:                  false,
	} {
		got := w.run(twoEventsJSON, w.splitArgs("run --follow --explain --format json --events=events "+args+" -"+table)...)
		if got.exitStatus != 0 || (note.StaleRows.FindIn(w.readNotesFromEvents("events")) != nil) != want {
			t.Errorf("%s: got %+v, want a note: %t", args, got, want)
		}
	}
}

func formatNoteText(kind *note.Kind, values ...string) string { return kind.New(values...).GetText() }
