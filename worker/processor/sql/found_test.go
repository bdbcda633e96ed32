//go:build cgo

package sql

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/processor"
	"github.com/millrace/millrace/worker/processor/sql/derive"
)

// outputs are what a program wrote for several batches.
func outputs(format pb.Format, texts ...string) processor.Input {
	in := processor.Input{Format: format, MaxRecordBytes: 1 << 20}
	for i, text := range texts {
		in.Parts = append(in.Parts, textPart(fmt.Sprint("output ", i), 0, text))
	}
	return in
}

// What programs wrote has the columns that DuckDB finds in files of it.
func TestFoundAsDuckDB(t *testing.T) {
	for name, texts := range map[string][]string{
		"a header in each":         {"id,v\n1,2\n3,4\n", "id,v\n5,6\n"},
		"headers quoted otherwise": {"\"id\",v\n1,2\n", "id,v\n5,6\n", "\"id\",\"v\"\n7,8\n"},
		"a header alone in one":    {"id,v\n", "id,v\n5,6\n", "id,v\n"},
		"a column without a name":  {",v\n1,2\n3,4\n", ",v\n5,6\n"},
		"carriage returns in some": {"id,v\r\n1,2\r\n", "id,v\n5,6\n"},
		"carriage returns":         {"id,v\r\n1,2\r\n3,4\r\n"},
		"no newline at the end":    {"id,v\n1,2", "id,v\n5,6"},
		"no header":                {"1,x\n2,y\n", "3,z\n"},
		"alike, and no header":     {"5,x\n", "5,x\n"},
		"a newline in the header":  {"a,\"b\nc\"\n1,2\n", "a,\"b\nc\"\n3,4\n"},
		"one output":               {"a,b\n1,x\n"},
	} {
		t.Run(name, func(t *testing.T) {
			dir, paths := t.TempDir(), []string{}
			for i, text := range texts {
				paths = append(paths, filepath.Join(dir, fmt.Sprint(i, ".csv")))
				if err := os.WriteFile(paths[i], []byte(text), 0o600); err != nil {
					t.Fatal(err)
				}
			}
			rows, err := runQuery(t, newAttempt(t), described("batch"), outputs(pb.Format_FORMAT_CSV, texts...))
			wantRows(t, rows, err, duckdbsAnswer(t, "read_csv("+pathList(paths)+")"))
		})
	}
}

// Where DuckDB would take a record for a header, outputs that begin differently say
// that there is none.
func TestFound(t *testing.T) {
	for _, c := range []struct {
		name, query string
		columns     []*pb.Column
		in          processor.Input
		want        string
	}{
		{"text that differs", "FROM batch", nil, outputs(pb.Format_FORMAT_CSV, "d41d  a.txt\n", "", "fe13  b.txt\n"), "d41d  a.txt\nfe13  b.txt"},
		{"a type further on", "SELECT typeof(max(a)) FROM batch", nil, outputs(pb.Format_FORMAT_CSV, "a\n"+strings.Repeat("1\n", 30000), "a\n1.5\n"), "DOUBLE"},
		{"declared, with a header", "SELECT id + 1 FROM batch", columns("id INTEGER"), outputs(pb.Format_FORMAT_CSV, "ID\n1\n", "ID\n2\n"), "2\n3"},
		{"declared, without one", "SELECT id FROM batch", columns("id VARCHAR", "v VARCHAR"), outputs(pb.Format_FORMAT_CSV, "x,y\n", "z,y\n"), "x\nz"},
		{"declared, in another order", "SELECT v, id + 1 FROM batch", columns("v VARCHAR", "id INTEGER"), outputs(pb.Format_FORMAT_CSV, "ID,v\r\n1,x\r\n"), "x|2"},
		{"declared, in other letters", "SELECT Price, b FROM batch", columns("Price DOUBLE", "b INTEGER"), outputs(pb.Format_FORMAT_JSON, `{"b":1}`, `{"price":9.5}`), "(null)|1\n9.5|(null)"},
		{"bytes in JSON", "SELECT octet_length(raw), hex(raw) FROM batch", columns("raw BLOB"), outputs(pb.Format_FORMAT_JSON, `{"raw":"\\xFF\\x00a"}`), "3|FF0061"},
		{"bytes in CSV", "SELECT octet_length(raw), hex(raw) FROM batch", columns("raw BLOB"), outputs(pb.Format_FORMAT_CSV, "raw\n\\xFF\\x00a\n"), "3|FF0061"},
		{"declared, and nothing written", "SELECT count(*) FROM batch", columns("id INTEGER"), outputs(pb.Format_FORMAT_CSV, "", "\n"), "0"},
		{"commas alone", "FROM batch", nil, outputs(pb.Format_FORMAT_CSV, "line\n| a\n"), "| a"},
		{"nothing written in a batch", "SELECT count(*) FROM batch", nil, outputs(pb.Format_FORMAT_CSV, ""), ""},
		{"JSON", "SELECT typeof(a), a, b FROM batch", nil, outputs(pb.Format_FORMAT_JSON, `{"a":1}`, `{"a":2,"b":"x"}`+"\n"), "BIGINT|1|(null)\nBIGINT|2|x"},
	} {
		t.Run(c.name, func(t *testing.T) {
			rows, err := runSQL(t, newAttempt(t), &pb.SqlStep{Query: c.query, Columns: c.columns}, c.in)
			wantRows(t, rows, err, c.want)
		})
	}
	all := func(query string) ([]string, error) {
		return runSQL(t, newAttempt(t), &pb.SqlStep{Query: query, Before: derive.InputIsBatch}, outputs(pb.Format_FORMAT_CSV, ""))
	}
	rows, err := all("SELECT count(*) FROM input")
	wantRows(t, rows, err, "0")
	_, err = all("SELECT id FROM input")
	if !strings.Contains(fatal(err), "declare them") {
		t.Errorf("a column of nothing: %v", err)
	}
}

