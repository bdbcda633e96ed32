package format

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"io"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// textPart returns a part with the given text.
func textPart(name string, offset int64, text string) processor.Part {
	return processor.Part{Name: name, UserPath: name, HivePartitionPath: filepath.Dir(name), Offset: offset, EstimatedBytes: int64(len(text)), OpenText: func(context.Context) (io.ReadCloser, error) {
		return io.NopCloser(strings.NewReader(text)), nil
	}}
}

func newTestInput(f pb.Format, columns string, parts ...processor.Part) processor.Input {
	in := processor.Input{Format: f, MaxRecordBytes: 1 << 20, Parts: parts}
	if f == pb.Format_FORMAT_CSV {
		in.Csv = &pb.Csv{Delimiter: new(","), Quote: new(`"`), Escape: new(`"`), Header: new(true)}
	}
	for c := range strings.SplitSeq(columns, ",") {
		if name, kind, ok := strings.Cut(c, " "); ok {
			in.Columns = append(in.Columns, &workpb.Column{Name: name, Type: kind})
		}
	}
	return in
}

// readAsCSV returns the records of an input as CSV, and its bad records.
func readAsCSV(t *testing.T, in processor.Input) (string, []string, error) {
	t.Helper()
	var b strings.Builder
	var bad []string
	skip := func(r *processor.BadRecord) error {
		bad = append(bad, fmt.Sprintf("%s@%d %q: %s", r.File, r.Offset, r.Record, r.Reason))
		return nil
	}
	for _, p := range in.Parts {
		for batch, err := range readPartRecords(t.Context(), in, p, skip) {
			if err != nil {
				return b.String(), bad, err
			}
			b.WriteString(encodeToString(t, pb.Format_FORMAT_CSV, EncoderOptions{}, batch))
		}
	}
	return b.String(), bad, nil
}

func TestReadLines_YieldsRowsWithFileAndOffset(t *testing.T) {
	for _, c := range []struct {
		in   processor.Input
		want string
		bad  []string
	}{
		{newTestInput(pb.Format_FORMAT_LINES, "", textPart("f", 10, "a\r\n\nx,\"\xff\nb")),
			"a,f,10\n\"\",f,13\nb,f,19\n", []string{`f@14 "x,\"\xff": invalid UTF-8 (if the text has another encoding, name it, as in --encoding latin-1)`}},
		{newTestInput(pb.Format_FORMAT_LINES, "", textPart("f", 0, strings.Repeat("a line that makes several batches\n", 40_000))), "", nil},
	} {
		got, bad, err := readAsCSV(t, c.in)
		if c.want == "" && strings.Count(got, "\n") == 40_000 {
			got = ""
		}
		if got != c.want || !slices.Equal(bad, c.bad) || err != nil {
			t.Errorf("got %q, %q, %v\nwant %q, %q", got, bad, err, c.want, c.bad)
		}
	}
}

// An input without records has the same columns as an input with records.
func TestReadInputRecords_EmptyInputKeepsSchema(t *testing.T) {
	for _, in := range []processor.Input{
		newTestInput(pb.Format_FORMAT_LINES, "", textPart("", 0, "x\n")),
		newTestInput(pb.Format_FORMAT_ARROW, "name VARCHAR,n BIGINT", recordsPart(peopleBatch(1, 3))),
	} {
		var schemas []string
		for _, parts := range [][]processor.Part{in.Parts, nil} {
			in.Parts = parts
			for batch, err := range ReadInputRecords(t.Context(), nopAttempt, in) {
				if err != nil || (batch.NumRows() == 0) != (parts == nil) {
					t.Errorf("%d rows of %d parts, %v", batch.NumRows(), len(parts), err)
				}
				schemas = append(schemas, SQLTypeName(arrow.StructOf(batch.Schema().Fields()...)))
			}
		}
		if len(schemas) != 2 || schemas[0] != schemas[1] {
			t.Errorf("got %q", schemas)
		}
	}
}

