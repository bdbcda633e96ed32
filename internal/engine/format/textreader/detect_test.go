package textreader

import (
	"bytes"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/base/bom"
	"github.com/millrace/millrace/internal/tests/corpus"
	"github.com/millrace/millrace/internal/tests/longtest"
)

// detection is a detected table, and the outcome of reading its sample.
type detection struct {
	*CSVDetection
	good, bad, misfits int
}

func detectText(text string, given UserCSVOptions) detection {
	given.MaxRecordBytes = 16 << 20
	sample := Sample{[]byte(text), true}
	d := detection{CSVDetection: DetectCSV([]Sample{sample}, given)}
	names, _ := d.ColumnNames(sample)
	d.AddSample(sample, names)
	decoder := NewDecoder(DecoderOptions{Dialect: d.Dialect, Columns: d.Columns(), FieldNames: names})
	for block := d.SampleRecords(sample); len(block.Text) > 0; {
		block = decoder.AddBlock(block, &File{})
		batch := decoder.TakeBatch()
		d.good, d.bad = d.good+int(batch.NumRows()), d.bad+len(batch.BadRecords)
		for _, bad := range batch.BadRecords {
			if _, ok := bad.Err.(TypeMismatches); ok {
				d.misfits++
			}
		}
	}
	return d
}

// String shows how the dialect differs from RFC 4180. It also shows the columns, and the numbers of good and bad
// records.
func (d detection) String() string {
	var parts []string
	add := func(differs bool, format string, args ...any) {
		if differs {
			parts = append(parts, fmt.Sprintf(format, args...))
		}
	}
	add(d.Delimiter != ",", "delimiter %s;", d.Delimiter)
	add(d.Quote != '"', "quote %q;", d.Quote)
	add(d.Escape != 0, "escape;")
	add(d.Comment != 0, "comments;")
	add(d.LinesEndInCR, "returns;")
	add(d.SkipLines > 0, "skip %d;", d.SkipLines)
	for _, c := range d.Columns() {
		add(true, "%s,", strings.TrimSpace(c.Name+" "+strings.TrimSuffix(c.Type, "VARCHAR")+" "+c.TimeFormat))
	}
	add(true, "%d good", d.good)
	add(d.bad > 0, "%d bad", d.bad)
	return strings.Join(parts, " ")
}

func checkDetections(t *testing.T, given UserCSVOptions, cases [][2]string) {
	t.Helper()
	for _, c := range cases {
		if got := detectText(c[0], given).String(); got != c[1] {
			t.Errorf("%.60q\n got %s\nwant %s", c[0], got, c[1])
		}
	}
}

