package jobspec

import (
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/encoding/protowire"

	pb "github.com/millrace/millrace/api/millracev1"
)

func parseTextSpec(t *testing.T, text string) *pb.JobSpec {
	t.Helper()
	spec := &pb.JobSpec{}
	if err := prototext.Unmarshal([]byte(text), spec); err != nil {
		t.Fatal(err)
	}
	return spec
}

func TestCheckNoUnknownFields(t *testing.T) {
	field := protowire.AppendVarint(protowire.AppendTag(nil, 99, protowire.VarintType), 1)
	for want, change := range map[string]func(*pb.JobSpec){
		"the job has an unknown field":                    func(s *pb.JobSpec) { s.ProtoReflect().SetUnknown(field) },
		"the job has an unknown field in `stages`":        func(s *pb.JobSpec) { s.Stages[0].ProtoReflect().SetUnknown(field) },
		"the job has an unknown field in `table_options`": func(s *pb.JobSpec) { s.TableOptions["t"].ProtoReflect().SetUnknown(field) },
		"the job has an unknown value of `exchange`":      func(s *pb.JobSpec) { s.Stages[0].Exchange = 99 },
	} {
		spec := parseTextSpec(t, `stages {exchange: EXCHANGE_SORT} table_options {key: "t" value {format: FORMAT_CSV}}`)
		if err := CheckNoUnknownFields(spec); err != nil {
			t.Fatal(err)
		}
		change(spec)
		if err := CheckNoUnknownFields(spec); err == nil || err.Error() != want {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
