package jobspec

import (
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

func checkValues[M proto.Message](t *testing.T, valid map[string]string, wrong string) {
	t.Helper()
	for text, fields := range valid {
		got, err := ParseScalarMessage[M](text)
		want := got.ProtoReflect().New().Interface()
		if err != nil || prototext.Unmarshal([]byte(fields), want) != nil || !proto.Equal(got, want) {
			t.Errorf("%s: got %v, %v; want %s", text, got, err, fields)
		}
		if again, _ := ParseScalarMessage[M](FormatScalarMessage(got)); !proto.Equal(again, got) {
			t.Errorf("%s is formatted as %s", text, FormatScalarMessage(got))
		}
	}
	for text := range strings.SplitSeq(wrong, ",") {
		if got, err := ParseScalarMessage[M](text); err == nil {
			t.Errorf("%s: got %v, want an error", text, got)
		}
	}
}

func TestParseScalarMessage(t *testing.T) {
	checkValues[*pb.BadRecordLimit](t, map[string]string{"0": "records: 0", "100": "records: 100", ".05%": "percent: 0.05", "100%": "percent: 100"},
		"-1,1.5,many,101%,-1%,%,1 %,NaN%,inf%,0x10%,1e1%,18446744073709551616")
	checkValues[*pb.Rate](t, map[string]string{"100/s": "calls: 100 per {seconds: 1}", "0.5/min": "calls: 0.5 per {seconds: 60}", "5/10s": "calls: 5 per {seconds: 10}"},
		"100,0/s,-1/-1s,0.5/h,2000000/s,NaN/s,1/week")
	checkValues[*pb.Since](t, map[string]string{"now": "age {}", "1d": "age {seconds: 86400}", "1970-01-02": "time {seconds: 86400}"},
		"-1h,2999-01-01,yesterday")
}

// Check rejects invalid values that no parser would produce, but that a gRPC client can send.
func TestCheck_RejectsInvalidValuesFromGRPC(t *testing.T) {
	for _, fields := range []string{
		"limits {max_bad {}}", "limits {max_bad {percent: nan}}", "limits {max_bad {percent: 101}}",
		"limits {rate {calls: 1}}", "limits {rate {per {seconds: 1}}}",
		"sink {format: 99}",
	} {
		if faults := Check(parseTextSpec(t, `source {files: "a"} stages {command: "cat"} `+fields)); len(faults) != 1 {
			t.Errorf("%s: got %v, want one fault", fields, faults)
		}
	}
	for _, since := range []string{"", "age {seconds: -1}", "time {seconds: 99999999999}"} {
		if faults := Check(parseTextSpec(t, `follow {} stages {command: "cat"} source {files: "a" since {`+since+"}}")); len(faults) != 1 {
			t.Errorf("since {%s}: got %v, want one fault", since, faults)
		}
	}
}