func TestDetectCSV_FindsDelimiterQuoteAndEscape(t *testing.T) {
	many := strings.Repeat("1,x\n", detectionWindowBytes/2)
	checkDetections(t, UserCSVOptions{}, [][2]string{
		{"a;b\n1,5;2,5\n", "delimiter ;; a DOUBLE, b DOUBLE, 1 good"},
		{"a\tb\n1\tx, y\n2\t\"q\"", "delimiter \t; a BIGINT, b, 2 good"},
		{"Smith, John\t3\nDoe, Jane\t4\n", "delimiter \t; column0, column1 BIGINT, 2 good"},
		{"2026-01-01;1,5\n2026-01-02;2,5\n", "delimiter ;; column0 DATE, column1 DOUBLE, 2 good"},
		{"Name;Preis, EUR\nx;1,5\ny;2,5\n", "delimiter ;; Name, Preis, EUR DOUBLE, 2 good"},
		{"1,a;b\n2,c;d\n", "column0 BIGINT, column1, 2 good"},
		{"sep=;\r\na;b\r\n1;2\r\n", "delimiter ;; skip 1; a BIGINT, b BIGINT, 1 good"},
		{"id,t\r1,\"a\nb\nc\"\r2,\"d\ne\nf\"\r", "returns; id BIGINT, t, 2 good"},
		{"a|b\n1|2\n", "delimiter |; a BIGINT, b BIGINT, 1 good"},
		{"\"a,b\";\"c\"\n\"1,2\";\"x\"\n", "delimiter ;; a,b DOUBLE, c, 1 good"},
		{"a,b\n'x,y',1\n'z',2\n", `quote '\''; a, b BIGINT, 2 good`},
		{"a,b\n1,'t is\n2,the dogs'\n", "a BIGINT, b, 2 good"},
		{"a,b\n1,'x'\n2,\"y\"\n", "a BIGINT, b, 2 good"},
		{"a,b\n\"x \\\"y\\\"\",1\n\"z\",2\n", "escape; a, b BIGINT, 2 good"},
		{"a,b\n\"C:\\\",1\n", "a, b BIGINT, 1 good"},
		{"id\tt\n1\t\"Foo\" bar\n", "delimiter \t; quote '\\x00'; id BIGINT, t, 1 good"},
		{"size,n\n5\" pipe,1\n6\" pipe,2\n", "size, n BIGINT, 2 good"},
		{"a,b\n1,\"x\"\n2,\"y\"z\n3,\"w\"\n", "a BIGINT, b, 2 good 1 bad"},
		{"id,title\n1,\"x\"\n2,\"5\" pipe\"\n3,\"one, two\"\n", "id BIGINT, title, 2 good 1 bad"},
		{"a,b\r1,2\r3,4\r", "returns; a BIGINT, b BIGINT, 2 good"},
		{"a,b\r1,\"x\ny\"\r3,z\r", "returns; a BIGINT, b, 2 good"},
		{"a,b\r\r\n1,2\r\r\n", "a BIGINT, b BIGINT, 1 good"},
		{"id,t\n1,a\rb\rc\rd\re\n2,x\n", "id BIGINT, t, 2 good"},
		{bom.UTF8 + "a,b\n1,2\n", "a BIGINT, b BIGINT, 1 good"},
		{"a,b\n" + many + "2,\"x \\\"y\\\"\"\n", "escape; a BIGINT, b, 32769 good"},
		{"a,b\n" + many + "# the end\n", "comments; a BIGINT, b, 32768 good"},
		{"a,b\n1,'x'\n" + many + "2,\"y,z\"\n", "a BIGINT, b, 32770 good"},
	})
}

func TestDetectCSV_SkipsPreambleButNoRecord(t *testing.T) {
	checkDetections(t, UserCSVOptions{}, [][2]string{
		{"id,amount\n1,5\n2,6\nTotal,,11\n", "id BIGINT, amount BIGINT, 2 good 1 bad"},
		{"name\nanna\nbert\nx,y\n", "delimiter |; name, 3 good"},
		{"a,b\n" + strings.Repeat("1,x\n", 100) + strings.Repeat("1,x,new\n", 200), "a BIGINT, b, 100 good 200 bad"},
		{"id,ts,price\n1,5,0.5,x\n2,6,0.6,y\n", "id, ts, price, 0 good 2 bad"},
		{"1,2\n3,4,x\n5,6,7\n8,9,10\n", "column0 BIGINT, column1 BIGINT, column2, 3 good 1 bad"},
		{"name\nSmith, John\nDoe, Jane\n", "column0, column1, 2 good 1 bad"},
		{"a,b\n1,2,3\n4,5", "a BIGINT, b BIGINT, 1 good 1 bad"},
		{"a,b\nx,y,z\nu,v,w\n", "a, b, 0 good 2 bad"},
		{"a,b\n1,2\nc,d,e\n3,4,5\n", "a BIGINT, b BIGINT, 1 good 2 bad"},
		{"id,amount,t\n1,5,x\n2,6\n3,7,w\n", "id BIGINT, amount BIGINT, t, 2 good 1 bad"},
		{"1,2,3\n4,5\n6,7\n", "column0 BIGINT, column1 BIGINT, 2 good 1 bad"},
		{"Title\n1,2\n3,4\n", "column0 BIGINT, column1 BIGINT, 2 good 1 bad"},
		{"Sales of May\na,b\n1,2\n3,4\n", "skip 1; a BIGINT, b BIGINT, 2 good"},
		{"Sales\n\nVienna, May\n\na,b,c\n1,2,3\n", "skip 3; a BIGINT, b BIGINT, c BIGINT, 1 good"},
		{"Sales, May\na;b\n1;2\n3;4\n", "delimiter ;; skip 1; a BIGINT, b BIGINT, 2 good"},
		{"People\nname,city\nanna,rome\n", "skip 1; name, city, 1 good"},
		{"\n\na,b\n1,2\n\n3,4\n", "a BIGINT, b BIGINT, 2 good"},
		{"a,b\n1,2,\n3,4,\n", "a BIGINT, b BIGINT, 2 good"},
		{"# by x, y\n# z\na,b\n1,2\n", "skip 2; a BIGINT, b BIGINT, 1 good"},
		{"# c\n1,2\n3,4\n", "skip 1; column0 BIGINT, column1 BIGINT, 2 good"},
		{"# c\na,b\n1,2\n# d\n3,4\n", "comments; a BIGINT, b BIGINT, 2 good"},
		{"##v4\n#chrom\tpos\nchr1\t5\n", "delimiter \t; skip 1; #chrom, pos BIGINT, 1 good"},
		{"hex,n\n#f00,1\n# c\nred,2\n", "hex, n BIGINT, 2 good 1 bad"},
		{"#f00,1\n#0f0,2\nred,3\n", "column0, column1 BIGINT, 3 good"},
		{"tag\n#go\nx\n", "tag, 2 good"},
	})
}

