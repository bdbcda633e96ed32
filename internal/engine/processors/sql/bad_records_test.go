//go:build cgo

package sql

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// badRecordCase is a test case with a text that contains bad records.
type badRecordCase struct {
	name  string
	lines []string // a leading "!" marks a bad line, and is not part of the text
	want  []string // a substring of each bad record's reason, in order
}

func (c badRecordCase) text() (text string, offsets []int64) {
	for _, line := range c.lines {
		if rest, ok := strings.CutPrefix(line, "!"); ok {
			offsets = append(offsets, int64(len(text)))
			line = rest
		}
		text += line
	}
	return text, offsets
}

var badCSV = []badRecordCase{
	{"wrong type", []string{"a,1\n", "!b,x\n", "c,3\n"}, []string{`"n" has "x"`}},
	{"hexadecimal", []string{"a,1\n", "!b,0x1F\n"}, []string{`"0x1F", which doesn't fit the type BIGINT`}},
	{"out of range", []string{"a,1\n", "!b,99999999999999999999\n"}, []string{"BIGINT"}},
	{"ragged", []string{"a,1\n", "!b,2,3\n", "!short\n", "c,3\n"}, []string{"3 fields", "--csv-null-padding"}},
	{"far too wide", []string{"a,1\n", "!" + strings.Repeat("b,", 30000) + "b\n", "c,3\n"}, []string{"30001 fields"}},
	{"open quote", []string{"a,1\n", "\"multi\nline\",2\n", "!\"open,3\n", "c,4\n", "d,5\n"}, []string{"no end"}},
	{"open quote before others", []string{"a,1\n", "!\"open,3\n", "c,4\n", "\"multi\nline\",2\n", "d,5\n"}, []string{"no end"}},
	{"text after quote", []string{"!\"clo\"sed,1\n", "a,2\n"}, []string{"quote"}},
	{"invalid UTF-8", []string{"a,1\n", "!b\xff\xfe,2\n", "\n", "\n", "!\xff,3\n", "é,4\n"}, []string{"UTF-8", "UTF-8"}},
	{"several of all", []string{"!a,x\n", "a,1\r\n", "!b\xff,2\n", "!\"q\"q,1\r\n", "c,2\n", "!d,\"9\n", "e,7\n", "!f,9,9\n"},
		[]string{"BIGINT", "--encoding", "--csv-strict=false", "no end", "3 fields"}},
}

var badJSON = []badRecordCase{
	{"syntax", []string{"{\"s\":\"a\",\"n\":1}\n", "!{\"s\":\"b\",\n", "{\"s\":\"c\",\"n\":3}\n"}, []string{"JSON"}},
	{"wrong type", []string{"{\"n\":1}\n", "!{\"n\":\"x\"}\n", "!{\"n\":[1]}\n", "\n", "{\"n\":3}"}, []string{"\"x\"", "[1]"}},
	{"no number's text", []string{"{\"n\":\"1\"}\n", "!{\"n\":007}\n", "!{\"n\":\"5x\"}\n", "{\"n\":3}\n"}, []string{"JSON", "5x"}},
	{"cut off", []string{"{\"n\":1}\n", "!{\"n\":\n", "{\"n\":2}\n", "{\"n\":3}\n"}, []string{"JSON"}},
	{"first of all", []string{"!5\n", "{\"n\":1}\n", "{\"n\":2}\n"}, []string{"JSON"}},
	{"first cut off", []string{"!{\"n\":\n", "{\"n\":1}\n", "{\"n\":2}\n"}, []string{"JSON"}},
	{"not an object", []string{"![1]\n", "{\"n\":1}\n", "!3\n"}, []string{"JSON", "JSON"}},
	{"two in a line", []string{"{\"n\":1}\n", "{\"n\":1} {\"n\":2}\n", "!{\"n\":1} {\"n\":\n", "{\"n\":2}\n"}, []string{"JSON"}},
	{"invalid UTF-8", []string{"{\"n\":1}\n", "!{\"n\":1,\"s\":\"\xff\"}\n"}, []string{"UTF-8"}},
	{"NUL", []string{"{\"n\":1}\n", "!{\"s\":\"a\x00b\"}\n"}, []string{"JSON"}},
}

func TestBadRecords_ReportedAndSkippedInCSV(t *testing.T) {
	runBadRecordCases(t, badCSV, pb.Format_FORMAT_CSV)
}
func TestBadRecords_ReportedAndSkippedInJSON(t *testing.T) {
	runBadRecordCases(t, badJSON, pb.Format_FORMAT_JSON)
}

