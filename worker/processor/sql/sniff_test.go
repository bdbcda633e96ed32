//go:build cgo

package sql

import (
	"bytes"
	"compress/gzip"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

// sniffedAs is a dialect and columns in one line.
func sniffedAs(csv *pb.Csv, columns []*pb.Column) string {
	list := make([]string, len(columns))
	for i, c := range columns {
		list[i] = c.GetName() + " " + c.GetType()
		if c.Member != nil {
			list[i] += fmt.Sprintf(" of %q", c.GetMember())
		}
	}
	out := strings.Join(list, ", ")
	if csv.GetDelimiter() != "" {
		out = fmt.Sprintf("%s%s%s %t %d: %s", csv.GetDelimiter(), csv.GetQuote(), csv.GetEscape(), csv.GetHeader(), csv.GetSkip(), out)
	}
	return out + " " + csv.GetDateFormat() + csv.GetTimestampFormat()
}

func TestSniffCSV(t *testing.T) {
	p, err := OpenPlanner()
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	for text, want := range map[string]string{
		"id,name\n1,x\n":               `,"" true 0: id BIGINT, name VARCHAR `,
		"state,2018\nNY,D+5\n":         `,"" true 0: state VARCHAR, 2018 VARCHAR `,
		"d\n01/31/2026\n":              `,"" true 0: d DATE %m/%d/%Y`,
		"d\n2026-01-31\n":              `,"" true 0: d DATE `,
		"a,\"two\nlines\"\nx,y\n":      ",\"\" true 0: a VARCHAR, two\nlines VARCHAR ",
		"a, b\n1,2\n":                  `,"" true 0: a BIGINT, b BIGINT `,
		"id\tt\n1\t\"Foo\" bar\n":      "\t true 0: id BIGINT, t VARCHAR ",
		"# c\na,b\n1,2\n":              `,"" true 1: a BIGINT, b BIGINT `,
		"a,b\r\n1,2\r\n3,4":            `,"" true 0: a BIGINT, b BIGINT `,
		"a,b\r\n1,\"x\ny\"\r\n3,4\r\n": `,"" true 0: a BIGINT, b VARCHAR `,
		"a,b\r1,2\r3,4\r":              `,"" true 0: a BIGINT, b BIGINT `,
		"a\n9\n10\n" + strings.Repeat("11\n", 9000) + "1.5\n": `,"" true 0: a DOUBLE `,
	} {
		csv, columns, err := p.SniffCSV(t.Context(), []byte(text), Sniffing{MaxRecordBytes: 16 << 20})
		if err != nil {
			t.Errorf("%.30q: %v", text, err)
		} else if got := sniffedAs(csv, columns); got != want {
			t.Errorf("%.30q: got %q, want %q", text, got, want)
		}
	}
}

func TestSniffJSON(t *testing.T) {
	p, err := OpenPlanner()
	if err != nil {
		t.Fatal(err)
	}
	defer p.Close()
	for text, want := range map[string]string{
		`{"a":1}` + "\n" + `{"b":"x"}`:                                "a BIGINT, b VARCHAR ",
		`{"id":1,"Id":2}`:                                             `id BIGINT, Id_1 BIGINT of "Id" `,
		`{"":1,"a":2}`:                                                `C0 BIGINT of "", a BIGINT `,
		`{"t":"2026-01-02T03:04:05+02:00"}`:                           "t TIMESTAMP %Y-%m-%dT%H:%M:%S%z",
		`{"t":"2026-01-02 03:04:05"}`:                                 "t TIMESTAMP ",
		`{"t":"30-04-2024 10:06:21"}`:                                 "t TIMESTAMP %d-%m-%Y %H:%M:%S",
		`{"t":"30-04-2024"}`:                                          "t DATE %d-%m-%Y",
		`[{"a":1},{"a":2}]`:                                           "a BIGINT ",
		"\xef\xbb\xbf" + `[{"a":1},{"a":2}]`:                          "a BIGINT ",
		"{\n\"a\":1\n}":                                               "a BIGINT ",
		`{"t":{"u":["2026-01-02T03:04:05.5+02:00"]}}`:                 "t STRUCT(u TIMESTAMP[]) %Y-%m-%dT%H:%M:%S.%f%z",
		`{"a":"2026-01-02T03:04:05+02:00","b":"2026-01-02 03:04:05"}`: "a TIMESTAMP, b TIMESTAMP ",
	} {
		csv, columns, err := p.SniffJSON(t.Context(), []byte(text), true, Sniffing{MaxRecordBytes: 16 << 20})
		if err != nil {
			t.Errorf("%s: %v", text, err)
		} else if got := sniffedAs(csv, columns); got != want {
			t.Errorf("%s: got %q, want %q", text, got, want)
		}
	}
}

// Beside objects other lines are bad records, and say nothing of the columns.
func TestSniffJSONWithBadLines(t *testing.T) {
	p := openPlanner(t)
	for text, want := range map[string]string{
		"[1]\n{\"a\":1}\n3\nx\n{\"a\":2": "a BIGINT ",
		"[1]\n\n[2]\n":                   "json BIGINT[] ",
	} {
		csv, columns, err := p.SniffJSON(t.Context(), []byte(text), false, Sniffing{MaxRecordBytes: 1 << 20, SkipBad: true})
		if got := sniffedAs(csv, columns); err != nil || got != want {
			t.Errorf("%q: got %q, want %q, %v", text, got, want, err)
		}
	}
}

func TestDeeplyNestedJSON(t *testing.T) {
	p, s := openPlanner(t), Sniffing{MaxRecordBytes: 1 << 20}
	nested := func(n int) string { return `{"\"":` + strings.Repeat("[", n-1) + strings.Repeat("]", n-1) + "}\n" }
	deep, table := nested(400_000), filepath.Join(t.TempDir(), "t.json.gz")
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	fmt.Fprint(w, deep)
	if err := errors.Join(w.Close(), os.WriteFile(table, packed.Bytes(), 0o600)); err != nil {
		t.Fatal(err)
	}
	_, _, sample := p.SniffJSON(t.Context(), []byte(deep), true, s)
	_, output := runQuery(t, newAttempt(t), "FROM batch", jsonInput(nil, textPart("", 0, deep)))
	for i, err := range []error{sample, output, p.Know(t.Context(), []*pb.Table{{Name: "t", Path: table}})} {
		if err == nil || !strings.Contains(err.Error(), "levels deep") {
			t.Errorf("case %d: %v", i, err)
		}
	}
	if _, _, err := p.SniffJSON(t.Context(), []byte(nested(100)+`{"b":"`+strings.Repeat("[", 2*maxDepth)+`"}`), false, s); err != nil {
		t.Error(err)
	}
}

// detections counts the queries that detect the types of a whole text.
type detections struct {
	querier
	n int
}

func (d *detections) Rows(ctx context.Context, query string, args ...string) ([][]string, error) {
	d.n += strings.Count(query, "sample_size = -1")
	return d.querier.Rows(ctx, query, args...)
}

func TestWrongTimeFormsAreRejectedEarly(t *testing.T) {
	mem, err := held([]byte(`{"a":"2026-01-02T03:04:05+02:00","b":"30-04-2024 10:06:21"}`))
	if err != nil {
		t.Fatal(err)
	}
	defer mem.Close()
	db := &detections{querier: openPlanner(t)}
	text := relation{paths: []string{mem.Path()}, format: pb.Format_FORMAT_JSON, columns: columns("a TIMESTAMP", "b TIMESTAMP"), longest: 1 << 20}
	timesOf(t.Context(), db, "read_json("+pathList(text.paths)+", sample_size = -1)", text)
	if db.n > 5 || text.columns[1].GetTimeFormat() != "%d-%m-%Y %H:%M:%S" {
		t.Errorf("%d detections found %v", db.n, text.columns)
	}
}
