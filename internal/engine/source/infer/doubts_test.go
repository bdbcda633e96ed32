//go:build cgo

package infer

import (
	"fmt"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

// inferWarningsAndTypes infers the schema of the given files. It returns the notes about guesses, and the columns'
// types with their time formats.
func inferWarningsAndTypes(t *testing.T, options string, files []string) (notes, types string) {
	t.Chdir(t.TempDir())
	for i, text := range files {
		extension := ".csv"
		if text[0] == '{' {
			extension = ".json"
		}
		writeFile(t, fmt.Sprint(i, extension), text)
	}
	spec, err := jobspec.ParseJob([]byte("source: {files: ['*'], "+options+"}\nstages: [{sql: FROM input}]\n"), "job.yaml")
	if err != nil {
		t.Fatal(err)
	}
	in := inferInput(t, spec.GetSource(), func(n *pb.Note) { notes += strings.TrimPrefix(n.Text, "guessed ") + "\n" })
	table, err := in.InferSchema(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	for _, c := range table.FileColumns {
		types += strings.TrimSpace(c.GetType()+" "+c.GetTimeFormat()) + ", "
	}
	return strings.TrimSpace(notes), strings.TrimSuffix(types, ", ")
}

func TestInferSchema_WarnsAboutAmbiguousGuesses(t *testing.T) {
	const header = "that 0.csv begins with a header (--csv-header=false reads it as a record)"
	skip := func(lines int) string {
		return fmt.Sprintf("where the table in 0.csv begins, but it may have a preamble up to line %d (--csv-skip %[1]d skips those lines)", lines)
	}
	for _, c := range []struct{ files, options, notes, types string }{ // ¶ separates files; empty types are not checked
		{"AD,Andorra\nAT,Austria\nBE,Belgium\n", "", header, ""},
		{"Alice,London\nBob,New York\n", "", header, ""},
		{"anna,red\nbert,blue\ncarl,red\n", "", header, ""},
		{"a@example.com\nb@example.com\n", "", header, ""},
		{"NA,1\n2,2\n3,3\n", "", header, ""},
		{"AD,Andorra\nAT,Austria\n", "csv: {header: true}", "", ""},
		{"name,city\nanna,rome\n", "", "", ""},
		{"Name,City\nAlice,London\n", "", "", ""},
		{"iso,land\nAT,Austria\n", "", "", ""},
		{"Wer,Wo\nAlice,London\n¶Wer,Wo\nBob,Paris\n", "", "", ""},
		{"Wer,Antwort\nAlice,yes\nBob,no\n", "", "", "VARCHAR, VARCHAR"},
		{"Tier\n" + strings.Repeat("Hund\nKatze\n", 9), "", "", ""},
		{"land,2024,2025\nAT,1,2\n", "", "", ""},
		{"Vienna,1\nRome,2\n", "", "", ""},
		{"country,2024\nAustria,5\n", "", "that 0.csv has no header (--csv-header reads its first line as the header)", ""},

		{"id   size  cut\n1    0.23  good\n2    0.21  fair\n", "", "that 0.csv has one column (--csv-delimiter whitespace fits too)", ""},
		{"root:x:0\nbin:x:1\n", "", "that 0.csv has one column (--csv-delimiter ':' fits too)", ""},
		{"a\x01b\nc\x01d\n", "", `that 0.csv has one column (--csv-delimiter '\x01' fits too)`, ""},
		{"1,a;b\n2,c;d\n", "", `the delimiter "," for 0.csv (--csv-delimiter ';' fits too)`, ""},
		{"1,a;b\n2,c;d\n", "csv: {delimiter: ','}", "", ""},
		{"id,tags\n1,a;b\n", "", "", ""},
		{"Graz#Platz, 1#8010\nLinz#Platz, 2#4020\nWien#Rathaus#1010\n", "", `the delimiter "," for 0.csv (--csv-delimiter '#' fits too)`, ""},
		{"Graz^Platz, 1^8010\nLinz^Platz, 2^4020\n", "", `the delimiter "," for 0.csv (--csv-delimiter '^' fits too)`, ""},
		{"Graz#Platz#8010\nLinz#Platz#4020\n", "", "that 0.csv has one column (--csv-delimiter '#' fits too)", ""},
		{"1::Heat::1995\n2::Up::2009\n", "", "that 0.csv has one column (--csv-delimiter '::' fits too)", ""},
		{"1,#ff0000,#000000\n2,#00ff00,#ffffff\n", "", "", ""},
		{"color\n#ff0000\n#00ff00\n", "", "", ""},
		{"title\n" + strings.Repeat("Issue #7\n", 12), "", "", ""},
		{"url\n" + strings.Repeat("http://a/b#c\n", 12), "", "", ""},
		{"name,age\nAnn,3\n\nBob,NA\nCy,4\nDi,5\n", "", "", ""},

		{"HTTP/1.1 200 OK\nDate: Mon, 05 Jan\nServer: nginx\nExpires: Tue, 06 Jan\nAge: none\n\nid,name,city\n1,Ann,Graz\n", "", skip(6), ""},
		{"Station;Graz\nLat;47\n\nday;min;max\n2026-01-01;1;2\n", "", skip(3), ""},
		{"Station;Graz\r\nLand;AT\r\n\r\nday;min\r\n2026-01-01;1\r\n", "", skip(3), ""},
		{"Title\nOne\nTwo\nThree\n\nname\tcity\nAnn\tGraz\nBo\tLinz\n", "", skip(5), ""},
		{"Title\nOne\nTwo\nThree\n\n1,Ann,Graz\n2,Bo,Linz\n", "", skip(5), ""},
		{strings.Repeat("remark\n", 12) + "id,name\n1,Ann\n", "", skip(12), ""},
		{"name\nAnn\nBo\nCy\n\nSmith, John\nLee, Ann\n", "", "", ""},
		{"id,name\n1,Ann\n\n2,Bo\n\n3,Cy\n", "", "", ""},
		{"id,name\n1,Ann\n2,Bo\n\nid,name\n3,Cy\n", "", "", "BIGINT, VARCHAR"},
		{"full name\nAnn Lee\nBo Ek\n", "", "", ""},
		{"2026-01-02 10:00:00\n2026-01-03 10:00:00\n", "", "", ""},

		{"a,b\n01/02/2026,01/15/2026\n", "", "", "DATE %m/%d/%Y, DATE %m/%d/%Y"},
		{"a,b\n01/02/2026 10:00:00,\n¶a,b\n,01-15-2026\n", "", "", "TIMESTAMP %m/%d/%Y %H:%M:%S, DATE %m-%d-%Y"},
		{"a,b\n01/02/2026,01/02/2026 10:00:00\n", "csv: {date_format: '%m/%d/%Y'}", "", "DATE %m/%d/%Y, TIMESTAMP %m/%d/%Y %H:%M:%S"},
		{"a,b\n01.02.2026,2026-01-02\n", "", "", "DATE %d.%m.%Y, DATE"},
		{"a,b\n13/01/2026,01/13/2026\n", "types: b DATE", "", "DATE %d/%m/%Y, DATE %m/%d/%Y"},
		{"opened\n7/25/62\n", "csv: {date_format: '%m/%d/%y'}", "", ""},
		{"opened,n\n1/2/62,1\n", "all_text: true, types: n INTEGER", "", "VARCHAR, INTEGER"},

		{"id,v\n1,1.10\n¶id,v\n2,1.1\n", "", "", "BIGINT, VARCHAR"},
		{"v\n1.10\n1.1\n", "types: v DOUBLE", "", "DOUBLE"},
		{"price,height,rate,conversion\n3.10,1.70,1.10,0.10\n4.20,1.71,1.11,0.25\n3.25,1.80,1.09,0.30\n", "", "", "DOUBLE, DOUBLE, DOUBLE, DOUBLE"},
		{"a,b,c\n1.50,1e-05,007\n2.00,nan,12e3\n", "", "", "DOUBLE, DOUBLE, VARCHAR"},
		{`{"s":{"t":"2026-01-02T10:00:00Z"}} {"s":{"t":"2026-01-02T10:00:00"}}`, "", "", "STRUCT(t VARCHAR)"},
	} {
		t.Run("", func(t *testing.T) {
			if notes, types := inferWarningsAndTypes(t, c.options, strings.Split(c.files, "¶")); notes != c.notes || c.types != "" && types != c.types {
				t.Errorf("%q with %s\n got %s: %s\nwant %s: %s", c.files, c.options, types, notes, c.types, c.notes)
			}
		})
	}
}
