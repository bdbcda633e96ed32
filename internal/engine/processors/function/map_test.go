package function

import (
	"context"
	"encoding/csv"
	"fmt"
	"io"
	"math/rand/v2"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"testing/iotest"
	"time"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/array"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
)

// cloneBatch returns a deep copy of a record batch.
func cloneBatch(batch arrow.RecordBatch) arrow.RecordBatch {
	var b strings.Builder
	w := ipc.NewWriter(&b, ipc.WithSchema(batch.Schema()))
	if err := w.Write(batch); err != nil {
		panic(err)
	}
	w.Close()
	r, err := ipc.NewReader(strings.NewReader(b.String()))
	if err != nil {
		panic(err)
	}
	r.Next()
	r.RecordBatch().Retain()
	return r.RecordBatch()
}

func quoteLinesFunction() Function {
	return Map("quoted", func(_ context.Context, line string, emit func(string)) error {
		emit(fmt.Sprintf("%q", line))
		return nil
	})
}

func TestTextRecords_SplitAtLineEndings(t *testing.T) {
	out, a, err := runPhase(t, quoteLinesFunction(), mapPhase, linesInput("a\r\n\n b\x00\xff \r\r\n", "", "c\nlast\r", "d"))
	want := `"a"` + "\n" + `""` + "\n" + `" b\x00\xff "` + "\n" + `"c"` + "\n" + `"last"` + "\n" + `"d"` + "\n"
	if err != nil || out.text.String() != want {
		t.Errorf("got %s, %v; want %s", out.text.String(), err, want)
	}
	if a.records != 6 || a.bytes != 20 {
		t.Errorf("counted %d records, %d bytes", a.records, a.bytes)
	}
}

// Records of any length come out unchanged, even if they are as long as a chunk or longer.
func TestTextRecords_SurviveChunkBoundaries(t *testing.T) {
	r := rand.New(rand.NewPCG(1, 1))
	var text strings.Builder
	for _, n := range []int{0, 1, readChunkBytes - 1, readChunkBytes, readChunkBytes + 1, 3 * readChunkBytes, 5, 2_000_000, 7} {
		text.WriteString(strings.Repeat(string(rune('a'+r.IntN(26))), n) + "\n")
	}
	for range 50_000 {
		text.WriteString(strings.Repeat(string(rune('a'+r.IntN(26))), r.IntN(60)) + "\n")
	}
	var kept []string
	keeps := Map("keeps", func(_ context.Context, line string, emit func(string)) error { kept = append(kept, line); return nil })
	copies := Map("copies", func(_ context.Context, line []byte, emit func([]byte)) error { emit(line); return nil })
	if _, _, err := runPhase(t, keeps, mapPhase, linesInput(text.String())); err != nil {
		t.Fatal(err)
	}
	if strings.Join(kept, "\n")+"\n" != text.String() {
		t.Error("records that were kept have changed")
	}
	if out, _, err := runPhase(t, copies, mapPhase, linesInput(text.String())); err != nil || out.text.String() != text.String() {
		t.Errorf("records as bytes come out otherwise: %v", err)
	}
}

func TestTextRecords_KeepQuotedCSVNewlines(t *testing.T) {
	in := fileInput(t, "a.csv", "id,text\n1,\"two\nlines, \"\"quoted\"\"\"\n2,plain\n")
	out, _, err := runPhase(t, quoteLinesFunction(), mapPhase, in)
	want := `"1,\"two\nlines, \"\"quoted\"\"\""` + "\n" + `"2,plain"` + "\n"
	if err != nil || out.text.String() != want {
		t.Errorf("got %s, %v", out.text.String(), err)
	}
}

// An unclosed quote makes only its own line a bad record. If the search for the closing quote restarted with each
// read, this test would take hours.
func TestTextRecords_UnclosedQuoteIsOneBadRecord(t *testing.T) {
	text := "1,\"a\nb\"\n2,\"open" + strings.Repeat("\nx,\"\"", 1<<18)
	in := fileInput(t, "a.csv", "")
	in.Parts[0].OpenText = func(context.Context) (io.ReadCloser, error) {
		return io.NopCloser(iotest.OneByteReader(strings.NewReader(text))), nil
	}
	a, out := newAttempt(t), &recordingOutput{}
	a.maySkip = 1
	if err := newPhaseStep(t, quoteLinesFunction(), mapPhase).Run(t.Context(), &a.Attempt, in, out); err != nil {
		t.Fatal(err)
	}
	if out.text.String() != `"1,\"a\nb\""`+"\n"+strings.Repeat(`"x,\"\""`+"\n", 1<<18) || len(a.bad) != 1 || a.bad[0].Offset != 8 || a.bad[0].Reason != "a quote is never closed" {
		t.Errorf("got %.100q, bad %v", out.text.String(), a.bad)
	}
}