func TestDetectCSV_DistinguishesHeaderFromData(t *testing.T) {
	checkDetections(t, UserCSVOptions{}, [][2]string{
		{"a,b\n", "a, b, 0 good"},
		{",0,1\n0,5,6\n1,7,8\n", "column0 BIGINT, 0 BIGINT, 1 BIGINT, 2 good"},
		{"a,1\n", "column0, column1 BIGINT, 1 good"},
		{"a,b\nc,d\n", "a, b, 1 good"},
		{"state,2018\nNY,D+5\n", "state, 2018, 1 good"},
		{"land,2024,2025\nAT,1,2", "land, 2024 BIGINT, 2025 BIGINT, 1 good"},
		{"land,2024,2025,\nAT,1,2,", "land, 2024 BIGINT, 2025 BIGINT, column3, 1 good"},
		{"DE,3,4\nAT,1,2", "column0, column1 BIGINT, column2 BIGINT, 2 good"},
		{"Obama,2009,2017\nBush,2001,2009", "column0, column1 BIGINT, column2 BIGINT, 2 good"},
		{"1.5,x\n2,y\n", "column0 DOUBLE, column1, 2 good"},
		{"01234,x\n02345,y\n", "column0, column1, 2 good"},
		{"1,x\n2,\n", "column0 BIGINT, column1, 2 good"},
		{"1,x\n2,y\nn/a,z\n3,w\n", "column0, column1, 4 good"},
		{"n/a,1\n2,2\nn/a,3\n4,4\n5,5\n", "column0, column1 BIGINT, 5 good"},
		{"x,\ny,1\n", "column0, column1 BIGINT, 2 good"},
		{",name\n0,anna\n", "column0 BIGINT, name, 1 good"},
		{"name,t\nx,true\n", "name, t BOOLEAN, 1 good"},
		{"a, a ,A,a_1,\n1,2,3,4,5\n", "a BIGINT, a_1 BIGINT, A_2 BIGINT, a_1_1 BIGINT, column4 BIGINT, 1 good"},
		{"a,\"two\nlines\"\nx,y\n", "a, two\nlines, 1 good"},
	})
}

