package cli

import (
	"strings"
	"testing"
)

func TestJSONInput_ReadsArraysAndConcatenatedDocuments(t *testing.T) {
	skipWithoutSQL(t)
	const element = `{"a":1,"t":"some text to fill the sample"},`
	long := `{"a":1,"t":"` + strings.Repeat("x", 5000) + `"}`
	w := newWorkspace(t, map[string]string{
		"array.json.gz": gzipped("[" + strings.Repeat(element, 60_000) + `{"a":"x"}]`),
		"joined.json":   strings.Repeat(long, 100),
		"cut.json":      "[" + strings.Repeat(element, 10_000),
		"lines.json":    "[" + strings.Repeat(element, 10_000) + "{}]\n[{}]\n",
		"two.json":      strings.Repeat("["+strings.Repeat(element, 10_000)+"\n{}]\n", 2),
		"quotes.json":   "{'a':1}\n",
	})
	sum := func(args ...string) []string {
		return append([]string{"run", "--max-record", "64KiB", "--sql", "SELECT sum(a) AS n FROM input"}, args...)
	}
	w.want(w.run("", sum("--max-bad", "1", "array.json.gz")...), 0, "n\n60000\n", "1 bad record")
	w.want(w.run("", sum("joined.json")...), 0, "n\n100\n")
	w.want(w.run("", sum("--max-bad", "1", "cut.json")...), 1, "", "cut.json", "lacks its closing bracket")
	w.want(w.run("", "run", "--sql", "SELECT len(json) AS n FROM input", "lines.json"), 0, "n\n10001\n1\n")
	w.want(w.run("", sum("lines.json")...), 1, "", "lines.json", "the record at byte 0 is longer than 65536 bytes")
	w.want(w.run("", sum("two.json")...), 0, "n\n20000\n")
	w.want(w.run("", sum("quotes.json")...), 1, "", "quotes.json", "expected a key in quotes")
}

func TestJSONInput_ReadsFieldThatIsNullInSample(t *testing.T) {
	skipWithoutSQL(t)
	w := newWorkspace(t, map[string]string{"a.json": strings.Repeat(`{"id":1,"f":null}`+"\n", 150_000) + `{"id":2,"f":"x"}` + "\n"})
	w.want(w.run("", "run", "--sql", "SELECT id, f FROM input WHERE f = 'x'", "a.json"), 0, "id,f\n2,x\n")
}
