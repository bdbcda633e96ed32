package api

import (
	"encoding/base64"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/tests/must"
)

// errorWithEveryDetail returns an error in which every text is the given one, and every list has the given length.
func errorWithEveryDetail(text string, listLength int) *Error {
	n := &pb.Note{Kind: "some_kind", Text: text, Values: map[string]string{"file": text}}
	return &Error{
		Code: Failed, Message: "start" + text + protocol.UnknownOutcomeSuffix, Leader: "head2:7400", Note: n,
		Violations: slices.Repeat([]FieldViolation{{Field: "spec." + text, Description: text}}, listLength),
		Failure: &pb.Failure{
			Message: text, ExitStatus: 3, Detail: text + "last line", Output: text, Input: text, Call: &pb.PythonCall{Function: text},
			Notes: slices.Repeat([]*pb.Note{n}, listLength), BadRecords: slices.Repeat([]*pb.BadRecord{{Reason: text}}, listLength),
		},
	}
}

// By default, nginx drops an error whose trailers exceed 4 KiB.
func TestGRPCStatus_FitsIntoTrailers(t *testing.T) {
	for _, unit := range []string{"x", "ü", "%", "\n", "\xff."} {
		for _, size := range []struct{ text, list int }{{1, 1}, {1, 2_000}, {300, 1}, {300, 20}, {3_000, 1}, {100_000, 3}} {
			name := fmt.Sprintf("%q, %+v", unit, size)
			s := errorWithEveryDetail(strings.Repeat(unit, size.text), size.list).GRPCStatus()

			const otherTrailerBytes = 500
			wireBytes := otherTrailerBytes + base64.StdEncoding.EncodedLen(len(must.Get(proto.Marshal(s.Proto()))))
			for _, b := range []byte(s.Message()) {
				wireBytes++
				if b < ' ' || b > '~' || b == '%' {
					wireBytes += 2
				}
			}
			if wireBytes > 4<<10 {
				t.Errorf("%s: the trailers have %d bytes", name, wireBytes)
			}

			got := AsError(s.Err())
			if got.Code != Failed || got.Leader != "head2:7400" || got.Note.GetKind() != "some_kind" || len(got.Violations) == 0 {
				t.Errorf("%s: got %.300v, want the code, the leader, the note's kind and a violation", name, fmt.Sprintf("%+v", *got))
			}
			if !strings.HasPrefix(got.Message, "start") || !strings.HasSuffix(got.Message, protocol.UnknownOutcomeSuffix) {
				t.Errorf("%s: got the message %.300q, want both of its ends", name, got.Message)
			}
			if f := got.Failure; f.GetExitStatus() != 3 || !strings.HasSuffix(f.GetDetail(), "last line") || len(f.GetNotes()) == 0 {
				t.Errorf("%s: the failure has lost its exit status, its last line or its cause", name)
			}
		}
	}
}

func TestGRPCStatus_KeepsErrorThatFits(t *testing.T) {
	sent := errorWithEveryDetail(strings.Repeat("x", 60), 3)
	got := AsError(sent.GRPCStatus().Err())
	if got.Message != sent.Message || !proto.Equal(got.Failure, sent.Failure) || !proto.Equal(got.Note, sent.Note) ||
		!slices.Equal(got.Violations, sent.Violations) {
		t.Errorf("got %+v, want %+v", *got, *sent)
	}
}

func TestGRPCStatus_KeepsRemediesOfLongNote(t *testing.T) {
	text := "start" + strings.Repeat("x", 3_000) + "end"
	sent := &pb.Note{Kind: "some_kind", Text: text, Values: map[string]string{"file": "a.csv"}, Remedies: []*pb.Remedy{{DeletesData: true}}}
	got := AsError((&Error{Code: Invalid, Message: text, Note: sent}).GRPCStatus().Err()).Note
	if !strings.HasPrefix(got.GetText(), "start") || !strings.HasSuffix(got.GetText(), "end") {
		t.Errorf("the text has lost its start or its end: %s", got.GetText())
	}
	got.Text = text
	if !proto.Equal(got, sent) {
		t.Errorf("got the values %v and the remedies %v", got.GetValues(), got.GetRemedies())
	}
}