func TestDetectCSV_InfersColumnTypes(t *testing.T) {
	for values, want := range map[string]string{
		"1|-2| 3": "BIGINT", "1|2.5": "DOUBLE", "1|nan": "DOUBLE", "True|FALSE": "BOOLEAN", "True|no": "", "t|f": "", "1|true": "", "|": "",
		"31/12/24|15/01/25": "DATE %d/%m/%y", "9007199254740993|0.5": "", "0.5|9007199254740993": "", "12345678901234567000|0.5": "DOUBLE",
		"94107|01220": "", "+431|+432": "", "1|0x1F": "", "1|1e400": "",
		"15878708649682983132|1": "HUGEINT", strings.Repeat("9", 40): "",
		"10:00|23:59:59.5": "TIME", "2026-01-02|2026/1/3": "DATE", "2026-01-02|2026-01-02 10:00": "TIMESTAMP",
		"2026-01-02 10:00:00|2026-01-02T10:00:00+02:00": "", "2026-01-02|2026-01-02T10:00:00Z": "", "2026-01-02T10:00:00Z|infinity": TimestampTZ,
		"1.2.10|1.3.11": "", "2026.1.5": "", "01.02.10|1.2.2010": "", "1.2.2026": "DATE %d.%m.%Y", "01/13/2026 22:00:00": "TIMESTAMP %m/%d/%Y %H:%M:%S",
		"1.10|1.1": "", "1.1|2|1.100": "", "1.50|2.00": "DOUBLE", "1.50|2.5|3": "DOUBLE", "1.50|1.5|2.05": "DOUBLE", "1|1.0": "DOUBLE",
		"12e3|45e1": "", "1.5|12e3": "", "0e5": "", "1e5|2E10": "", "0.5|1e5": "DOUBLE", "1.5e-3|1e-05|1e+16|12.5e3": "DOUBLE",
		"Nan|Inf": "", "1_000": "", "0.5|1e-400": "", "0.30000000000000004|0.10000000000000001|1.000000000000000056e-01": "DOUBLE",
		"0.5|0.12345678901234567890": "", "99999999999999.99": "", "0.50000000000000000000|0.1000000000000000055511151231257827": "DOUBLE",
		"01/02/2026": "", "01.02.2026": "DATE %d.%m.%Y", "01/02/2026|01/13/2026": "DATE %m/%d/%Y", "13/01/2026|01/13/2026": "",
		"01/31/2026 10:00:00 PM": "TIMESTAMP %m/%d/%Y %I:%M:%S %p", "13/01/2022 15:51:00|2022-01-21 13:47:00": "",
	} {
		text := "k,v\nx," + strings.ReplaceAll(values, "|", "\nx,")
		want = fmt.Sprintf("%s, %d good", strings.TrimSpace("k, v "+want), strings.Count(text, "\n"))
		checkDetections(t, UserCSVOptions{}, [][2]string{{text, want}})
	}
	checkDetections(t, UserCSVOptions{}, [][2]string{{"v\n1\nCaf\xe9\n", "v BIGINT, 1 good 1 bad"}})
}

