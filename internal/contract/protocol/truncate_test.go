package protocol

import (
	"strings"
	"testing"
	"unsafe"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestTruncate_KeepsWholeCharacters(t *testing.T) {
	for _, test := range []struct {
		text     string
		maxBytes int
		want     string
	}{
		{"grain", 10, "grain"},
		{"grain", 2, "gr"},
		{"éé", 3, "é"},
		{"éé", 1, ""},
		{"a\xffb", 10, "a\uFFFDb"},
		{"a\xffb", 3, "a"},
	} {
		if got := Truncate(test.text, test.maxBytes); got != test.want {
			t.Errorf("Clip(%q, %d) = %q, want %q", test.text, test.maxBytes, got, test.want)
		}
	}
}

// The coordinator keeps truncated texts, so a truncated text must not keep the original in memory.
func TestTruncate_DoesNotRetainOriginalString(t *testing.T) {
	long := strings.Repeat("x", 1000)
	if unsafe.StringData(Truncate(long, 10)) == unsafe.StringData(long) {
		t.Error("the clipped text shares its memory with the whole text")
	}
}

func TestTruncateFailure_IsValidAndWithinLimits(t *testing.T) {
	invalid := strings.Repeat("x\xff", 40<<10)
	bad := make([]*pb.BadRecord, 50)
	for i := range bad {
		bad[i] = &pb.BadRecord{File: invalid, Record: invalid, Reason: invalid, Offset: 7}
	}
	f := TruncateFailure(&pb.Failure{Message: invalid, Signal: invalid, Detail: invalid, BadRecords: bad, ExitStatus: 3})
	if _, err := proto.Marshal(f); err != nil {
		t.Error(err)
	}
	if len(f.GetMessage()) > MaxFailureMessageBytes || len(f.GetDetail()) > MaxFailureDetailBytes || len(f.GetBadRecords()) != MaxReportedBadRecords ||
		len(f.GetBadRecords()[0].GetRecord()) > MaxBadRecordBytes || f.GetExitStatus() != 3 || f.GetBadRecords()[0].GetOffset() != 7 {
		t.Errorf("the clipped failure has %d bytes of message, %d of detail and %d records", len(f.GetMessage()), len(f.GetDetail()), len(f.GetBadRecords()))
	}
}

func TestTruncateFailure_DropsOversizedArgument(t *testing.T) {
	for size, want := range map[int]int{MaxCallArgumentBytes: MaxCallArgumentBytes, MaxCallArgumentBytes + 1: 0} {
		call := TruncateFailure(&pb.Failure{Call: &pb.PythonCall{Function: "a.py:f", Argument: make([]byte, size)}}).GetCall()
		if got := len(call.GetArgument()); got != want || call.GetFunction() != "a.py:f" {
			t.Errorf("of %d bytes, %q keeps %d, want %d", size, call.GetFunction(), got, want)
		}
	}
}