// runBadRecordCases runs each case twice. The first run reads the text with its bad records, which must all be reported
// with their positions. The second run reads the text without them, and must give the same result.
func runBadRecordCases(t *testing.T, cases []badRecordCase, format pb.Format) {
	for _, c := range cases {
		t.Run(c.name, func(t *testing.T) {
			text, offsets := c.text()
			in := csvInput(columns("s VARCHAR", "n BIGINT"), textPart("first", 7, "\n"), textPart("file", 1000, text))
			in.Format, in.MaxRecordBytes = format, 65536
			a := newAttempt(t)
			a.maxBadRecords = 100
			got, err := runQuery(t, a, "SELECT s, n FROM batch", in)
			good := slices.DeleteFunc(slices.Clone(c.lines), func(l string) bool { return strings.HasPrefix(l, "!") })
			in.Parts = in.Parts[1:]
			in.Parts[0] = textPart("good", 0, strings.Join(good, ""))
			clean := newAttempt(t)
			want, wantErr := runQuery(t, clean, "SELECT s, n FROM batch", in)
			if wantErr != nil {
				t.Fatalf("the good records: %v", wantErr)
			}
			wantRows(t, got, err, want...)
			checkBadRecords(t, a.badRecords, offsets, c.want)
			if all := clean.records + int64(len(offsets)); a.records != all {
				t.Errorf("%d records were counted, want %d", a.records, all)
			}
			a = newAttempt(t)
			in.Parts[0] = textPart("file", 0, text)
			if _, err := runQuery(t, a, "SELECT s, n FROM batch", in); err == nil || !strings.HasPrefix(err.Error(), "bad record in file at") {
				t.Errorf("where none may be left out: %v", err)
			}
		})
	}
}

// Errors in columns that the query does not read are ignored, even if the query reads the other columns several
// times.
func TestBadRecords_OnlyReadColumnsAreChecked(t *testing.T) {
	of := columns("a BIGINT", "b BIGINT", "c BIGINT")
	for text, in := range map[string]processor.Input{
		"1,x,1\n2,2,y\n3,3,3\n": csvInput(of), "{\"a\":1,\"b\":\"x\",\"c\":1}\n{\"a\":2,\"c\":\"y\"}\n{\"a\":3,\"c\":3}\n": jsonInput(of),
	} {
		a := newAttempt(t)
		in.Parts, a.maxBadRecords = []processor.Part{textPart("file", 1000, text)}, 9
		rows, err := runQuery(t, a, "SELECT a + c FROM batch", in)
		wantRows(t, rows, err, "2", "6")
		checkBadRecords(t, a.badRecords, []int64{int64(strings.Index(text, "\n") + 1)}, []string{`"y"`})
		a.badRecords = nil
		rows, err = runSQL(t, a, &workpb.SqlStep{Query: "SELECT x.a + y.c FROM batch x JOIN batch y USING (a) ORDER BY 1", Unread: []string{"b"}}, in)
		wantRows(t, rows, err, "2", "6")
		checkBadRecords(t, a.badRecords, []int64{int64(strings.Index(text, "\n") + 1)}, []string{`"y"`})
	}
}

// A missing member of a nested object doesn't make a record bad, but a member of the wrong type does. This also
// holds if some names differ only in case.
func TestBadRecords_NestedTypeMismatchIsReported(t *testing.T) {
	const list = `{"a":1,"A":2,"n":{"v":1,"w":2}}|{"a":3,"n":{"v":"x"}}|{"a":4,"n":{"w":1.5}}|{"a":5}|`
	of := columns("a BIGINT", "A_1 BIGINT", "n STRUCT(v BIGINT, w DOUBLE)")
	for _, member := range []*string{nil, proto.String("A")} {
		in, a := jsonInput(of, textPart("file", 1000, strings.ReplaceAll(list, "|", "\n"))), newAttempt(t)
		of[1].Member, a.maxBadRecords = member, 9
		rows, err := runQuery(t, a, "SELECT a, n.v, n.w FROM batch", in)
		wantRows(t, rows, err, "1|1|2", "4|(null)|1.5", "5|(null)|(null)")
		checkBadRecords(t, a.badRecords, []int64{int64(strings.Index(list, `{"a":3`))}, []string{`"x"`})
	}
}

func checkBadRecords(t *testing.T, bad []*processor.BadRecord, offsets []int64, reasons []string) {
	t.Helper()
	if len(bad) != len(reasons) || len(offsets) != len(reasons) {
		t.Fatalf("%d bad records were told, want %d: %v", len(bad), len(reasons), bad)
	}
	slices.SortFunc(bad, func(a, b *processor.BadRecord) int { return int(a.Offset - b.Offset) })
	for i, b := range bad {
		if b.File != "file" || b.Offset != 1000+offsets[i] || !strings.Contains(b.Reason, reasons[i]) {
			t.Errorf("bad record %v, want one at %d with %q", b, 1000+offsets[i], reasons[i])
		}
	}
}

