//go:build cgo

package planner

import (
	"fmt"
	"os"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/tests/testenv"
)

func writeFile(t *testing.T, name, text string) {
	t.Helper()
	if err := os.WriteFile(name, []byte(text), 0o644); err != nil {
		t.Fatal(err)
	}
}

func TestSchemaInference_DetectsAndExplainsCSVDialects(t *testing.T) {
	for _, c := range []struct {
		name, options, query string
		files                []string
		want                 string // a part of the plan or of the error
	}{
		{"preamble", "", "", []string{"Sales\na,b\n1,2\n"}, `skipped a preamble of 1 line in each file, starting with "Sales" in 0.csv`},
		{"only skipped lines in the first file", "csv: {skip: 1, header: false}", "", []string{"x\n", "x\n1,2\n"}, "column0 BIGINT, column1 BIGINT"},
		{"comments", "", "", []string{"a,b\n# c\n1,2\n"}, "skipped lines that begin with # as comments"},
		{"only comments", "csv: {comment: '#'}", "", []string{"# c\n"}, "the input is an empty table"},
		{"comments differ", "", "", []string{"# c\na,b\n1,2\n", "# c\n# d\na,b\n3,4\n", "a,b\n5,6\n"}, "csv: a BIGINT, b BIGINT\n"},
		{"comments and no header", "", "", []string{"# c\n1,2\n", "# d\n3,4\n"}, "skipped lines that begin with # as comments"},
		{"empty line above", "", "", []string{"a,b\n1,2\n", "\na,b\n3,4\n"}, "csv: a BIGINT, b BIGINT\n"},
		{"quotes in one", "", "", []string{"a,b\n1,x\n", "a,b\n2,'y,z'\n"}, `quote "'"`},
		{"quotes differ", "", "", []string{"a,b\n1,'x'\n", "a,b\n2,\"x\"\n"}, "0.csv: has its fields in single quotes, but 1.csv in double quotes"},
		{"delimiters differ", "union_by_name: true", "", []string{"a,b\n1,2\n", "a;b\n1;2\n"}, `1.csv: is written differently from 0.csv: its delimiter is ";", not ","`},
		{"preambles differ", "", "", []string{"a,b\n1,2\n", "Sales\na,b\n1,2\n"}, "1.csv: is written differently from 0.csv: its header comes after 1 line, not 0"},
		{"preamble missing", "", "", []string{"Sales\na,b\n1,2\n", "a,b\n1,2\n"}, "its header comes after 0 lines, not 1"},
		{"line ends differ", "", "", []string{"a,b\n1,2\n", "a,b\r1,2\r"}, "end in a carriage return alone"},
		{"columns differ", "", "", []string{"a,b\n1,2\n", "b,a\n1,2\n"}, `0.csv: has other columns than 1.csv: column 1 is called "a" in one and "b" in the other (--union-by-name`},
		{"a later header", "", "", []string{"x,1\ny,2\n", "s,n\nz,3\n"}, "1.csv: begins with a header, but 0.csv with a record: read them in separate jobs, or use --csv-header=false"},
		{"no header is given", "csv: {header: false}", "", []string{"x,1\ny,2\n", "s,n\nz,3\n"}, "csv: column0 VARCHAR, column1 VARCHAR\n"},
		{"a word in one of two columns", "", "", []string{"1,1\n2,2\n", "3,n/a\n"}, "csv: column0 BIGINT, column1 VARCHAR\n"},
		{"united", "union_by_name: true", "", []string{"a,d\n1,01/02/2026\n", "c\n", "D,a\n01/13/2026,2.5\n"}, "csv: a DOUBLE, d DATE, c VARCHAR\n"},
		{"unknown specifier", "csv: {date_format: '%Q'}", "", []string{"a\n"}, `source.csv.date_format: "%Q" has the unknown specifier %Q`},
		{"too wide", "", "", []string{strings.Repeat("a,", 100_000) + "a\n"}, "0.csv has 100001 columns, but the limit is 100000"},
		{"encoding", "", "", []string{"Caf\xe9,n\nx,1\n"}, "is not UTF-8: name the encoding, as in --encoding latin-1"},
		{"no header", "", "sum(b)", []string{"a,1\nb,2\n"}, "The first line of 0.csv was read as a record"},
		{"one column", "", "sum(b)", []string{"a b\n1 2\n"}, "0.csv was read as one column"},
		{"header below", "", "sum(b)", []string{"k,v\nl,w\na,b,c\n"}, "The header doesn't fit 0.csv, line 3: it has 3 fields"},
		{"a word", "", "sum(N)", []string{"s,n\nx,1\n", "s,n\n\"two\nlines\",2\n\nx,few\n"}, `The column "n" is text, because "few" in 1.csv, line 5, is no number`},
		{"another word", "", "sum(n)", []string{"n\n1\nmany\n"}, "TRY_CAST(n AS DOUBLE) makes NULL of such values, and so does --csv-null many"},
		{"NA among dates", "", "year(d)", []string{"d\n01/02/2026\nNA\n13/02/2026\n"}, "add --csv-null NA"},
		{"one column with commas", "", "sum(p)", []string{"p\n1,5\n2,5\n"}, "needs --csv-decimal ','"},
		{"mostly NA", "", "sum(n)", []string{"n\nNA\nNA\n1\n"}, "add --csv-null NA"},
		{"NA among names", "", "min(k) || sum(n)", []string{"k,n\nNA,1_234.5\nAT,1\nBE,2\n"}, `"n" is text, because "1_234.5" in 0.csv, line 2, is no number: use --csv-thousands '_'`},
		{"NA and commas", "", "sum(n)", []string{"k;n\nx;NA\ny;3,50\n"}, "add --csv-null NA"},
		{"either comma", "", "sum(n)", []string{"k;n\nx;1,234\n"}, "if the file has decimal commas, add --csv-decimal ','"},
		{"both notations", "", "sum(n)", []string{"k;n\nx;2.5\ny;9,75\n"}, "CAST(replace(n, ',', '.') AS DOUBLE)"},
		{"versions", "", "max(n)", []string{"n\n1.1\n1.10\n"}, "add --types 'n DOUBLE'"},
		{"no time", "", "year(d)", []string{"d\n2026-01-02\nnever\n2026-01-03"}, `because "never" in 0.csv, line 3, is no time`},
		{"leading zeros", "", "sum(zip)", []string{"zip\n01220\n"}, "To calculate with it, use --types 'zip DOUBLE'"},
	} {
		t.Run(c.name, func(t *testing.T) {
			t.Chdir(testenv.NewWorkingDir(t))
			for i, text := range c.files {
				writeFile(t, fmt.Sprint(i, ".csv"), text)
			}
			if c.query == "" {
				c.query = "*"
			}
			got := planJobAsText(t, fmt.Sprintf("source: {files: ['*.csv'], %s}\nstages: [{sql: SELECT %s FROM input}]\n", c.options, c.query))
			if !strings.Contains(got, c.want) {
				t.Errorf("got\n%s\nwant %s", got, c.want)
			}
		})
	}
}