// What doesn't fit the columns that a stage declares is an error, and not rounded, in lists and
// structs neither. What fits is as DuckDB casts it.
func TestDeclaredTypes(t *testing.T) {
	for _, c := range []struct{ kind, good, same, bad string }{
		{"INTEGER", `1`, "1", `9.99`},
		{"DECIMAL(10,2)", `9.990`, "9.99", `9.999`},
		{"DECIMAL(10,2)", `0.30000000000000004`, "0.3", `"x"`},
		{"DECIMAL(18,2)", `"9204530149780873.79"`, "9204530149780873.79", `1.005`},
		{"INTEGER[]", `[1,null,2.0]`, "[1, NULL, 2]", `[1,9.99]`},
		{"BIGINT[]", `[9007199254740993,1.7e12]`, "[9007199254740993, 1700000000000]", `["x"]`},
		{"HUGEINT[]", `["170141183460469231731687303715884105727"]`, "[170141183460469231731687303715884105727]", `[0.5]`},
		{`STRUCT("a%,(" BIGINT, "DATE" DATE)`, `{"a%,(":9007199254740993,"DATE":"1969-12-31"}`, "ROW(9007199254740993, '1969-12-31')", `{"a%,(":0.5}`},
		{"MAP(VARCHAR, DECIMAL(4,1)[])", `{"k":[1.5]}`, "MAP {'k': [1.5]}", `{"k":[1.55]}`},
		{"DATE[]", `["2026-01-02",null]`, "['2026-01-02', NULL]", `["2026-01-02","2026-01-02 05:00:00"]`},
		{"BLOB[]", `["\\xFF\\x00a"]`, `['\xFF\x00a']`, `["\u00e9"]`},
	} {
		read := func(text string) ([]string, error) {
			query := fmt.Sprintf("SELECT v = CAST(%s AS %s) FROM batch", c.same, c.kind)
			return runSQL(t, newAttempt(t), &pb.SqlStep{Query: query, Columns: []*pb.Column{{Name: "v", Type: c.kind}}}, outputs(pb.Format_FORMAT_JSON, `{"v":`+text+"}"))
		}
		rows, err := read(c.good)
		wantRows(t, rows, err, "true")
		if rows, err = read(c.bad); err == nil || !strings.Contains(err.Error(), c.kind) {
			t.Errorf("%s as %s: %v, %v", c.bad, c.kind, rows, err)
		}
	}
	rows, err := runSQL(t, newAttempt(t), &pb.SqlStep{Query: "SELECT p FROM batch", Columns: columns("p INTEGER")}, outputs(pb.Format_FORMAT_CSV, "p\n1\n9.99\n"))
	if err == nil || !strings.Contains(err.Error(), "p is 9.99, and the stage's columns say INTEGER") {
		t.Errorf("CSV: %v, %v", rows, err)
	}
}

// Bad records in what a program wrote are set aside like others, and lie in none of the
// input's files.
func TestFoundWithoutBad(t *testing.T) {
	declared := columns("id INTEGER", "v INTEGER")
	for text, columns := range map[string][]*pb.Column{
		"id,v\n1,2\n!3,\"4\n5,6\n": nil, "id,v\n1,2\n5,6\n!3,\"4": nil, "id,v\n1,2\n!3\n5,6\n": nil,
		"1,2\n!3,\"4\n5,6\n": declared, "id,v\r\n1,2\r\n!3,bad\r\n5,6\r\n": declared, "!title\n1,2\n5,6\n": declared,
	} {
		good, bad, _ := strings.Cut(text, "!")
		bad, _, _ = strings.Cut(bad, "\n")
		in, a := outputs(pb.Format_FORMAT_CSV, strings.Replace(text, "!", "", 1)), newAttempt(t)
		a.allowed = 1
		rows, err := runSQL(t, a, &pb.SqlStep{Query: "SELECT id, v FROM batch", Columns: columns}, in)
		wantRows(t, rows, err, "1|2", "5|6")
		if len(a.bad) != 1 || string(a.bad[0].Record) != strings.TrimSpace(bad) || a.bad[0].Offset != -1 || !strings.HasPrefix(a.bad[0].Reason, "in a program's output: ") {
			t.Errorf("%q: bad records %+v behind %q", text, a.bad, good)
		}
	}
}

// What a program wrote badly is told without words of DuckDB's own.
func TestFoundBad(t *testing.T) {
	_, err := runQuery(t, newAttempt(t), "SELECT count(*) FROM batch", outputs(pb.Format_FORMAT_CSV, "id,v\n1,\"2\n"))
	if message := fatal(err); !strings.Contains(message, noEnd) {
		t.Errorf("a quote without an end in a short text: %v", err)
	}
	in := outputs(pb.Format_FORMAT_CSV, "id,v\n"+strings.Repeat("1,2\n", 9000)+"1,\"2\n")
	_, err = runQuery(t, newAttempt(t), "SELECT count(*) FROM batch", in)
	if message := fatal(err); message == "" || strings.Contains(message, "/proc/") || strings.Contains(message, "strict_mode") {
		t.Errorf("a quote without an end: %v", err)
	}
}