func TestReadLines_BadRecordIsFatalWithoutHandler(t *testing.T) {
	in := newTestInput(pb.Format_FORMAT_LINES, "", textPart("some/file", 100, "1\n2\n\xff\n"))
	var failure *processor.Failure
	for _, err := range readPartRecords(t.Context(), in, in.Parts[0], nil) {
		errors.As(err, &failure)
	}
	if failure == nil || failure.Class != pb.OutcomeClass_OUTCOME_CLASS_FATAL || len(failure.Detail.BadRecords) != 1 ||
		failure.Error() != `a bad record in some/file at offset 104: invalid UTF-8 (if the text has another encoding, name it, as in --encoding latin-1)` {
		t.Errorf("got %v", failure)
	}
}

func TestReadLines_TooLongErrorNamesFile(t *testing.T) {
	_, _, err := readAsCSV(t, newTestInput(pb.Format_FORMAT_LINES, "", textPart("some/file", 5, "{}\n"+strings.Repeat("x", 3<<20))))
	if err == nil || !strings.Contains(err.Error(), "some/file: the record at byte 8 is longer than 1048576 bytes") {
		t.Errorf("got %v", err)
	}
}

func encodeInput(t *testing.T, in processor.Input, want pb.Format, header bool) string {
	t.Helper()
	var b strings.Builder
	if err := Encode(t.Context(), nopAttempt, in, want, EncoderOptions{WriteHeader: header}, &b); err != nil {
		t.Fatal(err)
	}
	return b.String()
}

var nopAttempt = &processor.Attempt{ReportRead: func(int64, int64) {}}

func TestEncode_ConvertsBetweenFormats(t *testing.T) {
	csv := newTestInput(pb.Format_FORMAT_CSV, "a BIGINT,b c VARCHAR", textPart("f", 0, "1,\"x\"\n2,y"), textPart("g", 0, "3,z\n"))
	csv.Columns[1].Name = "b,c"
	lines := newTestInput(pb.Format_FORMAT_LINES, "", textPart("f", 0, "x\r\ny"), textPart("g", 3, "z\n"))
	arrows := newTestInput(pb.Format_FORMAT_ARROW, "", recordsPart(peopleBatch(1, 3)), recordsPart(peopleBatch(3, 4)))
	for _, c := range []struct {
		in     processor.Input
		want   pb.Format
		header bool
		text   string
	}{
		{csv, pb.Format_FORMAT_CSV, true, "a,\"b,c\"\n1,\"x\"\n2,y\n3,z\n"},
		{csv, pb.Format_FORMAT_CSV, false, "1,\"x\"\n2,y\n3,z\n"},
		{csv, pb.Format_FORMAT_LINES, true, "1,\"x\"\n2,y\n3,z\n"},
		{lines, pb.Format_FORMAT_LINES, false, "x\r\ny\nz\n"},
		{lines, pb.Format_FORMAT_CSV, true, "line,filename,offset\nx,f,0\ny,f,3\nz,g,3\n"},
		{arrows, pb.Format_FORMAT_CSV, true, "name,n\nname 1,100\n,200\nname 3,300\n"},
		{arrows, pb.Format_FORMAT_JSON, true, "{\"name\":\"name 1\",\"n\":100}\n{\"name\":null,\"n\":200}\n{\"name\":\"name 3\",\"n\":300}\n"},
		{newTestInput(pb.Format_FORMAT_ARROW, "a BIGINT"), pb.Format_FORMAT_CSV, true, "a\n"},
	} {
		if got := encodeInput(t, c.in, c.want, c.header); got != c.text {
			t.Errorf("%v to %v: got %q, want %q", c.in.Format, c.want, got, c.text)
		}
	}
}

