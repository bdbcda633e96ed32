package command

import (
	"bytes"
	"compress/gzip"
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

const ordersCSV = "id,text\n1,\"two\nlines\"\n2,b\n"

func rfc4180(header bool) *pb.Csv {
	delimiter, quote := ",", `"`
	return &pb.Csv{Delimiter: &delimiter, Quote: &quote, Escape: &quote, Header: &header}
}

func TestStdin_IncludesCSVHeaderInEveryBatch(t *testing.T) {
	whole := fileInput(t, "a.csv", ordersCSV, pb.Format_FORMAT_CSV, rfc4180(true))
	a := newAttempt(t)
	var out recordingOutput
	if err := newTestStep(t, nil, "cat").Run(t.Context(), &a.Attempt, whole, &out); err != nil || out.String() != ordersCSV {
		t.Errorf("a whole file: %q, %v", out.String(), err)
	}
	if a.records != 2 {
		t.Errorf("a whole file has %d records, want 2", a.records)
	}
	// Use a part of a file, which the program gets through a pipe.
	part := fileInput(t, "a.csv", ordersCSV, pb.Format_FORMAT_CSV, rfc4180(true))
	part.Parts[0].OpenTextWithHeader = nil
	part.Columns = []*workpb.Column{{Name: "id"}, {Name: "text"}}
	a, out = newAttempt(t), recordingOutput{}
	if err := newTestStep(t, nil, "cat").Run(t.Context(), &a.Attempt, part, &out); err != nil || out.String() != ordersCSV {
		t.Errorf("a part of a file: %q, %v", out.String(), err)
	}
	if a.records != 2 {
		t.Errorf("a part of a file has %d records, want 2", a.records)
	}
}

// A decompressed file keeps its original header.
func TestStdin_KeepsOriginalHeaderOfWholeFile(t *testing.T) {
	text := "\"id\",text\r\n1,a"
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	if _, err := w.Write([]byte(text)); err != nil {
		t.Fatal(err)
	}
	w.Close()
	for name, content := range map[string]string{"a.csv": text, "a.csv.gz": packed.String()} {
		a, out := newAttempt(t), recordingOutput{}
		in := fileInput(t, name, content, pb.Format_FORMAT_CSV, rfc4180(true))
		if err := newTestStep(t, nil, "cat").Run(t.Context(), &a.Attempt, in, &out); err != nil || out.String() != text || a.records != 1 {
			t.Errorf("%s: %q, %d records, %v", name, out.String(), a.records, err)
		}
	}
}

func TestStdin_AddsNoHeaderToHeaderlessCSV(t *testing.T) {
	in := fileInput(t, "a.csv", "1,a\n2,b\n", pb.Format_FORMAT_CSV, rfc4180(false))
	if got, err := runStep(t, newTestStep(t, nil, "cat"), in); err != nil || got != "1,a\n2,b\n" {
		t.Errorf("got %q, %v", got, err)
	}
}

func TestStdin_DecompressesInput(t *testing.T) {
	var packed bytes.Buffer
	w := gzip.NewWriter(&packed)
	if _, err := w.Write([]byte("a\nb\n")); err != nil {
		t.Fatal(err)
	}
	w.Close()
	for _, name := range []string{"a.txt.gz", "no-suffix"} {
		in := fileInput(t, name, packed.String(), pb.Format_FORMAT_LINES, nil)
		if got, err := runStep(t, newTestStep(t, nil, "cat"), in); err != nil || got != "a\nb\n" {
			t.Errorf("%s: %q, %v", name, got, err)
		}
	}
}

func TestStdin_ConvertsArrowToText(t *testing.T) {
	got, err := runStep(t, newTestStep(t, nil, "cat"), arrowStringsInput("a", "b,c"))
	if err != nil || got != "line\na\n\"b,c\"\n" {
		t.Errorf("as CSV: %q, %v", got, err)
	}
	got, err = runStep(t, newTestStep(t, &pb.CommandOptions{InputFormat: pb.Format_FORMAT_JSON}, "cat"), arrowStringsInput("a"))
	if err != nil || strings.ReplaceAll(got, " ", "") != `{"line":"a"}`+"\n" {
		t.Errorf("as JSON: %q, %v", got, err)
	}
}

func TestStdin_ConvertsTextToArrow(t *testing.T) {
	s := newTestStep(t, &pb.CommandOptions{InputFormat: pb.Format_FORMAT_ARROW, OutputFormat: pb.Format_FORMAT_ARROW}, "cat")
	var out recordingOutput
	in := fileInput(t, "a.txt", "x\ny\n", pb.Format_FORMAT_LINES, nil)
	if err := s.Run(t.Context(), &newAttempt(t).Attempt, in, &out); err != nil {
		t.Fatal(err)
	}
	if len(out.records) != 2 || !strings.HasPrefix(out.records[1], "y|") {
		t.Errorf("got %q", out.records)
	}
}
