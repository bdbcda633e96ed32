package api

import (
	"testing"

	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"

	pb "github.com/millrace/millrace/api/millracev1"
)

func specOfText(t *testing.T, text string) *pb.JobSpec {
	t.Helper()
	spec := &pb.JobSpec{}
	if err := prototext.Unmarshal([]byte(text), spec); err != nil {
		t.Fatal(err)
	}
	return spec
}

func TestBasicJobs(t *testing.T) {
	for text, want := range map[string]bool{
		`source {files: "a" csv {nulls: "NA"}} stages {sql: "FROM input"} delay {seconds: 1} labels {key: "a" value: "b"}`: true,
		`stages {name: "a" command: "cat"} stages {reads: "a" command: "cat" exchange: EXCHANGE_COLLECT}`:                  true,
		`stages {name: "a" sql: "WITH a AS (FROM input) FROM a"} sink {files {folder: "out" single: true}}`:                true,

		`stages {command: "cat"} stages {command: "cat" exchange: EXCHANGE_SORT}`:            false,
		`sink {files {partition_by: "k"}}`:                                                   false,
		`batch {partitions: 2}`:                                                              false,
		`stages {repeat {max_rounds: 2}}`:                                                    false,
		`stages {sql: "FROM input, 'b.csv'"}`:                                                false,
		`stages {command: "cat"} tables {key: "t" value: "folder"}`:                          false,
		`table_options {key: "t" value {}}`:                                                  false,
		`stages {name: "a" command: "cat"} stages {command: "cat" reads: "input"}`:           false,
		`stages {name: "a" command: "cat"} stages {command: "cat"} stages {sql: "FROM A x"}`: false,
	} {
		if got := Basic(specOfText(t, text)); got != want {
			t.Errorf("Basic(%s) = %t, want %t", text, got, want)
		}
	}
}

// A new field in a gap would count as basic.
func TestBasicNumbersHaveNoGaps(t *testing.T) {
	file := pb.File_millrace_v1_job_proto
	for name, highest := range basicNumbers {
		for n := int32(1); n <= highest && name != "Duration"; n++ {
			m, e := file.Messages().ByName(name), file.Enums().ByName(name)
			isField := m != nil && m.Fields().ByNumber(protoreflect.FieldNumber(n)) != nil
			if isValue := e != nil && e.Values().ByNumber(protoreflect.EnumNumber(n)) != nil; !isField && !isValue {
				t.Errorf("%s has no number %d", name, n)
			}
		}
	}
}

func TestUnknownParts(t *testing.T) {
	field := protowire.AppendVarint(protowire.AppendTag(nil, 99, protowire.VarintType), 1)
	for want, change := range map[string]func(*pb.JobSpec){
		"the job has an unknown field":                    func(s *pb.JobSpec) { s.ProtoReflect().SetUnknown(field) },
		"the job has an unknown field in `stages`":        func(s *pb.JobSpec) { s.Stages[0].ProtoReflect().SetUnknown(field) },
		"the job has an unknown field in `table_options`": func(s *pb.JobSpec) { s.TableOptions["t"].ProtoReflect().SetUnknown(field) },
		"the job has an unknown value of `exchange`":      func(s *pb.JobSpec) { s.Stages[0].Exchange = 99 },
	} {
		spec := specOfText(t, `stages {exchange: EXCHANGE_SORT} table_options {key: "t" value {format: FORMAT_CSV}}`)
		if err := UnknownPart(spec); err != nil {
			t.Fatal(err)
		}
		change(spec)
		if err := UnknownPart(spec); err == nil || err.Error() != want {
			t.Errorf("got %v, want %s", err, want)
		}
	}
}