func TestBadRecords_InvalidUTF8LineIsSkipped(t *testing.T) {
	a := newAttempt(t)
	a.maxBadRecords = 1
	rows, err := runQuery(t, a, "SELECT line FROM batch", linesInput(textPart("file", 1000, "a\nb\xff\nc")))
	wantRows(t, rows, err, "a", "c")
	checkBadRecords(t, a.badRecords, []int64{2}, []string{"UTF-8"})
	if a.records != 3 {
		t.Errorf("%d records were counted, want 3", a.records)
	}
}

// A bad record far into a file is reported with its offset. The other records keep their order, even with several
// threads.
func TestBadRecords_OffsetIsCorrectInLargeFile(t *testing.T) {
	var text strings.Builder
	const rows, at = 300_000, 299_990
	offset := 0
	for i := range rows {
		if i == at {
			offset = text.Len()
			text.WriteString("oops,x\n")
			continue
		}
		fmt.Fprintf(&text, "k%d,%d\n", i, i)
	}
	a := newAttempt(t)
	a.maxBadRecords, a.Threads = 1, 3
	got, err := runQuery(t, a, "SELECT n FROM batch", csvInput(columns("s VARCHAR", "n BIGINT"), textPart("file", 1000, text.String())))
	if err != nil || len(got) != rows-1 {
		t.Fatalf("%d rows, %v", len(got), err)
	}
	for i, row := range got {
		want := i
		if i >= at {
			want++
		}
		if row != fmt.Sprint(want) {
			t.Fatalf("row %d is %s, want %d", i, row, want)
		}
	}
	checkBadRecords(t, a.badRecords, []int64{int64(offset)}, []string{"BIGINT"})
}

// A long record is not bad, even next to a bad record.
func TestBadRecords_AdjacentLongRecordIsKept(t *testing.T) {
	a := newAttempt(t)
	a.maxBadRecords = 5
	in := csvInput(columns("s VARCHAR", "n BIGINT"), textPart("f", 0, "a,x\n"+strings.Repeat("x", 3<<20)+",2\nb,3\n"))
	in.MaxRecordBytes = 8 << 20
	rows, err := runQuery(t, a, "SELECT length(s), n FROM batch", in)
	wantRows(t, rows, err, "3145728|2", "1|3")
	if len(a.badRecords) != 1 {
		t.Errorf("%d bad records were told, want 1", len(a.badRecords))
	}
}

// Errors in a column that the query doesn't use are ignored.
func TestBadRecords_UnusedColumnIsIgnored(t *testing.T) {
	rows, err := runQuery(t, newAttempt(t), "SELECT s FROM batch", csvInput(columns("s VARCHAR", "n BIGINT"), textPart("f", 0, "a,x\nb,1\n")))
	wantRows(t, rows, err, "a", "b")
}

// If the query fails on a record's value, the failure is blamed on the data, but names no record.
func TestFailureClass_FailedCastIsBadData(t *testing.T) {
	a := newAttempt(t)
	a.maxBadRecords = 10
	_, err := runQuery(t, a, "SELECT CAST(s AS INTEGER) FROM batch", csvInput(columns("s VARCHAR"), textPart("f", 0, "1\nx\n")))
	if f, _ := errors.AsType[*processor.Failure](err); f == nil || f.Class != pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA ||
		!strings.Contains(err.Error(), "Could not convert string 'x'") || len(a.badRecords) != 0 {
		t.Errorf("%v, bad %v", err, a.badRecords)
	}
	if _, err := runQuery(t, a, "SELECT t FROM batch", csvInput(columns("s VARCHAR"), textPart("f", 0, "1\n"))); fatalMessage(err) == "" {
		t.Errorf("a query that can't be bound: %v", err)
	}
}

// A random text with bad records gives the same result as its good records alone.
func TestBadRecords_RandomCSVMatchesCleanInput(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	good := []string{"a,1\n", "\"x\ny\",2\n", "\"q\"\"q\",3\n", ",\n", "b,4\r\n", "5\" pipe,5\n", "x\ry,1\n", "\n"}
	bad := []string{"b,x\n", "a,b,c\n", "z\n", "\xff,1\n", "\"q\"z,1\n"}
	for range 12 {
		var all, clean strings.Builder
		n := 0
		for range 40 {
			if random.IntN(5) == 0 {
				all.WriteString(bad[random.IntN(len(bad))])
				n++
				continue
			}
			line := good[random.IntN(len(good))]
			all.WriteString(line)
			clean.WriteString(line)
		}
		a := newAttempt(t)
		a.maxBadRecords = 100
		cols := columns("s VARCHAR", "n BIGINT")
		got, err := runQuery(t, a, "SELECT s, n FROM batch", csvInput(cols, textPart("f", 0, all.String())))
		want, wantErr := runQuery(t, newAttempt(t), "SELECT s, n FROM batch", csvInput(cols, textPart("f", 0, clean.String())))
		if wantErr != nil {
			t.Fatalf("%q: %v", clean.String(), wantErr)
		}
		if err != nil || !slices.Equal(got, want) || len(a.badRecords) != n {
			t.Fatalf("%q:\n%q, want\n%q; %d bad, want %d; %v", all.String(), got, want, len(a.badRecords), n, err)
		}
	}
}