func TestTextRecords_OversizedRecordIsFatal(t *testing.T) {
	for name, f := range map[string]Function{"a.txt": quoteLinesFunction(), "a.csv": quoteLinesFunction(), "a.jsonl": formatOrderFunction()} {
		for length, passes := range map[int]bool{100: true, 101: false, 3 * readChunkBytes: false} {
			in := fileInput(t, name, "{}\n{}"+strings.Repeat(" ", length-2)+"\n{}\n")
			in.MaxRecordBytes = 100
			_, _, err := runPhase(t, f, mapPhase, in)
			if passes {
				if err != nil {
					t.Errorf("%s: %d bytes: %v", name, length, err)
				}
				continue
			}
			message := requireFailure(t, err, fatal).GetMessage()
			for _, want := range []string{in.Parts[0].Name + ": the record at byte 3 is longer than 100 bytes", "source.max_record_bytes"} {
				if !strings.Contains(message, want) {
					t.Errorf("%s: got %q", name, message)
				}
			}
		}
	}
}

type order struct {
	ID     int32     `json:"id"`
	Amount float64   `csv:"amount"`
	Note   *string   // a NULL in the input becomes nil
	Paid   bool      `json:"paid,omitempty"`
	At     time.Time `json:"at,omitempty"`
	hidden int
}

func formatOrderFunction() Function {
	return Map("shown", func(_ context.Context, o order, emit func(string)) error {
		note := "-"
		if o.Note != nil {
			note = *o.Note
		}
		emit(fmt.Sprintf("%v %v %v %v %v", o.ID, o.Amount, note, o.Paid, o.hidden))
		return nil
	})
}

// csvAsArrowInput converts CSV to records with text columns, as a query would.
func csvAsArrowInput(t *testing.T, text string) processor.Input {
	t.Helper()
	rows, err := csv.NewReader(strings.NewReader(text)).ReadAll()
	if err != nil {
		t.Fatal(err)
	}
	var fields []arrow.Field
	for _, name := range rows[0] {
		fields = append(fields, arrow.Field{Name: name, Type: arrow.BinaryTypes.String, Nullable: true})
	}
	b := array.NewRecordBuilder(memory.DefaultAllocator, arrow.NewSchema(fields, nil))
	for _, row := range rows[1:] {
		for i, value := range row {
			if column := b.Field(i).(*array.StringBuilder); value == "" {
				column.AppendNull()
			} else {
				column.Append(value)
			}
		}
	}
	part := (&recordingOutput{batches: []arrow.RecordBatch{b.NewRecordBatch()}}).part()
	part.Name = "a.csv"
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{part}}
}

func TestStructRecords_DecodeFromTextColumns(t *testing.T) {
	in := csvAsArrowInput(t, "note,ID,other,amount\nhello,1,x,2.5\n,-7,y,1e3\n")
	out, a, err := runPhase(t, formatOrderFunction(), mapPhase, in)
	if err != nil || out.text.String() != "1 2.5 hello false 0\n-7 1000 - false 0\n" {
		t.Errorf("got %q, %v", out.text.String(), err)
	}
	if a.records != 2 {
		t.Errorf("counted %d records", a.records)
	}
}

func TestStructRecords_DecodeFromJSON(t *testing.T) {
	in := fileInput(t, "a.jsonl", `{"id":1,"Amount":2.5,"Note":"n","paid":true}`+"\n"+`{"id":2}`+"\n")
	out, _, err := runPhase(t, formatOrderFunction(), mapPhase, in)
	if err != nil || out.text.String() != "1 2.5 n true 0\n2 0 - false 0\n" {
		t.Errorf("got %q, %v", out.text.String(), err)
	}
}

func TestStructRecords_InvalidJSONIsBadRecord(t *testing.T) {
	in := fileInput(t, "a.jsonl", `{"id":1}`+"\n\nnull\n"+`{"id":"x"}`+"\n{\"Note\":\"\xff\"}\n[]\n"+`{"id":2} {}`+"\n"+`{"id":3`)
	a, out := newAttempt(t), &recordingOutput{}
	a.maySkip = 6
	if err := newPhaseStep(t, formatOrderFunction(), mapPhase).Run(t.Context(), &a.Attempt, in, out); err != nil {
		t.Fatal(err)
	}
	if out.text.String() != "1 0 - false 0\n" || len(a.bad) != 6 || a.bad[0].Offset != 10 || a.bad[2].Reason != "invalid UTF-8" {
		t.Errorf("got %q, bad %v", out.text.String(), a.bad)
	}
	if _, err := proto.Marshal(format.BadRecordToProto(a.bad[2])); err != nil {
		t.Errorf("a bad record can't be told: %v", err)
	}
}