func TestDetectCSV_KeepsUserSpecifiedOptions(t *testing.T) {
	for _, c := range []struct {
		given      UserCSVOptions
		text, want string
	}{
		{UserCSVOptions{Dialect: Dialect{Delimiter: WhitespaceDelimiter}, HasDelimiter: true}, " a  b\n1 2,3\n", `delimiter \s+; a BIGINT, b, 1 good`},
		{UserCSVOptions{HasQuote: true}, "a,b\n\"x,y\",1\n", `quote '\x00'; a, b, 0 good 1 bad`},
		{UserCSVOptions{HasHeader: true}, "Title\na,b\nc,d\n", "column0, column1, 2 good 1 bad"},
		{UserCSVOptions{Dialect: Dialect{Header: true}, HasHeader: true}, "1,2\n3,4\n", "1 BIGINT, 2 BIGINT, 1 good"},
		{UserCSVOptions{Dialect: Dialect{Header: true}, HasHeader: true}, "id,ts,price\n1,5,0.5,x\n2,6,0.6,y\n", "id, ts, price, 0 good 2 bad"},
		{UserCSVOptions{Dialect: Dialect{SkipLines: 2}, HasSkip: true}, "k,v\nk,w\na;b\n1;2\n", "delimiter ;; skip 2; a BIGINT, b BIGINT, 1 good"},
		{UserCSVOptions{HasSkip: true}, "Title\na,b\n1,2\n", "column0, column1, 2 good 1 bad"},
		{UserCSVOptions{HasComment: true}, "a,b\n1,2\n# c\n", "a BIGINT, b BIGINT, 1 good 1 bad"},
		{UserCSVOptions{Dialect: Dialect{Comment: '%'}, HasComment: true}, "%x,y\na,b\n%1,z\n1,2\n", "comments; a BIGINT, b BIGINT, 1 good"},
		{UserCSVOptions{Dialect: Dialect{Lenient: true}}, "id;n\n1;\"Ann \"nan\" Lee\"\n", "delimiter ;; id BIGINT, n, 1 good"},
		{UserCSVOptions{Dialect: Dialect{NullPadding: true}}, "a,b,c\n1\n2,3\n", "a BIGINT, b BIGINT, c, 2 good"},
		{UserCSVOptions{Dialect: Dialect{NullPadding: true}}, "1,2\n3,4\n5,6,7\n", "column0 BIGINT, column1 BIGINT, column2 BIGINT, 3 good"},
		{UserCSVOptions{Dialect: Dialect{NullValues: []string{"NA"}}}, "NA,1\n2,NA\n3,4\n", "column0 BIGINT, column1 BIGINT, 3 good"},
		{UserCSVOptions{Dialect: Dialect{DecimalMark: ',', ThousandsSeparator: '.'}}, "1,5;1.000\n2,5;7\n", "delimiter ;; column0 DOUBLE, column1 BIGINT, 2 good"},
		{UserCSVOptions{Dialect: Dialect{DecimalMark: ','}}, "price\n1,5\n2,5\n", "delimiter |; price DOUBLE, 2 good"},
		{UserCSVOptions{Dialect: Dialect{Quote: '|', Comment: ';', DecimalMark: ',', ThousandsSeparator: '\t'}, HasQuote: true, HasComment: true}, "a\n1,5\n1\t000\n", "delimiter \x1f; quote '|'; comments; a DOUBLE, 2 good"},
		{UserCSVOptions{DateFormat: "%Y%m%d"}, "d,n,iso\n20260102,7,2026-01-02\n", "d DATE %Y%m%d, n BIGINT, iso DATE, 1 good"},
		{UserCSVOptions{TimestampFormat: "%d.%m.%Y %H%z"}, "t\n01.02.2026 10+02\n", "t " + TimestampTZ + " %d.%m.%Y %H%z, 1 good"},
	} {
		checkDetections(t, c.given, [][2]string{{c.text, c.want}})
	}
}

// A sample may end inside a quoted value. The lines of that value must not count as records.
func TestDetectCSV_HandlesSampleEndingInsideQuotes(t *testing.T) {
	sample := Sample{Text: []byte("a,b\n" + strings.Repeat("1,x\n", 9) + "2,\"one\ntwo,three\n")}
	table := DetectCSV([]Sample{sample}, UserCSVOptions{Dialect: Dialect{MaxRecordBytes: 1 << 20}})
	names, _ := table.ColumnNames(sample)
	table.AddSample(sample, names)
	if got := (detection{CSVDetection: table}).String(); got != "a BIGINT, b, 0 good" {
		t.Error(got)
	}
}

