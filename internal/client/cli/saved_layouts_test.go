package cli

import (
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/tests/longtest"
)

func TestSavedCSV_ReadsLikeCleanFile(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	const header, rows = "city,day,price,amount\n", "Graz,01/02/2026,1.5,9\nLinz,01/03/2026,2.5,10\n"
	first, second, _ := strings.Cut(rows, "\n")
	files := map[string]string{
		"title.csv":   "Report,,,\n,,,\n" + header + rows,
		"upper.csv":   "Details,,,\n" + header + rows,
		"spaces.csv":  header + first + "\n   \n" + second,
		"joined.csv":  header + first + "\n" + header + second,
		"marked.csv":  strings.ReplaceAll(bom.UTF8+header+first+"\n"+bom.UTF8+header+second, "\n", "\r\n"),
		"returns.csv": strings.ReplaceAll(header+rows, "\n", "\r"),
		"wide.csv":    "\xff\xfe" + strings.Join(strings.Split(header+rows, ""), "\x00") + "\x00",
	}
	w := newInProcessWorkspace(t, files)

	const query, want = "SELECT count(*) AS n, min(amount) AS least, max(amount) AS most FROM input", "n,least,most\n2,9,10\n"
	for name, text := range files {
		w.want(w.run("", "run", "-q", query, name), 0, want)
		w.want(w.run(text, "run", "-q", query, "-"), 0, want)
		w.want(w.run("", "run", "-q", "--each-line", "--keep-order", "--command", "echo {city}", name), 0, "Graz\nLinz\n")
	}
}

func TestSavedCSV_RepeatedHeaderDoesNotDependOnQuery(t *testing.T) {
	skipWithoutSQL(t)
	large := "k,v\n" + strings.Repeat(strings.Repeat("x", 100)+",1\n", 22_000) // longer than the sample
	w := newInProcessWorkspace(t, map[string]string{
		"dates.csv": "k,day\nx,01/02/2026\nk,day\ny,01/03/2026\n",
		"text.csv":  "name,city\nAnn,Graz\nname,city\nBob,Linz\n",
		"words.csv": "apple\npear\napple\n",
		"large.csv": large + "  \nk,v\ny,2\n",
	})
	const count = "SELECT count(*) AS n FROM input"
	w.want(w.run("", "run", "-q", count, "dates.csv"), 0, "n\n2\n")
	w.want(w.run("", "run", "-q", "--all-text", "SELECT count(day) AS n FROM input", "dates.csv"), 0, "n\n2\n")
	w.want(w.run("", "run", "-q", "--all-text", "--table", "t=dates.csv", "SELECT count(*) AS n FROM input JOIN t USING (k)", "dates.csv"), 0, "n\n2\n")
	w.want(w.run("", "run", "-q", count, "words.csv"), 0, "n\n2\n")
	w.want(w.run("", "run", "-q", "--batch", fmt.Sprint(len(large)+3, "B"), count, "large.csv"), 0, "n\n22001\n")
	w.want(w.run("", "run", "-q", "SELECT sum(v) AS n FROM input", "large.csv"), 0, "n\n22002\n")

	w.want(w.run("", "run", "-q", count, "text.csv"), 1, "", "repeats the header")
	w.want(w.run("name,city\nAnn,Graz\nname,city\nBob,Linz\n", "run", "-q", count, "-"), 1, "", "repeats the header")
}

func TestSavedCSV_NamesSkipForUnsettledTitle(t *testing.T) {
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, map[string]string{
		"upper.csv": "Person,,Place,\na,b,c,d\nx,y,z,w\n",
		"a.csv":     "Report,,\n,,\nk,v,w\nx,1,2\n",
		"b.csv":     "k,v,w\ny,3,4\n",
	})
	w.want(w.run("", "run", "-q", "SELECT b FROM input", "upper.csv"), 1, "", "--csv-skip 1")
	w.want(w.run("", "run", "-q", "SELECT count(*) FROM input", "a.csv", "b.csv"), 1, "", "--csv-skip")
}

func TestSavedLines_EndInCarriageReturns(t *testing.T) {
	skipWithoutSQL(t)
	const names = "Anna Berg\rBob Stone\r"
	w := newInProcessWorkspace(t, map[string]string{
		"cr.txt": names, "lf.txt": "Cara Lund\n", "cr.jsonl": "{\"a\":1}\r{\"a\":2,\"b\":\"x\"}\r",
		"progress.log": strings.Repeat("50%\r", 2000) + "done\n", "long.txt": strings.Repeat(strings.Repeat("x", 5000)+"\r", 60),
	})
	const count = "SELECT count(*) AS n FROM input"
	w.want(w.run("", "run", "-q", count, "cr.txt", "lf.txt", "progress.log"), 0, "n\n4\n")
	w.want(w.run("", "run", "-q", "--batch", "50KB", count, "long.txt"), 0, "n\n60\n")
	w.want(w.run("", "run", "-q", "--each-line", "--keep-order", "--command", "echo {a}{b}", "cr.jsonl"), 0, "1\n2x\n")
	w.want(w.run("", "run", "-q", "--command", "cat", "cr.txt"), 0, names)

	each := []string{"run", "-q", "--each-line", "--keep-order", "--batch", "1", "--command", "echo {#} {}"}
	w.want(w.run("", append(each, "cr.txt")...), 0, "1 Anna Berg\n2 Bob Stone\n")
	w.want(w.run(names, append(each, "-")...), 0, "1 Anna Berg\n2 Bob Stone\n")
}