// ordersArrowInput returns Arrow records whose column types differ slightly from the field types of the struct `order`.
func ordersArrowInput() processor.Input {
	schema := arrow.NewSchema([]arrow.Field{
		{Name: "id", Type: arrow.PrimitiveTypes.Int64, Nullable: true},
		{Name: "amount", Type: arrow.PrimitiveTypes.Float32},
		{Name: "Note", Type: arrow.BinaryTypes.String, Nullable: true},
		{Name: "at", Type: arrow.FixedWidthTypes.Date32},
	}, nil)
	b := array.NewRecordBuilder(memory.DefaultAllocator, schema)
	b.Field(0).(*array.Int64Builder).AppendValues([]int64{1, 1 << 40, 3, 4}, []bool{true, true, true, false})
	b.Field(1).(*array.Float32Builder).AppendValues([]float32{1, 2, 3, 4}, nil)
	b.Field(2).(*array.StringBuilder).AppendValues([]string{"a", "b", "", "d"}, []bool{true, true, false, true})
	b.Field(3).(*array.Date32Builder).AppendValues([]arrow.Date32{0, 1, 2, 3}, nil)
	part := (&recordingOutput{batches: []arrow.RecordBatch{b.NewRecordBatch()}}).part()
	part.Name = "orders.arrow"
	return processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{part}}
}

func TestStructRecords_OverflowAndNullAreBadRecords(t *testing.T) {
	_, _, err := runPhase(t, formatOrderFunction(), mapPhase, ordersArrowInput())
	requireFailure(t, err, fatal)
	a, out := newAttempt(t), &recordingOutput{}
	a.maySkip = 2
	if err := newPhaseStep(t, formatOrderFunction(), mapPhase).Run(t.Context(), &a.Attempt, ordersArrowInput(), out); err != nil {
		t.Fatal(err)
	}
	if out.text.String() != "1 1 a false 0\n3 3 - false 0\n" {
		t.Errorf("got %q", out.text.String())
	}
	if len(a.bad) != 2 || a.bad[0].Offset != 1 || a.bad[0].File != "orders.arrow" ||
		!strings.Contains(a.bad[0].Reason, "column id: 1099511627776 does not fit into int32") ||
		!strings.Contains(a.bad[1].Reason, "column id: is null") {
		t.Errorf("bad records are %v", a.bad)
	}
}

func TestTextRecords_ArrowRowsArriveAsJSON(t *testing.T) {
	out, _, err := runPhase(t, quoteLinesFunction(), mapPhase, ordersArrowInput())
	if err != nil || !strings.Contains(out.text.String(), `\"id\":1,`) || strings.Count(out.text.String(), "\n") != 4 {
		t.Errorf("got %s, %v", out.text.String(), err)
	}
}

func TestStructRecords_MissingColumnIsFatal(t *testing.T) {
	_, _, err := runPhase(t, formatOrderFunction(), mapPhase, csvAsArrowInput(t, "id,other\n1,2\n"))
	f := requireFailure(t, err, fatal)
	if !strings.Contains(f.GetMessage(), "wants a column amount") || !strings.Contains(f.GetMessage(), "id, other") {
		t.Errorf("got %s", f.GetMessage())
	}
}

func TestStructRecords_UnparsableValueIsBadRecord(t *testing.T) {
	in := csvAsArrowInput(t, "id,amount,note\n1,2,a\n2,many,b\n3,4,c\n")
	a, out := newAttempt(t), &recordingOutput{}
	a.maySkip = 1
	if err := newPhaseStep(t, formatOrderFunction(), mapPhase).Run(t.Context(), &a.Attempt, in, out); err != nil {
		t.Fatal(err)
	}
	if out.text.String() != "1 2 a false 0\n3 4 c false 0\n" || len(a.bad) != 1 || a.bad[0].File != in.Parts[0].Name {
		t.Errorf("got %q, bad %v", out.text.String(), a.bad)
	}
}

type result struct {
	Name  string            `json:"name"`
	Count uint16            `json:"count"`
	Score *float32          `json:"score"`
	Raw   []byte            `json:"raw"`
	At    time.Time         `json:"at"`
	Tags  map[string]string `json:"tags"`
}