// A line end separates the texts of two parts, no matter where the write buffer fills up.
func TestEncode_SeparatesPartsWithNewline(t *testing.T) {
	for _, size := range []int{1, copyBufferBytes - 2, copyBufferBytes - 1, copyBufferBytes, copyBufferBytes + 1} {
		in, long := newTestInput(pb.Format_FORMAT_LINES, ""), strings.Repeat("a", size)
		for _, text := range []string{"", long, "", "longer line\n", "x", "last", ""} {
			in.Parts = append(in.Parts, textPart("", 0, text))
		}
		if got := encodeInput(t, in, pb.Format_FORMAT_LINES, false); got != long+"\nlonger line\nx\nlast" {
			t.Errorf("after %d bytes: got %q", size, strings.TrimPrefix(got, long))
		}
	}
}

// Values must not end up under the name of another column.
func TestEncode_RejectsChangedColumns(t *testing.T) {
	table := func(name, typ string) processor.Part {
		return recordsPart(processor.NewEmptyBatch(ToArrowSchema([]*workpb.Column{{Name: name, Type: typ}})))
	}
	for _, c := range []struct {
		second processor.Part
		want   pb.Format
		fails  bool
	}{{table("b", "BIGINT"), pb.Format_FORMAT_CSV, true}, {table("a", "DOUBLE"), pb.Format_FORMAT_CSV, false}, {table("a", "DOUBLE"), pb.Format_FORMAT_PARQUET, true}} {
		err := Encode(t.Context(), nopAttempt, newTestInput(pb.Format_FORMAT_ARROW, "", table("a", "BIGINT"), c.second), c.want, EncoderOptions{WriteHeader: true}, io.Discard)
		if (err != nil) != c.fails {
			t.Errorf("%v: got %v", c.want, err)
		}
	}
}

func recordsPart(batch arrow.RecordBatch) processor.Part {
	return processor.Part{Records: func(context.Context) processor.Records {
		return func(yield func(arrow.RecordBatch, error) bool) { yield(batch, nil) }
	}}
}

// bytesOnlyOutput gathers what a step writes.
type bytesOnlyOutput struct{ bytes.Buffer }

func (o *bytesOnlyOutput) WriteRecords(arrow.RecordBatch) error { return errors.New("not bytes") }

func TestEncodeStep_WritesTextAndCountsRecords(t *testing.T) {
	arrows := newTestInput(pb.Format_FORMAT_ARROW, "name VARCHAR,n BIGINT", recordsPart(peopleBatch(1, 3)))
	bare := func(f pb.Format, text string) processor.Input { return newTestInput(f, "", textPart("", 0, text)) }
	for _, c := range []struct {
		in   processor.Input
		step *workpb.EncodeStep
		want string
		read int64
	}{
		{arrows, &workpb.EncodeStep{Format: pb.Format_FORMAT_CSV, Header: true}, "name,n\nname 1,100\n,200\n", 2},
		{arrows, &workpb.EncodeStep{Format: pb.Format_FORMAT_LINES}, "name 1\t100\n\t200\n", 2},
		{bare(pb.Format_FORMAT_LINES, "a\nb"), &workpb.EncodeStep{Format: pb.Format_FORMAT_LINES}, "a\nb", 2},
		{bare(pb.Format_FORMAT_CSV, "1,\"x\ny\"\n"), &workpb.EncodeStep{Format: pb.Format_FORMAT_CSV}, "1,\"x\ny\"\n", 1},
		{bare(pb.Format_FORMAT_CSV, "1,x\n"), &workpb.EncodeStep{Format: pb.Format_FORMAT_CSV, Header: true}, "1,x\n", 1},
		{newTestInput(pb.Format_FORMAT_CSV, "a BIGINT,b VARCHAR", textPart("", 0, "1,x")), &workpb.EncodeStep{Format: pb.Format_FORMAT_CSV, Header: true}, "a,b\n1,x", 1},
		{bare(pb.Format_FORMAT_JSON, "{\"a\":1}\n"), &workpb.EncodeStep{Format: pb.Format_FORMAT_JSON}, "{\"a\":1}\n", 1},
		{bare(pb.Format_FORMAT_JSON, "{\"a\":1}"), &workpb.EncodeStep{Format: pb.Format_FORMAT_LINES}, "{\"a\":1}\n", 1},
		{bare(pb.Format_FORMAT_LINES, "a\n"), &workpb.EncodeStep{Format: pb.Format_FORMAT_JSON}, "{\"line\":\"a\",\"filename\":\"\",\"offset\":0}\n", 1},
	} {
		var out bytesOnlyOutput
		var read int64
		a := &processor.Attempt{ReportRead: func(records, _ int64) { read += records }}
		step := NewEncodeStep(c.step)
		if err := step.Run(t.Context(), a, c.in, &out); err != nil || out.String() != c.want || read != c.read {
			t.Errorf("%v: got %q, %d records, %v, want %q", c.step, out.String(), read, err, c.want)
		}
		if err := step.Close(); err != nil {
			t.Error(err)
		}
	}
}

