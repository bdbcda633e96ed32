package cli

import (
	"fmt"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/tests/longtest"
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
	longtest.SkipCostly(t)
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

// A job that changes rows by key refuses a join whose order can't be restored. The join could move a delete behind a
// later row that inserts the same key again.
func TestStreamSQL_JoinThatCannotKeepOrderNeedsOrderBy(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	table := " --format json - -o '" + unusedTableURL(t) + "&delete=d' "
	const join = "--sql 'SELECT id, n IS NULL AS d FROM (SELECT DISTINCT id FROM batch) LEFT JOIN (SELECT 1 AS n) ON n = id"
	w.want(w.run(twoEventsJSON, w.splitArgs("run --follow"+table+join+"'")...), 1, "", "ORDER BY kafka_offset")
	if got := w.run(twoEventsJSON, w.splitArgs("run --follow --explain"+table+join+" ORDER BY id'")...); got.exitStatus != 0 {
		t.Errorf("with ORDER BY: %+v", got)
	}
}

// unusedTableURL returns the URL of a table with the key id, for jobs that end before they connect to it.
func unusedTableURL(t *testing.T) string {
	server := httptest.NewServer(http.NotFoundHandler())
	t.Cleanup(server.Close)
	return "postgres://me@" + server.Listener.Addr().String() + "/db?table=t&key=id"
}

const usersJSON = `{"id": 1, "version": 1, "city": "Rome"}` + "\n" + `{"id": 1, "version": 2, "city": "Graz"}` + "\n"

func TestStreamSQL_JoinKeepsOrderForTable(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"cities.csv": "city,land\nGraz,AT\n"})
	startPostgres(w)
	database := strings.TrimPrefix(w.extraEnv[len(w.extraEnv)-1], "DATABASE=")
	const join = " FROM input LEFT JOIN 'cities.csv' USING (city)"

	for i, c := range []struct {
		options string
		stages  []string
	}{
		{"", []string{"SELECT id, version, land" + join}},
		{"", []string{"SELECT *" + join, "SELECT id, version, land FROM input"}},
		{"", []string{"SELECT DISTINCT id, version, land" + join}},
		{"&delete=gone", []string{"SELECT id, version, land, land IS NULL AS gone" + join}},
	} {
		table := fmt.Sprint(database, "?table=users", i)
		args := []string{"run", "--follow", "-", "-o", table + "&key=id" + c.options}
		for _, query := range c.stages {
			args = append(args, "--sql", query)
		}
		w.want(w.run(usersJSON, args...), 0, "")
		w.want(w.run("", "run", "FROM input", table), 0, "id,version,land\n1,2,AT\n")
	}

	// A finite job may shuffle its joins, so it can't restore their order.
	deletes := []string{"run", "--format", "json", "-", "-o", database + "?table=users3&key=id&delete=d"}
	for _, stages := range []string{
		"--sql 'SELECT id, n IS NULL AS d FROM input LEFT JOIN (SELECT 1 AS n) ON n = id'",
		"--sql 'SELECT id, id IN (SELECT 1) AS d FROM input' --sql 'FROM input'",
	} {
		w.want(w.run(usersJSON, append(deletes, w.splitArgs(stages)...)...), 1, "", "ORDER BY kafka_offset")
	}

	// This is the alternative to a HAVING that would leave a stale row.
	const totals = "SELECT id, sum(version) AS total, (total < 2) IS NOT TRUE AS gone FROM input GROUP BY id"
	w.want(w.run(usersJSON, "run", "--follow", "--batch", "1", totals, "-", "-o", database+"?table=low&key=id&delete=gone"), 0, "")
	w.want(w.run("", "run", "SELECT count(*) AS n FROM input", database+"?table=low"), 0, "n\n0\n")
}

func TestStreamSQL_JoinKeepsOrderForFunctionWithState(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"cities.csv": "city,land\nGraz,AT\n", "f.py": "def f(r, state): return {'version': r['version']}\n"})
	got := w.run(usersJSON, "run", "--follow", "-", "--sql", "FROM input LEFT JOIN 'cities.csv' USING (city)",
		"--python", "f.py:f", "--state-by", "id")
	w.want(got, 0, `{"version":1}`+"\n"+`{"version":2}`+"\n")
}

func TestStreamSQL_RefusesStoppedClock(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const totals = "SELECT id, max(ts) AS latest FROM input GROUP BY id"
	for stages, isRefused := range map[string]bool{
		"SELECT count(*) AS n FROM input WHERE ts <= now()":                                             true,
		"SELECT count(*) FILTER (ts <= current_timestamp) AS n FROM input":                              true,
		"SELECT today() - ts::DATE AS days, count(*) FROM input GROUP BY days":                          true,
		"SELECT count(*) FILTER (ts::DATE IN (today(), today() - 1)) AS n FROM input":                   true,
		"SELECT sum(starts_with(ts::TEXT, today()::TEXT)::INT) AS n FROM input":                         true,
		"SELECT DISTINCT ON (id, today()) * FROM input":                                                 true,
		totals + " HAVING latest < now()":                                                               true,
		"FROM input WHERE ts <= now();" + totals:                                                        true,
		"SELECT today() AS day FROM input;SELECT day, count(*) FROM input GROUP BY day":                 true,
		"SELECT count(*) FROM input WHERE ts <= now() GROUP BY session_start(INTERVAL 1 HOUR, ts)":      true,
		"SELECT count(*), now() FROM input GROUP BY time_buckets(INTERVAL 2 HOUR, INTERVAL 1 HOUR, ts)": false,
		"FROM input WHERE ts <= now()":                                                                  false,
		"SELECT DISTINCT ON (id) *, now() AS started FROM input":                                        false,
		totals + ";FROM input WHERE latest < now()":                                                     false,
	} {
		args := w.splitArgs("run --follow --explain --events=events --format json -")
		for query := range strings.SplitSeq(stages, ";") {
			args = append(args, "--sql", query)
		}
		got := w.run(twoEventsJSON, args...)
		if (got.exitStatus != 0) != isRefused || (note.StoppedClock.FindIn(w.readNotesFromEvents("events")) != nil) != isRefused {
			t.Errorf("%s: got %+v, want a refusal: %t", stages, got, isRefused)
		}
	}
}