func TestSchemaInference_ExplainsJSONTextColumn(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	writeFile(t, "a.json", "{\"n\":1}\n\n{\"n\":\"x\"}\n{\"n\":3}")
	if got := planJobAsText(t, "source: {files: [a.json]}\nstages: [{sql: SELECT sum(n) FROM input}]\n"); !strings.Contains(got, `because "x" in a.json, line 3, is no number`) {
		t.Error(got)
	}
}

func planSelectAll(t *testing.T, src *pb.Source) *workpb.Plan {
	t.Helper()
	plan, err := Plan(t.Context(), &workpb.JobContext{Spec: &pb.JobSpec{Source: src, Stages: []*pb.Stage{{Processor: &pb.Stage_Sql{Sql: "FROM input"}}}}}, Deps{})
	if err != nil {
		t.Fatal(err)
	}
	return plan
}

func TestSchemaInference_UnifiesHeadersOutsideSample(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	for i := range 2 * source.MaxSampledFiles {
		writeFile(t, fmt.Sprintf("%03d.csv", i), fmt.Sprintf("id,c%d\n1,%d.5\n", i/2, i))
	}
	writeFile(t, "large.csv", "id\n"+strings.Repeat("1\n", source.TypeInferenceBytes))
	plan := planSelectAll(t, &pb.Source{Files: []string{"*.csv"}, UnionByName: true})
	for i, f := range plan.GetFragments()[:2*source.MaxSampledFiles] {
		name := fmt.Sprint("c", i/2)
		if c := plan.GetColumns()[1+i/2]; plan.GetHeaders()[f.GetHeader()-1].GetNames()[1] != name || c.GetName() != name || c.GetType() != "DOUBLE" {
			t.Fatalf("%s has the header %d and the column %v", f.GetName(), f.GetHeader(), c)
		}
	}
}

func TestSchemaInference_RejectsStrayHeaderOutsideSample(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	for i := range 4 * source.MaxSampledFiles {
		writeFile(t, fmt.Sprintf("%03d.csv", i), "x,1\ny,2\n")
	}
	writeFile(t, "001.csv", "s,n\nz,3\n")
	writeFile(t, "large.csv", strings.Repeat("x,1\n", source.TypeInferenceBytes/4))
	if got := planJobAsText(t, "source: {files: ['*.csv']}\nstages: [{sql: FROM input}]\n"); !strings.Contains(got, "001.csv: begins with a header, but 000.csv") {
		t.Error(got)
	}
}

func TestSchemaInference_SetsFormatOfDeclaredTimes(t *testing.T) {
	t.Chdir(testenv.NewWorkingDir(t))
	writeFile(t, "a.csv", "iso,late,found,text\n2026-01-02,,31.01.2026 10:00:00,02 Jan 2026\n")
	plan := planSelectAll(t, &pb.Source{Files: []string{"a.csv"}, Csv: &pb.Csv{DateFormat: new("%d %b %Y")}, Types: "iso DATE, late DATE, found TIMESTAMPTZ, text VARCHAR"})
	for i, want := range []string{"", "%d %b %Y", "%d.%m.%Y %H:%M:%S", ""} {
		if c := plan.GetColumns()[i]; c.GetTimeFormat() != want || c.GetGuessed() {
			t.Errorf("got %v, want the format %q", c, want)
		}
	}
}
