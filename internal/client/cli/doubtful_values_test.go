package cli

import (
	"fmt"
	"testing"

	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestDoubtfulValues_AreSettledKeptOrRefused(t *testing.T) {
	skipWithoutSQL(t)
	const months, born, versions = "month,sales\n01/01/2026,10\n02/01/2026,20\n", "name,born\nann,24.12.65\n", "host,v\na,3.9\nb,3.10\n"
	w := newInProcessWorkspace(t, map[string]string{
		"us.csv": months, "born.csv": born, "versions.csv": versions, "same.csv": "id,d\n1,01/01/2026\n",
		"german.csv":  "price;qty\n1.250,50;3\n9,75;12\n10,25;1.500\n",
		"english.csv": "price,qty\n\"1,250.50\",3\n9.75,12\n10.25,\"1,500\"\n",
		"na.csv":      "item,price\na,9.5\nb,10.25\nc,N/A\n",
		"na.jsonl":    `{"price":"n/a"}` + "\n" + `{"price":9.75}` + "\n",
	})
	for _, c := range []struct{ args, stdout, refusal string }{
		{"'FROM input' us.csv", months, ""},
		{"'FROM input' born.csv", born, ""},
		{"'FROM input' versions.csv", versions, ""},
		{"'FROM input' na.jsonl --output-format json", `{"price":"n/a"}` + "\n" + `{"price":9.75}` + "\n", ""},
		{"'SELECT month(month), sum(sales) FROM input GROUP BY ALL' us.csv", "", "--csv-date-format %m/%d/%Y"},
		{"'FROM input' us.csv --types 'month DATE'", "", "--csv-date-format %m/%d/%Y"},
		{"'SELECT month(d) m FROM input' same.csv", "m\n1\n", ""},
		{"'SELECT max(price) p, sum(qty) q FROM input' german.csv", "p,q\n1250.5,1515\n", ""},
		{"'SELECT max(price) p, sum(qty) q FROM input' german.csv --types 'price DECIMAL(6,2)'", "p,q\n1250.50,1515\n", ""},
		{"'SELECT max(price) p, sum(qty) q FROM input' english.csv", "p,q\n1250.5,1515\n", ""},
		{"'SELECT item FROM input ORDER BY price LIMIT 1' na.csv", "", "--csv-null N/A"},
		{"'SELECT max(price) FROM input' na.jsonl", "", "TRY_CAST(price AS DOUBLE)"},
		{"'SELECT max(TRY_CAST(price AS DOUBLE)) p FROM input' na.jsonl", "p\n9.75\n", ""},

		{"--command cat --sql 'FROM input' versions.csv", versions, ""},
		{"--command cat --sql 'SELECT sum(v) s FROM input' versions.csv", "s\n7.0\n", ""},
		{"--command cat --sql 'SELECT v AS w FROM input' --sql 'SELECT max(w) FROM input' versions.csv", "", "CAST(v AS DOUBLE)"},
		{`'SELECT "1" v FROM input' ::: 3.9 3.10`, "v\n3.9\n3.10\n", ""},
		{`'SELECT max("1") FROM input' ::: 3.9 3.10`, "", `CAST("1" AS DOUBLE)`},
	} {
		got := w.run("", w.splitArgs("run "+c.args)...)
		if c.refusal == "" {
			w.want(got, 0, c.stdout)
		} else {
			w.want(got, 1, "", c.refusal)
		}
	}
}

func TestDoubtfulValues_AfterSampleNeverChangeSilently(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{
		"version.csv": csvWithValuesAfterSample("3.9", "3.10"),
		"century.csv": csvWithValuesAfterSample("24.12.99", "24.12.68"),
		"dates.csv":   csvWithValuesAfterSample("01/02/2026", "03/04/2026"),
		"markers.csv": csvWithValuesAfterSample("N/A", "9", "10"),
		"offset.csv":  csvWithValuesAfterSample("2026-01-05 10:00:00", "2026-01-06T10:00:00+02:00"),
		"empty.csv":   csvWithValuesAfterSample("", "9", "10", "n/a"),
		"points.csv":  withLinesAfterSample("note;v\n", linePadding+";0\n", "end;2.000"),
	})
	run := func(args string) commandResult { return w.run("", w.splitArgs("run "+args)...) }
	w.want(run("'SELECT max(v) FROM input' version.csv"), 1, "", "--types 'v DOUBLE'")
	w.want(run("'SELECT count(DISTINCT v) n FROM input' version.csv"), 0, "n\n2\n")
	w.want(run("'SELECT min(v) FROM input' century.csv"), 1, "", "--csv-date-format %d.%m.%y")
	w.want(run("'SELECT min(v) FROM input' dates.csv"), 1, "", "--csv-date-format %m/%d/%Y")
	w.want(run("'SELECT min(v) FROM input' markers.csv"), 1, "", "--csv-null N/A")
	w.want(run("'SELECT min(v) FROM input' empty.csv"), 1, "", "--csv-null n/a")
	w.want(run("'SELECT min(v) FROM input' offset.csv"), 1, "", "--types 'v TIMESTAMP WITH TIME ZONE'")
	w.want(run("'SELECT sum(v) s FROM input' points.csv"), 1, "", "--csv-decimal ','")
	w.want(run("'SELECT sum(v) s FROM input' points.csv --csv-decimal ,"), 0, "s\n2000\n")
}

