package textreader

import (
	"fmt"
	"strings"
	"testing"
)

// templateLine returns a JSON line with a value for each column of templateOptions, plus one value that no column
// reads.
func templateLine(unwanted, integer, double, text string) string {
	return fmt.Sprintf(`{"known": {"a key of more than 16 bytes":%s},"i":%s,"d":%s,"s":%s}`+"\n", unwanted, integer, double, text)
}

var templateOptions = jsonOptions("i BIGINT, d DOUBLE, s VARCHAR, absent BIGINT", "guessed closed")

// checkTemplateMatchesParser checks that the jsonLineTemplate fast path doesn't change the results. It reads the lines
// twice. One run starts with the line `first`, from which the template is learned. The other starts with an empty
// object, whose template matches no other line. Both runs must give the same rows and bad records.
func checkTemplateMatchesParser(t *testing.T, first, lines string) {
	t.Helper()
	// Skip these lines, because readJSON can't print NaN and Infinity.
	if strings.Contains(lines, "NaN") || strings.Contains(lines, "Infinity") {
		return
	}
	// Append a line, so that no tested value is near the end of the text, where the fast path is not used.
	lines += first
	got := readJSON(t, templateOptions, first+lines, 1<<10)
	want := readJSON(t, templateOptions, "{}"+strings.Repeat(" ", len(first)-3)+"\n"+lines, 1<<10)
	if got.rows[0] = want.rows[0]; got.String() != want.String() || fmt.Sprint(got.offsets) != fmt.Sprint(want.offsets) {
		t.Errorf("%q\ngot  %v\nwant %v", lines, got, want)
	}
}

func TestJSONTemplate_MatchesFullParser(t *testing.T) {
	usual := []string{"1", "2", "3.5", `"a"`}
	first := templateLine(usual[0], usual[1], usual[2], usual[3])
	values := strings.Split(`0|00|01|-1|-|7|1234567|12345678|123456789|1234567890123456|12345678901234567890|0.1|00.1|1.|.5|1.2.3|1.e1|1e2|1x|1 | 1|`+
		`0.123456|0.1234567|123456.7|1234567.8|12345678.9|1.12345678|1.123456789|true|false|null|tru|truex|falsy|nul|""|"|"a"x|"\""|"\n"|"\x"|"\ud800"|"é"|`+
		`"12345678"|"123456789012345"|"1234567890123456"|"12345678901234567"|"123456789é"|"123456789\t"|[]|[1,{"a":2}]|[1,|{}|{"i":1}|1,"i":2|1,"new":2||`+
		"\"\xff\"|\"123456789\xff\"|\"\t\"|\"a\nb\"|[1,\n2]|\r1|"+strings.Repeat("[", maxJSONDepth-1)+strings.Repeat("]", maxJSONDepth-1), "|")
	for _, value := range values {
		lines := ""
		for i := range usual {
			v := append([]string{}, usual...)
			v[i] = value
			lines += templateLine(v[0], v[1], v[2], v[3]) + first + first
		}
		checkTemplateMatchesParser(t, first, lines)
	}
	for at := range len(first) {
		checkTemplateMatchesParser(t, first, first[:at]+"x"+first[at+1:]+first[:at]+"\n")
	}
}

func TestJSONTemplate_IsRelearnedWhenLinesChange(t *testing.T) {
	o := templateOptions
	o.Format = JSON
	decoder := NewDecoder(o)
	const lines = 100
	for i, c := range []struct {
		line         string
		hits, misses int
	}{
		{templateLine("null", "1", "2", `"a"`), lines - 1, 0},
		{`{"s":"b"}` + "\r\n", 0, 17}, // too many lines miss the old template, so it is dropped
		{`{"s":"b"}` + "\r\n", lines - 1, 0},
	} {
		decoder.AddBlock(Block{Text: []byte(strings.Repeat(c.line, lines))}, &File{})
		if l, rows := decoder.json.lineTemplate, decoder.TakeBatch().NumRows(); l.matchedLines != c.hits || l.unmatchedLines != c.misses || rows != lines {
			t.Errorf("batch %d: %d rows, %d hits and %d misses", i, rows, l.matchedLines, l.unmatchedLines)
		}
	}
}
