package main

import (
	"bytes"
	"strings"
	"testing"

	"github.com/bufbuild/protocompile"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/types/descriptorpb"

	"github.com/millrace/millrace/internal/tests/must"
)

const javaOptions = `option java_multiple_files = true; option java_outer_classname = "JobServiceProto"; option java_package = "io.millrace.v1";`

// checkSource returns the problems of a file job_service.proto with these declarations, one on each line.
func checkSource(t *testing.T, declarations string) string {
	t.Helper()
	sources := map[string]string{"v1/job_service.proto": `syntax = "proto3"; package millrace.v1; enum E { E_0 = 0; }` + declarations}
	compiler := protocompile.Compiler{Resolver: &protocompile.SourceResolver{Accessor: protocompile.SourceAccessorFromMap(sources)}}
	files := must.Get(compiler.Compile(t.Context(), "v1/job_service.proto"))
	set := &descriptorpb.FileDescriptorSet{File: []*descriptorpb.FileDescriptorProto{protodesc.ToFileDescriptorProto(files[0])}}
	return strings.Join(must.Get(checkDescriptorSet(bytes.NewReader(must.Get(proto.Marshal(set))))), "\n")
}

func TestGetters_ClashesAreReported(t *testing.T) {
	for fields, getter := range map[string]string{
		"string record = 1; int64 record_bytes = 2;":        "getRecordBytes",
		"int64 x_bytes = 1; optional string x = 2;":         "getXBytes",
		"E x = 1; int64 x_value = 2;":                       "getXValue",
		"repeated int64 x = 1; int64 x_count = 2;":          "getXCount",
		"repeated int64 x = 1; int64 x_list = 2;":           "getXList",
		"repeated E x = 1; int64 x_value_list = 2;":         "getXValueList",
		"map<string, M> x = 1; int64 x_map = 2;":            "getXMap",
		"map<string, M> x = 1; int64 x_count = 2;":          "getXCount",
		"map<string, M> x = 1; int64 mutable_x = 2;":        "getMutableX",
		"map<string, E> x = 1; int64 x_value = 2;":          "getXValue",
		"M x = 1; int64 x_builder = 2;":                     "getXBuilder",
		"M x = 1; int64 x_or_builder = 2;":                  "getXOrBuilder",
		"M x = 1; M x_or = 2;":                              "getXOrBuilder",
		"repeated M x = 1; int64 x_builder_list = 2;":       "getXBuilderList",
		"oneof x { int64 y = 1; } int64 x_case = 2;":        "getXCase",
		"string sha256 = 1; int64 sha256bytes = 2;":         "getSha256Bytes",
		"message Inner { string x = 1; bool x_bytes = 2; }": "getXBytes",
		"int64 descriptor = 1;":                             "getDescriptor",
	} {
		got := checkSource(t, javaOptions+"message M {"+fields+"}")
		if !strings.Contains(got, "generates "+getter+" both") || strings.Contains(got, "\n") {
			t.Errorf("%s: got %q, want only a clash of %s", fields, got, getter)
		}
	}
}

func TestGetters_SimilarNamesAreAccepted(t *testing.T) {
	for _, fields := range []string{
		"bytes x = 1; int64 x_bytes = 2;",
		"string x = 1; int64 x_value = 2; int64 x_count = 3; int64 x_builder = 4;",
		"optional int64 x = 1; int64 x_case = 2;",
		"map<string, string> x = 1; int64 x_list = 2; int64 x_bytes = 3;",
		"string x = 1; message Inner { int64 x_bytes = 1; }",
	} {
		if got := checkSource(t, javaOptions+"message M {"+fields+"}"); got != "" {
			t.Errorf("%s: %s", fields, got)
		}
	}
}

func TestOptions_MissingOnesAreReported(t *testing.T) {
	for option := range strings.SplitSeq(strings.TrimSuffix(javaOptions, ";"), "; ") {
		got := checkSource(t, strings.Replace(javaOptions, option+";", "", 1))
		if want := "v1/job_service.proto: set " + option; got != want {
			t.Errorf("got %q, want %q", got, want)
		}
	}
}