func TestDoubtfulValues_IncrementalJobFollowsEarlierRuns(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	for _, c := range []struct {
		query         string
		files         []string
		want, refusal string
	}{
		{"SELECT sum(month(d)) s FROM input", []string{"id,d\n1,01/25/2026\n", "id,d\n2,03/04/2026\n"}, "s\n4\n", ""},
		{"SELECT sum(n) s FROM input", []string{"p;n\n9,75;1\n", "p;n\n9;1.500\n"}, "s\n1501\n", ""},
		{"SELECT sum(v) s FROM input", []string{"id,v\n1,3.9\n", "id,v\n2,3.10\n"}, "s\n7.0\n", ""},
		{"SELECT sum(v) s FROM input", []string{"id,v\n1,3.9\n2,3.10\n", "id,v\n3,1.5\n"}, "s\n8.5\n", ""},
		{"SELECT max(v) s FROM input", []string{"id,v\n1,3.9\n", "id,v\n2,3.10\n"}, "", "may be versions"},
	} {
		w := newInProcessWorkspace(t, nil)
		var got commandResult
		for i, text := range c.files {
			w.writeFile(fmt.Sprintf("in/%d.csv", i), text)
			got = w.run("", "run", "--incremental", c.query, "in", "-o", "out.csv")
		}
		if c.refusal != "" {
			w.want(got, 1, "", c.refusal)
			continue
		}
		w.want(got, 0, "")
		w.want(w.run("", "run", "FROM input", "out.csv"), 0, c.want)
	}
}

func TestDescribe_ListsDoubtfulColumns(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{"a.csv": "v\n3.9\n3.10\n"})
	w.want(w.run("", "describe", "a.csv"), 0, `files    1 (11 B)
format   csv
dialect  delimiter ',', quote '"', header
columns  v VARCHAR
doubtful v
records  2

COLUMN  TYPE     NULLS  DISTINCT  MIN  MAX
v       VARCHAR      0         2
`)
}

func TestDoubtfulValues_DatesInColumnThatWasEmptyInSample(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{
		"settled.csv": csvWithValuesAfterSample("", "01/02/2026", "15/01/2026", "31/12/2025"),
		"dotted.csv":  csvWithValuesAfterSample("", "01.02.2026", "31.12.2025"),
		"open.csv":    csvWithValuesAfterSample("", "01/02/2026"),
		"spelled.csv": csvWithValuesAfterSample("", "15/01/2026", "5 Apr 2026"),
	})
	count := func(args ...string) commandResult {
		return w.run("", append([]string{"run", "SELECT count(*) n FROM input WHERE v >= '2026-01-01'"}, args...)...)
	}
	w.want(count("settled.csv"), 0, "n\n2\n")
	w.want(count("dotted.csv"), 0, "n\n1\n")
	w.want(count("open.csv"), 1, "", "--csv-date-format %m/%d/%Y")
	w.want(count("open.csv", "--csv-date-format", "%d/%m/%Y"), 0, "n\n1\n")
	w.want(count("spelled.csv"), 1, "", "strptime(v")
}