func TestEncodeStep_WritesLinesAsArrow(t *testing.T) {
	var out bytesOnlyOutput
	in := newTestInput(pb.Format_FORMAT_LINES, "", textPart("", 0, "1\n2\n"))
	if err := NewEncodeStep(&workpb.EncodeStep{Format: pb.Format_FORMAT_ARROW}).Run(t.Context(), nopAttempt, in, &out); err != nil {
		t.Fatal(err)
	}
	r, err := ipc.NewReader(&out)
	if err != nil {
		t.Fatal(err)
	}
	defer r.Release()
	if !r.Next() || r.RecordBatch().NumRows() != 2 || r.Schema().Field(0).Name != "line" {
		t.Errorf("got %v", r.Schema())
	}
}

func TestSQLTypeName_RoundTripsThroughArrow(t *testing.T) {
	for _, name := range []string{"BOOLEAN", "TINYINT", "UBIGINT", "DOUBLE", "VARCHAR", "DATE", "TIMESTAMP", "TIMESTAMP WITH TIME ZONE", "TIME", "DECIMAL(10,2)"} {
		if got := SQLTypeName(textreader.ToArrowType(name)); got != name {
			t.Errorf("%s becomes %s", name, got)
		}
	}
	for _, name := range []string{
		"BLOB", "INTERVAL", "TIMESTAMP_NS", "TIME_NS", "INTEGER[]", "DECIMAL(4,1)[3][]", `MAP(VARCHAR, DATE[])`,
		`STRUCT("a" INTEGER, "b, ""c(" STRUCT("d" MAP(BIGINT, VARCHAR))[])`,
	} {
		if got := SQLTypeName(textreader.ToArrowType(name)); got != name {
			t.Errorf("%s becomes %s", name, got)
		}
	}
	if got := textreader.ToArrowType("STRUCT(a INTEGER, b TIMESTAMP WITH TIME ZONE)").String(); got != "struct<a: int32 nullable, b: timestamp[us, tz=UTC] nullable>" {
		t.Errorf("got %s", got)
	}
	nested := arrow.StructOf(arrow.Field{Name: "a\"b", Type: arrow.ListOf(arrow.PrimitiveTypes.Int32)}, arrow.Field{Name: "m", Type: arrow.MapOf(arrow.BinaryTypes.String, arrow.BinaryTypes.Binary)})
	if got := SQLTypeName(nested); got != `STRUCT("a""b" INTEGER[], "m" MAP(VARCHAR, BLOB))` {
		t.Errorf("got %s", got)
	}
}

// Planning edits the columns of an input, and a worker plans several jobs at once.
func TestBuiltInColumns_AreNotShared(t *testing.T) {
	for _, columns := range []func() []*workpb.Column{LineColumns, KafkaMetadataColumns} {
		columns()[0].Type = "DATE"
		if got := columns()[0]; got.GetType() != "VARCHAR" {
			t.Errorf("one caller has changed the column of the next to %v", got)
		}
	}
}