func TestEachLine_SkipsBlankLinesButNoRecords(t *testing.T) {
	const lines = "a\n\n \t\r\nb\n\n"
	w := newInProcessWorkspace(t, map[string]string{"a.txt": lines, "a.csv": "id,name\n1,\n,\n", "a.jsonl": "{\"name\":\"\"}\n"})
	run := func(stdin string, args ...string) commandResult {
		return w.run(stdin, append([]string{"run", "-q", "--each-line", "--keep-order", "--command"}, args...)...)
	}

	got := run("", "echo {#}:{}", "a.txt")
	if w.want(got, 0, "1:a\n4:b\n"); got.stderr != "" {
		t.Errorf("a blank line caused a message: %s", got.stderr)
	}
	w.want(run(lines, "echo :{}", "-"), 0, ":a\n:b\n")
	w.want(run("", "echo :{}", "a.txt", "-o", "out/", "--output-name", "{}.txt"), 0, "")
	w.wantCommittedFiles("out", map[string]string{"a.txt": ":a\n", "b.txt": ":b\n"})

	w.want(run("", "echo :{name}", "a.csv"), 0, ":\n:\n")
	w.want(run("", "echo :{name}", "a.jsonl"), 0, ":\n")
	w.want(w.run("", "run", "-q", "--keep-order", "--command", "echo :{}", ":::", "", " "), 0, ":\n: \n")
}

// savedStyle is a way to save a table as CSV.
type savedStyle struct {
	delimiter, lineEnd, decimalMark, thousandsSeparator string
	hasTitle, hasSpaceLines, repeatsHeader, hasMarks    bool
}

func randomSavedStyle(r *rand.Rand) savedStyle {
	s := []savedStyle{
		{delimiter: ",", decimalMark: "."},
		{delimiter: ",", decimalMark: ".", thousandsSeparator: ","},
		{delimiter: "\t", decimalMark: "."},
		{delimiter: ";", decimalMark: ","},
		{delimiter: ";", decimalMark: ",", thousandsSeparator: "."},
	}[r.IntN(5)]
	s.lineEnd = []string{"\n", "\r\n", "\r"}[r.IntN(3)]
	s.hasTitle = r.IntN(3) == 0
	s.hasSpaceLines = r.IntN(2) == 0
	s.repeatsHeader = r.IntN(2) == 0
	s.hasMarks = r.IntN(3) == 0
	return s
}

func (s savedStyle) formatInteger(n int) string {
	if n < 1000 {
		return strconv.Itoa(n)
	}
	return fmt.Sprintf("%s%s%03d", s.formatInteger(n/1000), s.thousandsSeparator, n%1000)
}

func (s savedStyle) formatRow(fields ...string) string {
	for i, field := range fields {
		if strings.ContainsAny(field, s.delimiter) {
			fields[i] = `"` + field + `"`
		}
	}
	return strings.Join(fields, s.delimiter) + s.lineEnd
}

// randomSavedTable returns a table in a style, and the values of a clean file as "name/cents/quantity".
func randomSavedTable(r *rand.Rand, s savedStyle) (text string, values []string) {
	header := s.formatRow("id", "name", "price", "qty")
	mark := ""
	if s.hasMarks {
		mark = bom.UTF8
	}
	text = mark
	if s.hasTitle {
		text += s.formatRow("Sales, May", "", "", "") + strings.Repeat(s.formatRow("", "", "", ""), r.IntN(2))
	}
	text += header

	for id := range 2 + r.IntN(30) {
		if s.hasSpaceLines && r.IntN(4) == 0 {
			text += strings.Repeat(" ", 1+r.IntN(4)) + s.lineEnd
		}
		if s.repeatsHeader && r.IntN(4) == 0 {
			text += mark + header
		}
		name := []string{"Anna Berg", "Stone, Bob", "name", "Lund; Cara"}[r.IntN(4)]
		cents := r.IntN([]int{2000, 300_000, 500_000_000}[r.IntN(3)])
		quantity := r.IntN([]int{20, 5000}[r.IntN(2)])
		price := fmt.Sprintf("%s%s%02d", s.formatInteger(cents/100), s.decimalMark, cents%100)
		text += s.formatRow(strconv.Itoa(id), name, price, s.formatInteger(quantity))
		values = append(values, fmt.Sprint(name, "/", cents, "/", quantity))
	}
	return text, values
}

func TestSavedCSV_RandomStylesGiveCleanResult(t *testing.T) {
	longtest.SkipCostly(t)
	skipWithoutSQL(t)
	w := newInProcessWorkspace(t, nil)
	const query = "SELECT concat_ws('/', name, round(price * 100)::BIGINT, (qty + 0)::BIGINT) FROM input ORDER BY id"

	for seed := range uint64(longtest.Size(25, 200)) {
		r := rand.New(rand.NewPCG(seed, 0))
		style := randomSavedStyle(r)
		text, values := randomSavedTable(r, style)
		w.writeFile("a.csv", text)
		input := []string{"a.csv", "a.csv", "-"}[r.IntN(3)]
		batch := fmt.Sprint(len(text)/(1+r.IntN(5))+r.IntN(20), "B")
		got := w.run(text, "run", "-q", "--output-format", "lines", "--batch", batch, query, input)

		// Only a header that is repeated below a title leaves the file open to two readings.
		isRefused := style.hasTitle && got.exitStatus != 0 && strings.Contains(got.stderr, "repeats the header")
		if want := strings.Join(values, "\n") + "\n"; !isRefused && (got.exitStatus != 0 || got.stdout != want) {
			t.Errorf("seed %d, %s in batches of %s: %q\ngot:\n%s%s\nwant:\n%s", seed, input, batch, text, got.stdout, got.stderr, want)
		}
	}
}
