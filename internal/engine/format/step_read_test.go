package format

import (
	"bytes"
	"context"
	"fmt"
	"io"
	"strings"
	"testing"
	"testing/iotest"

	"github.com/apache/arrow-go/v18/arrow"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// programOutputs returns an input in which each text is a program's output for one batch. The texts are read one
// byte at a time.
func programOutputs(f pb.Format, texts ...string) processor.Input {
	in := processor.Input{Format: f, MaxRecordBytes: 1 << 10}
	for _, text := range texts {
		in.Parts = append(in.Parts, processor.Part{Name: "source.csv", OpenText: func(context.Context) (io.ReadCloser, error) {
			return io.NopCloser(iotest.OneByteReader(strings.NewReader(text))), nil
		}})
	}
	return in
}

// rowsAsJSON is an output that collects text unchanged, and records as JSON.
type rowsAsJSON struct{ bytes.Buffer }

func (r *rowsAsJSON) WriteRecords(batch arrow.RecordBatch) error {
	for i := range int(batch.NumRows()) {
		r.Write(FormatRowAsJSON(batch, i))
	}
	return nil
}

func TestReadStep_ProgramOutputGetsDeclaredColumns(t *testing.T) {
	const csv, both = pb.Format_FORMAT_CSV, `{"id":1,"t":"x"}{"id":2,"t":"y"}`
	step := NewReadStep(&workpb.ReadStep{Program: true, Columns: []*workpb.Column{{Name: "id", Type: "INTEGER"}, {Name: "t", Type: "VARCHAR"}}})
	for name, c := range map[string]struct {
		in        processor.Input
		want, bad string
	}{
		"no header":            {in: programOutputs(csv, "1,x\n", "", "2,y"), want: both},
		"a header in some":     {in: programOutputs(csv, "id,t\n1,x\n", "id,t\n", "id,t", "2,y\n"), want: both},
		"other order and case": {in: programOutputs(csv, "\"T\",ID\r\nx,1\r\n", "\xef\xbb\xbfid,t\n2,y\n"), want: both},
		"a byte order mark":    {in: programOutputs(csv, "\xef\xbb\xbf1,x\n2,y\n"), want: both},
		"other names":          {in: programOutputs(csv, "id,id\n1,x\n2,y\n"), want: both, bad: "id,id"},
		"a later header":       {in: programOutputs(csv, "1,x\nid,t\n2,y\n"), want: both, bad: "id,t"},
		"a fraction":           {in: programOutputs(csv, "1,x\n9.99,z\n2,y\n"), want: both, bad: "9.99,z"},
		"an open quote":        {in: programOutputs(csv, "3,\"z\n1,x\n2,y\n"), want: both, bad: `3,"z`},
		"JSON":                 {in: programOutputs(pb.Format_FORMAT_JSON, `{"T":"x","id":1,"more":0}`, "hi\n"+`{"ID":2,"t":"y"}`), want: both, bad: "hi"},
	} {
		var out rowsAsJSON
		bad := ""
		err := step.Run(t.Context(), &processor.Attempt{SkipBadRecord: func(b *processor.BadRecord) error {
			if bad += string(b.Record); b.File != "" || b.Offset != -1 || !strings.HasPrefix(b.Reason, "in a program's output: ") {
				return fmt.Errorf("a bad record: %+v", b)
			}
			return nil
		}}, c.in, &out)
		if err != nil || out.String() != c.want || bad != c.bad {
			t.Errorf("%s: got %s, bad %q, %v", name, &out, bad, err)
		}
	}
}

// Even if the outputs of all batches start with the same line, that line may be a record. It must not be dropped
// as a header.
func TestEncodeStep_KeepsRepeatedFirstLineOfCSV(t *testing.T) {
	var out rowsAsJSON
	step := NewEncodeStep(&workpb.EncodeStep{Format: pb.Format_FORMAT_CSV, Header: true})
	err := step.Run(t.Context(), nopAttempt, programOutputs(pb.Format_FORMAT_CSV, "ok,yes\n", "", "ok,yes", "ok,yes\n1,2\n"), &out)
	if err != nil || out.String() != "ok,yes\nok,yes\nok,yes\n1,2\n" {
		t.Errorf("got %q, %v", &out, err)
	}
}
