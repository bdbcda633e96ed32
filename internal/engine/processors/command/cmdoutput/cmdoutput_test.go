package cmdoutput

import (
	"bytes"
	"context"
	"io"
	"os"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// recordingOutput is an Output that keeps the text that a step writes. If the step writes records, it keeps their
// types.
type recordingOutput struct{ bytes.Buffer }

func (r *recordingOutput) WriteRecords(batch arrow.RecordBatch) error {
	r.Reset()
	for _, f := range batch.Schema().Fields() {
		r.WriteString(f.Name + " " + format.FieldSQLType(f) + ";")
	}
	return nil
}

// mergeTestOutputs runs the merge step over outputs that are separated by "|". It returns the result, followed by the
// reasons for bad records and any error. If tag is set, the invocations are numbered.
func mergeTestOutputs(t *testing.T, step *workpb.Printed, tag, outputs string, invocationsInPart int) string {
	in, number := processor.Input{MaxRecordBytes: 1 << 20}, 0
	for invocations := range slices.Chunk(strings.Split(outputs, "|"), invocationsInPart) {
		var framed bytes.Buffer
		for _, text := range invocations {
			number++
			to := NewFrameWriter(&framed, []Tag{{tag, strconv.Itoa(number)}}[:min(len(tag), 1)], nil)
			for piece := range slices.Chunk([]byte(text), 3+len(text)/100) {
				to.Write(piece)
			}
		}
		in.Parts = append(in.Parts, newTextPart(framed.String()))
	}
	return runStep(t, step, in)
}

func newTextPart(text string) processor.Part {
	return processor.Part{OpenText: func(context.Context) (io.ReadCloser, error) { return io.NopCloser(strings.NewReader(text)), nil }}
}

func runStep(t *testing.T, step *workpb.Printed, in processor.Input) string {
	var out recordingOutput
	var faults string
	a := &processor.Attempt{
		ReportRead: func(int64, int64) {}, TempDir: func() (string, error) { return t.TempDir(), nil },
		SkipBadRecord: func(bad *processor.BadRecord) error { faults += "!" + bad.Reason; return nil },
	}
	if err := NewMergeStep(step, nil).Run(t.Context(), a, in, &out); err != nil {
		faults += "!" + err.Error()
	}
	return out.String() + faults
}

func TestMergeStep_CombinesOutputsIntoOneTable(t *testing.T) {
	const csv, json = pb.Format_FORMAT_CSV, pb.Format_FORMAT_JSON
	toCSV, toJSON, typed := &workpb.Printed{To: csv}, &workpb.Printed{To: json}, &workpb.Printed{To: pb.Format_FORMAT_ARROW}
	named, long := &workpb.Printed{To: csv, KeepsText: true}, strings.Repeat("x", 2*formatSampleBytes)
	joined := &workpb.Printed{From: csv, To: csv, KeepsText: true}
	for name, c := range map[string]struct {
		step               *workpb.Printed
		tag, outputs, want string
	}{
		"JSON":                   {toCSV, "n", "{\n \"a\": 1.50\n}\n||\n|[]|[{\"b\":\"x,\\u0079\"},{\"a\":null,\"b\":[1, 2]}]", "n,a,b\n1,1.50,\n5,,\"x,y\"\n5,,\"[1,2]\"\n"},
		"other headers":          {toCSV, "n", "a,b\n|\ufeffa,b\r\n007,x\r\n|c\ta\n1\t2", "n,a,b,c\n2,007,x,\n3,2,,1\n"},
		"one column":             {toCSV, "n", "a\n1\n|a\n2\n", "n,a\n1,1\n2,2\n"},
		"two columns of one":     {toCSV, "n", "a\n1\n|b\n2\n", "n,line\n1,a\n1,1\n2,b\n2,2\n"},
		"words and a header":     {toCSV, "", "a;b\n|a;b\nx;y\n", "a,b\nx,y\n"},
		"two unproven headers":   {toCSV, "", "a;b\nx;y\n|c;d\nz;y\n", "line\na;b\nx;y\nc;d\nz;y\n"},
		"text after a table":     {toCSV, "", "a;b\n1;2\n|\n|done\n", "line\na;b\n1;2\n\"\"\ndone\n"},
		"the output of R":        {toCSV, "", "[1] 5\n|[1] 6\n", "line\n[1] 5\n[1] 6\n"},
		"only words":             {toCSV, "", "a,b\nx,y\n|a,b\nz,y\n", "a,b\nx,y\nz,y\n"},
		"no header":              {toCSV, "", "a,b\nx,y\n|c,d\n|1,2\n", "line\n\"a,b\"\n\"x,y\"\n\"c,d\"\n\"1,2\"\n"},
		"equal lines":            {toCSV, "", "a,b\n|a,b\n", "line\n\"a,b\"\n\"a,b\"\n"},
		"prose":                  {toCSV, "", "Yes, sir\n\nNo, sir\n", "line\n\"Yes, sir\"\n\"\"\n\"No, sir\"\n"},
		"one invocation of text": {toCSV, "n", `{"a":1}|{} diverged`, "n,line\n1,\"{\"\"a\"\":1}\"\n2,{} diverged\n"},
		"a short row":            {toCSV, "", "a,b\n1,2\n|a,b\n3,4\n5\n", "a,b\n1,2\n3,4\n!in a program's output: " + textreader.FieldCountError{Actual: 1, Expected: 2}.Error() + inferredFormatAdvice},
		"declared words":         {joined, "", "a,x\na,y\n|b,x\nb,y\n", "a,x\na,y\nb,x\nb,y\n"},
		"declared equal rows":    {joined, "", "a,x\n|a,x\n", "a,x\na,x\n"},
		"a tag's name":           {toCSV, "n", `{"n":5,"N":6}`, "n,n_1,N_2\n1,5,6\n"},
		"a key twice":            {toCSV, "n", `{"a":1,"a":2}`, "n,a\n!in the output for 1: the name \"a\" occurs twice" + inferredFormatAdvice},
		"a late misfit":          {toCSV, "", strings.Repeat(`{"a":"`+long+"\"}\n", 10) + "7\n", "a\n" + strings.Repeat(long+"\n", 10) + "!in a program's output: the record is not a JSON object" + inferredFormatAdvice},
		"declared CSV":           {&workpb.Printed{From: csv, To: csv}, "", "a\nx\n|b\ny\n|1\n", "a,b,column0\nx,,\n,y,\n,,1\n"},
		"spelling in JSON":       {toJSON, "", "a,b,c\n1.50,007,\n2,8,12e3\n", `{"a":1.50,"b":"007","c":null}` + "\n" + `{"a":2,"b":"8","c":"12e3"}` + "\n"},
		"a file of text":         {named, "", "1,2|a,b\n1,2\n|\xff\x00", "1,2\na,b\n1,2\n\xff\x00"},
		"a file of CSV":          {named, "", "a;b\n\"1\";2|\na;b\n3;4\n", "a;b\n\"1\";2\n3;4\n"},
		"a file of two CSVs":     {named, "", "a,b\n1,2|b,a\n3,4\n", "a,b\n1,2\n4,3\n"},
		"types":                  {typed, "n", "a,b,c,d\n1,1,1,3.1\n1,1,1,3.10|" + `{"a":1.5,"b":"007","c":12345678901234567890,"e":[1]}`, "n BIGINT;a DOUBLE;b VARCHAR;c HUGEINT;d VARCHAR;e BIGINT[];"},
	} {
		for _, invocationsInPart := range []int{1, 100} {
			if got := mergeTestOutputs(t, c.step, c.tag, c.outputs, invocationsInPart); got != c.want {
				t.Errorf("%s, %d invocations in a part: got %.200q, want %.200q", name, invocationsInPart, got, c.want)
			}
		}
	}
}

func TestMergeStep_DetectsFormatAsForExtensionlessFile(t *testing.T) {
	for _, text := range []string{
		"a\n1\n", "a,b\n1,2\n", "a|b\n1|2\n", "a,a\n1,2\n", "a b,c\nx,y\n", "price €,n\nx,1\n", "a,b\n", "1,2\n3,4\n", "{\n\"a\":1}", "{a}\n",
		"a,b\n" + strings.Repeat("1,2\n", 20) + "3\n", "a,b\n" + strings.Repeat(strings.Repeat("x", 500)+",2\n", 9) + "3\n4\n5\n",
	} {
		path := filepath.Join(t.TempDir(), "text")
		if err := os.WriteFile(path, []byte(text), 0o644); err != nil {
			t.Fatal(err)
		}
		file, err := source.Sniff(t.Context(), &pb.Source{}, []*workpb.Fragment{{Path: path}}, source.Options{})
		if err != nil {
			t.Fatal(err)
		}
		var framed bytes.Buffer
		io.WriteString(NewFrameWriter(&framed, nil, nil), text)
		got := runStep(t, &workpb.Printed{To: pb.Format_FORMAT_ARROW}, processor.Input{MaxRecordBytes: 1 << 20, Parts: []processor.Part{newTextPart(framed.String())}})
		if (got == "line VARCHAR;") != (file.Format == pb.Format_FORMAT_LINES) {
			t.Errorf("%.40q is %v as a file, but has the columns %s as an output", text, file.Format, got)
		}
	}
}

func TestMergeStep_RejectsTooManyColumns(t *testing.T) {
	var text strings.Builder
	for i := range maxColumns + 1 {
		text.WriteString(`{"` + strconv.Itoa(i) + `":1}`)
	}
	if got := mergeTestOutputs(t, &workpb.Printed{To: pb.Format_FORMAT_CSV}, "", text.String(), 1); !strings.Contains(got, "different names") {
		t.Errorf("got %.200q", got)
	}
}

// The column types are inferred from all values, so the JSON reader that converts the rows must never reject a
// value. Its errors can be recognized because they say "a program's output" instead of naming an invocation.
func FuzzUnite(f *testing.F) {
	for _, seed := range []string{"a,b\n1,2\n|a,b\n 1.5,2026-01-02", `{"a":[1,{"b":null}]}|[{"a":"x"}]`, `6R"a""b"2Tx`, "a,b\n1, \nnan,1e3"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		step := &workpb.Printed{To: pb.Format_FORMAT_ARROW}
		runStep(t, step, processor.Input{MaxRecordBytes: 1 << 20, Parts: []processor.Part{newTextPart(text)}})
		if got := mergeTestOutputs(t, step, "n", text, 2); strings.Contains(got, "!in a program's output") && !strings.Contains(got, "twice") {
			t.Error(got)
		}
	})
}