func TestStreamSQL_GroupsByUnnestedTime(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, nil)
	const times, count = "SELECT unnest(times) AS t FROM input", "SELECT time_bucket(INTERVAL 1 MINUTE, t) AS m, count(*) AS n FROM %s GROUP BY m"
	for _, stages := range [][]string{
		{"--sql", fmt.Sprintf(count, "("+times+")")},
		{"--sql", times, "--sql", fmt.Sprintf(count, "input")},
	} {
		got := w.run(`{"times":["2026-01-01 00:00:01","2026-01-01 00:00:02"]}`, append([]string{"run", "--follow", "-"}, stages...)...)
		w.want(got, 0, "m,n\n2026-01-01 00:00:00,2\n")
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
	longtest.SkipCostly(t)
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

func TestStreamSQL_RefusesFilterThatLeavesStaleRows(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const totals = "SELECT id, sum(s) AS total FROM input GROUP BY id"
	url := unusedTableURL(t)
	table := " -o '" + url + "'"
	const windows = `"SELECT id, median(s) AS m FROM input GROUP BY id, date_trunc('hour', ts) HAVING m < 5"`
	w := newWorkspace(t, map[string]string{
		"f.py":     "def f(r): return True\n",
		"job.yaml": "stages: [{sql: '" + totals + "'}, {python: 'f.py:f', python_options: {filter: true}}]",
	})
	for args, want := range map[string]bool{
		`"` + totals + ` HAVING total < 5" --results changes`:                               true,
		`"FROM (` + totals + `, date_trunc('hour', ts)) WHERE total < 5" --results changes`: true,
		`--sql "` + totals + `" --sql "FROM input WHERE total < 5"`:                         true,
		windows + " --results changes":                                                      true,
		windows:                                                                             false,
		`--sql "` + totals + `" --sql "FROM input WHERE id < 5"`:                            false,
		`"` + totals + ` HAVING total > 5"`:                                                 true,
		`"` + totals + ` HAVING count(*) < 5"`:                                              true,
		`"` + totals + ` HAVING count(*) = 5"`:                                              true,
		`"` + totals + ` HAVING count(*) > 5 OR min(s) > 1"`:                                true,
		`"` + totals + ` HAVING count(*) > 5"`:                                              false,
		`"` + totals + ` HAVING 5 <= count(DISTINCT s) AND (min(s) < 1.5 OR max(ts) - min(ts) > INTERVAL 1 HOUR)"`: false,
		`"` + totals + ` HAVING id IN (SELECT 1)"`: false,
		`"SELECT id, median(s) FROM input JOIN (SELECT 1 AS id) USING (id) GROUP BY id, date_trunc('hour', ts)" --results changes`:       false,
		`"SELECT id, count(*) FROM input WHERE s > 1 GROUP BY id, time_buckets(INTERVAL 2 HOUR, INTERVAL 1 HOUR, ts)" --results changes`: false,
		`--sql "SELECT id, count(*) AS n FROM input GROUP BY id" --sql "FROM input WHERE n > 5"`:                                         false,
		`--sql "` + totals + `" --sql "FROM input JOIN (SELECT 1 AS id) USING (id)"`:                                                     false,
		`--sql "` + totals + `" --sql "FROM input JOIN (SELECT 1 AS total) USING (total)"`:                                               true,
		"job.yaml": true,
		`"SELECT id, sum(s) < 5 AS ok FROM input WHERE s > 1 GROUP BY id"`: false,
	} {
		got := w.run(twoEventsJSON, w.splitArgs("run --follow --explain --format json "+args+" -"+table)...)
		if (got.exitStatus != 0) != want || strings.Contains(got.stderr, firstWordsOf(note.StaleRows)) != want {
			t.Errorf("%s: got %+v, want a refusal: %t", args, got, want)
		}
	}

	marked := "SELECT id, sum(s) > 9 AS gone FROM input GROUP BY id HAVING sum(s) < 5 OR gone"
	got := w.run(twoEventsJSON, "run", "--follow", "--explain", marked, "-", "-o", url+"&delete=gone")
	if got.exitStatus != 0 {
		t.Errorf("with delete=: %+v", got)
	}
}

func formatNoteText(kind *note.Kind, values ...string) string { return kind.New(values...).GetText() }