func TestDetectCSV_RecoversRandomDialects(t *testing.T) {
	random := rand.New(rand.NewPCG(5, 6))
	kinds := [][]string{
		{"BIGINT", "1", "-20", "300"}, {"DOUBLE", "1.5", "-2e3"}, {"DATE", "2026-01-02"}, {"BOOLEAN", "true", "false"},
		{"VARCHAR", "x", "a,b", "a;b;c", "a|b", "a\tb", "it's", `5" pipe`, "two\nlines", "#tag", `back\slash`},
	}
	for range 1000 {
		d := Dialect{Format: CSV, Delimiter: pick(random, candidateDelimiters...), Quote: pick[byte](random, '"', '"', '\''), Escape: pick[byte](random, 0, 0, '\\'),
			LinesEndInCR: random.IntN(5) == 0, Header: random.IntN(3) > 0, MaxRecordBytes: 1 << 20}
		columns, names := [][]string{kinds[4], kinds[0]}, []string{"name", "n"}
		for i := range random.IntN(4) {
			columns, names = append(columns, pick(random, kinds...)), append(names, fmt.Sprint("c", i))
		}
		var text []byte
		if d.Header {
			text = d.AppendRecord([]byte(strings.ReplaceAll(pick(random, "", "Report\n", "# one\n# two\n"), "\n", string(d.Newline()))), names)
		}
		// The first record contains the delimiter and a quote, so that detection can find the quote and escape
		// characters.
		rows := [][]string{slices.Concat([]string{"a" + d.Delimiter + string(d.Quote) + "b", "1"}, make([]string, len(columns)-2))}
		for range 8 + random.IntN(20) {
			row := make([]string, len(columns))
			for i, kind := range columns {
				row[i] = pick(random, kind[1:]...)
			}
			rows = append(rows, row)
		}
		for _, row := range rows {
			text = d.AppendRecord(text, row)
		}
		got := detectText(string(text), UserCSVOptions{})
		sameTypes := slices.EqualFunc(got.Columns(), columns, func(c Column, kind []string) bool { return c.Type == kind[0] })
		if got.Delimiter != d.Delimiter || got.Quote != d.Quote || got.Escape != d.Escape || got.Header != d.Header || got.good != len(rows) || got.bad > 0 || !sameTypes {
			t.Fatalf("%q\nwas written as %+v, and read as %s", text, d, got)
		}
	}
}

// corpusFiles returns the files of other projects' test suites that match a pattern.
func corpusFiles(t *testing.T, pattern string) map[string][]byte {
	files := map[string][]byte{}
	for _, path := range corpus.Files(t, pattern) {
		text, err := os.ReadFile(path)
		if err != nil {
			t.Fatal(err)
		}
		files[strings.TrimSuffix(filepath.Base(path), filepath.Ext(path))] = text
	}
	return files
}

func TestDetectCSV_PassesCSVSpectrumCorpus(t *testing.T) {
	answers := corpusFiles(t, "csv-spectrum/json/*.json")
	for name, text := range corpusFiles(t, "csv-spectrum/csvs/*.csv") {
		if name == "location_coordinates" { // this case's expected answer has a different phone number
			answers[name] = fmt.Appendf(nil, "[%s]", bytes.Replace(answers[name], []byte("1234567890"), []byte("2095257564"), 1))
		}
		if !bytes.Contains(text, []byte("\r")) { // a checkout may have converted the line ends
			answers[name] = bytes.ReplaceAll(answers[name], []byte(`\r\n`), []byte(`\n`))
		}
		var want, got []map[string]string
		if err := json.Unmarshal(answers[name], &want); err != nil {
			t.Fatal(name, err)
		}
		d := detectText(string(text), UserCSVOptions{})
		for rest := d.SampleRecords(Sample{text, true}).Text; len(rest) > 0; rest = rest[d.FirstRecordEnd(rest, true):] {
			values, _ := d.SplitFields(rest)
			record := map[string]string{}
			for i, c := range d.Columns() {
				record[c.Name] = values[i]
			}
			got = append(got, record)
		}
		if fmt.Sprintf("%q", got) != fmt.Sprintf("%q", want) || d.bad > 0 {
			t.Errorf("%s: %s\n got %q\nwant %q", name, d, got, want)
		}
	}
}