func TestOutput_StructsRoundTripAsColumns(t *testing.T) {
	score := float32(0.5)
	f := Map("rows", func(_ context.Context, line string, emit func(result)) error {
		emit(result{Name: line, Count: 3, Raw: []byte("x"), At: time.UnixMicro(1_700_000_000_000_000), Tags: map[string]string{"a": "b"}})
		emit(result{Name: line + "2", Score: &score})
		return nil
	})
	var types []string
	for _, c := range f.info.ResultColumns {
		types = append(types, c.GetName()+" "+c.GetType())
	}
	want := []string{"name VARCHAR", "count USMALLINT", "score FLOAT", "raw BLOB", "at TIMESTAMP WITH TIME ZONE", "tags JSON"}
	if !slices.Equal(types, want) {
		t.Errorf("columns are %q", types)
	}
	out, _, err := runPhase(t, f, mapPhase, linesInput("a\n"))
	if err != nil {
		t.Fatal(err)
	}
	if rows := out.rows(); len(rows) != 2 || !strings.HasPrefix(rows[0], "a,3,(null),") || !strings.HasSuffix(rows[0], `{"a":"b"}`) {
		t.Errorf("got %q", rows)
	}
	back := Map("back", func(_ context.Context, r result, emit func(string)) error {
		emit(fmt.Sprintf("%v %v %v %s %v %v", r.Name, r.Count, r.Score != nil, r.Raw, r.At.Unix(), r.Tags))
		return nil
	})
	again, _, err := runPhase(t, back, mapPhase, processor.Input{Format: pb.Format_FORMAT_ARROW, Parts: []processor.Part{out.part()}})
	if err != nil || !strings.HasPrefix(again.text.String(), "a 3 false x 1700000000 map[a:b]\na2 0 true") {
		t.Errorf("comes back as %q, %v", again.text.String(), err)
	}
}

func TestBatchFunction_SeesRecordsAndAttemptDetails(t *testing.T) {
	f := Batch("whole", func(ctx context.Context, b *Input[string], emit func(string)) error {
		n := 0
		for line := range b.All() {
			if n++; line == "stop" {
				break
			}
			b.AddToCounter("lines", 1)
		}
		b.SetStatus("almost done")
		from, to := b.PositionRange()
		emit(fmt.Sprintf("%v %v %v %v %v %v %v", n, b.JobID(), b.Stage(), b.BatchNumber(), b.AttemptNumber(), from, to))
		return nil
	})
	out, a, err := runPhase(t, f, mapPhase, linesInput("a\nb\nstop\nc\n"))
	if err != nil || out.text.String() != "3 job-1 count 7 2 100 200\n" {
		t.Errorf("got %q, %v", out.text.String(), err)
	}
	if a.counterSnapshot()["lines"] != 2 || !slices.Equal(a.status, []string{"almost done"}) {
		t.Errorf("counters %v, status %q", a.counters, a.status)
	}
}

func TestBatchFunction_SeesRecordLocations(t *testing.T) {
	f := Batch("places", func(_ context.Context, b *Input[string], emit func(string)) error {
		for line := range b.All() {
			emit(fmt.Sprintf("%s at %d of %s", line, b.Offset(), b.File()))
		}
		dir, err := b.TempDir()
		if err == nil {
			err = os.WriteFile(filepath.Join(dir, "notes"), nil, 0o600)
		}
		return err
	})
	in := linesInput("ab\n\ncd\n")
	out, _, err := runPhase(t, f, mapPhase, in)
	name := in.Parts[0].Name
	if want := fmt.Sprintf("ab at 0 of %s\n at 3 of %[1]s\ncd at 4 of %[1]s\n", name); err != nil || out.text.String() != want {
		t.Errorf("got %q, %v; want %q", out.text.String(), err, want)
	}
}

func TestBatchFunction_FailsOnInputError(t *testing.T) {
	f := Batch("deaf", func(_ context.Context, b *Input[string], emit func(string)) error {
		for range b.All() {
		}
		emit("all is well")
		return nil
	})
	in := linesInput("a\n")
	in.Parts[0].OpenText = func(context.Context) (io.ReadCloser, error) {
		return nil, processor.InputMissing("the file is gone")
	}
	_, _, err := runPhase(t, f, mapPhase, in)
	requireFailure(t, err, pb.OutcomeClass_OUTCOME_CLASS_INPUT_MISSING)
}

func TestTextRecords_SkipRepeatedHeaderAndBlankLinesOfCSV(t *testing.T) {
	f := Map("f", func(_ context.Context, line string, emit func(string)) error { emit(line); return nil })
	in := fileInput(t, "a.csv", "city,amount\nGraz,9\n   \ncity,amount\ncity,10\n")
	in.IsCSVHeaderProven = true
	if out, _, err := runPhase(t, f, mapPhase, in); err != nil || out.text.String() != "Graz,9\ncity,10\n" {
		t.Errorf("got %q, %v", out.text.String(), err)
	}
}
