//go:build cgo

package infer

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/engine/duckdb"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// joinGenerated calls the function text for n consecutive numbers, and joins the results with the separator.
func joinGenerated(n int, separator string, text func(int) string) string {
	parts := make([]string, n)
	for i := range parts {
		parts[i] = text(i)
	}
	return strings.Join(parts, separator)
}

// wideObject returns an object with n keys, which cycle through the given values.
func wideObject(n int, values ...string) string {
	return "{" + joinGenerated(n, ",", func(i int) string { return fmt.Sprintf(`"k%d":%s`, i, values[i%len(values)]) }) + "}"
}

func jsonSamples(keywords [][]string) []string {
	texts := []string{
		`{"id":1,"Id":2,"":3}`, `{}`, `null`, "null\n{\"a\":1}", "1\n2", "[1]\n[2]", `[1,2]`, `[]`, `"x"`, `[[1],[2]]`, `[1,{"a":1}]`,
		"[{\"a\":1}]\n[{\"a\":2}]", `{"a":1}{"b":2}`, "{\n\"a\":1\n}\n{\n\"b\":2\n}", "{\"a\":1}\r\n\r\n{\"b\":\"\\u00fc\"}\r\n",
		wideObject(199, "1"), wideObject(200, "1"),
	}
	for _, n := range []int{9, 10, 11} {
		texts = append(texts, joinGenerated(n, "\n", func(i int) string { return fmt.Sprintf(`{"k%d":1}`, i) }))
	}
	for _, values := range []string{
		`1|1.5`, `1e2`, `NaN`, `9223372036854775808`, `1|true`, `1|"x"`, `[1]|{"b":1}`, `true|null`, `"1"`, `"true"`, `[1,"x"]`, `[[1],[]]`,
		`{}`, `{}|{"b":1}`, `{"b":1}` + strings.Repeat("|null", 30), `{"b":1}` + strings.Repeat("|{}", 30), `[{"b":1},{"c":[2.5]}]`,
		`"10:00:00"`, `"10:00"`, `"2026-01-02"`, `"2026-01-02"|""`, `"2026-01-02 10:00:00"`,
		`"2026-01-02T10:00:00.123456789Z"`, `"2026/01/02"`, `"2026.1.2"`,
		`"2026-01"`, `"555-1234"`, `"123e4567-e89b-12d3-a456-426614174000"`, `"123e4567e89b12d3a456426614174000"`,
		`{"a b":1,"Ab":1,"é":1,"_x":1,"1a":2,"a$":1,"x\"y":1,"Select":1}`,
		"{" + joinGenerated(len(keywords), ",", func(i int) string { return fmt.Sprintf(`%q:%s`, keywords[i][0], []string{"1", "true"}[i%2]) }) + "}",
		wideObject(300, "1", `"x"`), wideObject(300, "1", "1.5"), wideObject(300, "1", "null"), wideObject(300, "[1]"),
		wideObject(300, `{"x":1}`, `{"x":1,"y":2}`), wideObject(300, `{"x":1}`, `{"x":1,"y":2}`, `{"x":1,"y":2}`),
	} {
		texts = append(texts, `{"a":`+strings.ReplaceAll(values, "|", "}\n{\"a\":")+"}\n")
	}
	return texts
}

// The detected columns must equal DuckDB's. This test leaves out the two known differences: times with a zone, and
// dates that aren't ISO 8601. See TestDetectJSON_InfersTypesInEdgeCases in package textreader for those.
func TestInferSchema_MatchesDuckDBForJSON(t *testing.T) {
	db, err := duckdb.OpenUnrestricted()
	if err != nil {
		t.Fatal(err)
	}
	defer db.Close()
	keywords, err := db.Rows(t.Context(), "SELECT keyword_name FROM duckdb_keywords()")
	if err != nil {
		t.Fatal(err)
	}
	path := filepath.Join(t.TempDir(), "x.json")
	for _, text := range jsonSamples(keywords) {
		if err := os.WriteFile(path, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		theirs, err := db.Describe(t.Context(), "FROM read_json("+duckdb.QuoteString(path)+")")
		if err != nil {
			t.Fatalf("%.80q: %v", text, err)
		}
		ours, err := textreader.DetectJSON(textreader.IsMultilineJSON([]byte(text)), []byte(text))
		in := &Input{plan: &workpb.Plan{}}
		in.setDetectedColumns(ours)
		if got, want := duckdb.ColumnDefinitionsSQL(in.plan.Columns), duckdb.ColumnDefinitionsSQL(theirs); got != want || err != nil {
			t.Errorf("%.80q:\n got %.200s\nwant %.200s\n%v", text, got, want, err)
		}
	}
}
