package cli

import (
	"regexp"
	"strings"
	"testing"
)

// suggestedConversionPattern finds the first expression that an error about a doubtful column suggests.
var suggestedConversionPattern = regexp.MustCompile(`as in (.*?\))(\n| if the day| for decimal| \(the first)`)

func TestDoubtfulColumns_SuggestedConversionsWork(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, nil)
	for _, c := range []struct{ file, values, want string }{
		{"a.csv", "5 Apr 2026|12-May-26|N/A", "2026-04-05 00:00:00,2026-05-12 00:00:00"},
		{"a.csv", "13/01/2026|01/14/2026|2026-01-02", "2026-01-02 00:00:00,2026-01-14 00:00:00"},
		{"a.csv", "$9.75|$1,250.50|($5.25)", "-5.25,1250.5"},
		{"a.csv", "9,75 €|1.250,50 €|−5,25 €", "-5.25,1250.5"},
		{"a.jsonl", "4/5/2026 9:30 AM|4/13/2026 1:30 PM", "2026-04-05 09:30:00,2026-04-13 13:30:00"},
		{"a.jsonl", "9,75|10,5|", "9.75,10.5"},
	} {
		header, before, after := "id;v\n", "1;", "\n"
		if c.file == "a.jsonl" {
			header, before, after = "", `{"v":"`, "\"}\n"
		}
		w.writeFile(c.file, header+before+strings.ReplaceAll(c.values, "|", after+before)+after)

		refused := w.run("", "run", "SELECT max(v) FROM input", c.file)
		match := suggestedConversionPattern.FindStringSubmatch(refused.stderr)
		if match == nil {
			t.Fatalf("%s: no conversion is suggested: %+v", c.values, refused)
		}
		query := "SELECT min(x) || ',' || max(x) = '" + c.want + "' AS ok FROM (SELECT " + match[1] + " AS x FROM input)"
		w.want(w.run("", "run", "--output-format", "csv", query, c.file), 0, "ok\ntrue\n")
	}
}

func TestDoubtfulColumns_Nanoseconds(t *testing.T) {
	skipWithoutSQL(t)
	const early, late = "2026-04-05T10:00:00.123456789+02:00", "2026-04-05T09:00:00.123456789Z"
	files := map[string]string{
		"a.csv":   "id,t\n1," + early + "\n2," + late + "\n",
		"a.jsonl": `{"id":1,"t":"` + early + `"}` + "\n" + `{"id":2,"t":"` + late + `"}` + "\n",
	}
	w := newInProcessWorkspace(t, files)
	for file := range files {
		const query = "SELECT arg_max(id, t) AS id FROM input"
		w.want(w.run("", "run", query, file), 1, "", "--types 't TIMESTAMP WITH TIME ZONE'")
		w.want(w.run("", "run", "--output-format", "csv", "--types", "t TIMESTAMPTZ", query, file), 0, "id\n2\n")
		w.want(w.run("", "run", "SELECT id, t FROM input", file), 0, files["a.csv"])
	}
}