func TestDetectCSV_ReadsBillionRowChallengeSamples(t *testing.T) {
	for _, text := range corpusFiles(t, "1brc/*.txt") {
		want := fmt.Sprintf("delimiter ;; column0, column1 DOUBLE, %d good", bytes.Count(text, []byte("\n")))
		checkDetections(t, UserCSVOptions{}, [][2]string{{string(text), want}})
	}
}

func TestDetectCSV_HandlesVeryWideTable(t *testing.T) {
	longtest.Skip(t)
	const width = 100_000
	sample := Sample{[]byte(strings.Repeat("a,", width-1) + "a\n" + strings.Repeat("1\n", 100_000)), true}
	table := DetectCSV([]Sample{sample}, UserCSVOptions{Dialect: Dialect{MaxRecordBytes: 1 << 20, NullPadding: true}})
	names, _ := table.ColumnNames(sample)
	table.AddSample(sample, names)
	if c := table.Columns(); len(c) != width || c[0].Type != "BIGINT" || c[width-1].Name != "a_99999" {
		t.Errorf("%d columns, from %v to %v", len(c), c[0], c[len(c)-1])
	}
}

func TestDetectCSV_HandlesWideHeaderAboveBadRecords(t *testing.T) {
	names, sample := make([]string, 100_000), Sample{[]byte(strings.Repeat("1\n", 4<<20)), true}
	table := DetectCSV([]Sample{{[]byte("1\n"), true}}, UserCSVOptions{Dialect: Dialect{MaxRecordBytes: 1 << 20}})
	if table.AddSample(sample, names); table.Columns()[0].Type != "VARCHAR" {
		t.Error(table.Columns())
	}
}

func FuzzDetectCSV(f *testing.F) {
	for _, text := range []string{"a,b\n1,2\n", "# c\nT\na;'b'\r\n1;\"x\\\"\n", "\"a\r1,5\r", "x\t2026-01-02 10:00:00+02\n#\n", "\n\n", ""} {
		f.Add(text, uint8(0))
		f.Add(text, uint8(0xff))
	}
	f.Fuzz(checkAnyDetection)
}

func TestDetectCSV_RandomTextFitsInferredTypes(t *testing.T) {
	random := rand.New(rand.NewPCG(7, 8))
	for range 2000 {
		var text string
		for range random.IntN(16) {
			text += pick(random, "\n", "\n", "\n", "\r", ",", ",", ";", "|", "\t", " ", `"`, "'", `\`, "#", "a", "1", "2024", "2025", "1.5", "0", "e", "2026-01-02", bom.UTF8)
		}
		checkAnyDetection(t, text, uint8(random.Uint32()&random.Uint32()))
	}
}

// checkAnyDetection checks that all values of a text fit the detected types.
func checkAnyDetection(t *testing.T, text string, options uint8) {
	on := func(bit int) bool { return options>>bit&1 == 1 }
	given := UserCSVOptions{Dialect: Dialect{Lenient: on(0), NullPadding: on(1), Header: on(2) && on(3)}, HasHeader: on(3), HasSkip: on(4), HasComment: on(5)}
	if on(6) {
		given.DecimalMark = ','
	}
	if on(7) {
		given.Delimiter, given.HasDelimiter = WhitespaceDelimiter, true
	}
	if text = strings.ToValidUTF8(text, "?"); detectText(text, given).misfits > 0 {
		t.Errorf("%q has a value that doesn't fit: %s", text, detectText(text, given))
	}
}

func BenchmarkDetectCSV(b *testing.B) {
	const line = "1552,93,-17,21168.23,0.04,N,1996-03-13,1996-02-12 10:00:00,DELIVER IN PERSON,\"regular, final\"\n"
	sample := Sample{Text: []byte("a,b,c,d,e,f,g,h,i,j\n" + strings.Repeat(line, 2<<20/len(line)))}
	for b.Loop() {
		table := DetectCSV([]Sample{sample}, UserCSVOptions{Dialect: Dialect{MaxRecordBytes: 16 << 20}})
		names, _ := table.ColumnNames(sample)
		table.AddSample(sample, names)
	}
}