// The columns of files with different headers are matched by name.
func TestCSV_MatchesColumnsByHeaderName(t *testing.T) {
	a, b, c := textPart("a", 0, "1,x\n?,y\n"), textPart("b", 0, "z,2\n"), textPart("c", 0, "3\n4,4\n")
	a.CSVHeaderNames, b.CSVHeaderNames, c.CSVHeaderNames = []string{"n", "s"}, []string{"S", "n"}, []string{"n"}
	at := newAttempt(t)
	at.maxBadRecords = 2
	rows, err := runQuery(t, at, "SELECT n, s FROM batch", csvInput(columns("n BIGINT", "s VARCHAR"), a, b, c))
	wantRows(t, rows, err, "1|x", "2|z", "3|(null)")
	if len(at.badRecords) != 2 || at.records != 5 { // bad records count as read
		t.Errorf("%d records, bad ones: %v", at.records, at.badRecords)
	}
}

// JSON lines that were cut off are bad, and all other lines are good.
func TestBadRecords_TruncatedJSONLinesAreReported(t *testing.T) {
	random := rand.New(rand.NewPCG(3, 4))
	good := []string{`{"n":1,"s":"x","d":{"e":[1,2]},"t":"2026-01-02 03:04:05"}`, `{"n":null}`, `{"s":"\u00fc"}`, `{ "n" : 4 }`, `{}`}
	cols := columns("n BIGINT", "s VARCHAR", "d STRUCT(e BIGINT[])", "t TIMESTAMP")
	for range 12 {
		var text strings.Builder
		var want, got []int64
		for range 100 {
			line := good[random.IntN(len(good))]
			if random.IntN(4) == 0 {
				want = append(want, int64(text.Len()))
				line = line[:1+random.IntN(len(line)-1)]
			}
			text.WriteString(line + "\n")
		}
		a := newAttempt(t)
		a.maxBadRecords = 100
		rows, err := runQuery(t, a, "SELECT count(*), count(s) FROM batch", jsonInput(cols, textPart("f", 0, text.String())))
		for _, b := range a.badRecords {
			got = append(got, b.Offset)
		}
		slices.Sort(got)
		if err != nil || !slices.Equal(got, want) || !strings.HasPrefix(rows[0], fmt.Sprint(100-len(want), "|")) {
			t.Fatalf("%s\nbad are %v, want %v; %v, %v", text.String(), got, want, rows, err)
		}
	}
}

// Columns that DuckDB casts from text are checked as strictly as columns that the reader parses: a value that
// would be rounded is refused.
func TestCSV_RejectsCastsThatRound(t *testing.T) {
	for _, c := range [][3]string{
		{"INTEGER[]", "[1, NULL]", "[1.5]"}, {"STRUCT(\"DATE,\" DATE)", "{'DATE,': 2026-01-02}", "{'DATE,': '2026-01-02 03:04:05'}"},
		{"DECIMAL(5,2)[]", "[1.25]", "[1.255]"}, {"UUID", "c9bf9e57-1685-4c89-bafb-ff5af830be8a", "zz"},
	} {
		in := csvInput(columns("n BIGINT", "v "+c[0]), textPart("f", 0, "1,\""+c[1]+"\"\n2,\n"))
		rows, err := runQuery(t, newAttempt(t), "SELECT count(v) FROM batch", in)
		wantRows(t, rows, err, "1")
		in.Parts[0] = textPart("f", 0, "1,\""+c[2]+"\"\n")
		_, err = runQuery(t, newAttempt(t), "SELECT v FROM batch", in)
		if f, _ := errors.AsType[*processor.Failure](err); f == nil || f.Class != pb.OutcomeClass_OUTCOME_CLASS_BAD_DATA || !strings.Contains(err.Error(), `"v" has "`+c[2]) {
			t.Errorf("%s as %s: %v", c[2], c[0], err)
		}
		rows, err = runQuery(t, newAttempt(t), "SELECT n FROM batch", in)
		wantRows(t, rows, err, "1")
	}
}
