package admission

import (
	"bytes"
	"fmt"
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/jobspec"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

func TestClientOptions_MergesRepeatedOptions(t *testing.T) {
	paths := map[string]string{}
	for i := range jobspec.MaxResolvedPaths {
		paths[fmt.Sprint("/link/", i)] = fmt.Sprint("/data/", i)
	}
	r := &pb.SubmitJobRequest{}
	jobspec.WithClientOptions(&workpb.ClientOptions{RealPaths: paths, CanReread: true})(r)
	jobspec.WithClientOptions(&workpb.ClientOptions{UsesLocalTimeZone: true})(r)
	got, err := DecodeClientOptions(r)
	if err != nil || !proto.Equal(got, &workpb.ClientOptions{RealPaths: paths, CanReread: true, UsesLocalTimeZone: true}) {
		t.Errorf("got %.200v and the error %v", got, err)
	}
}

func TestClientOptions_RejectsMalformedOrOversizedValues(t *testing.T) {
	const url = "type.googleapis.com/millrace.work.v1.ClientOptions"
	// Empty entries of real_paths all decode to the same key, so only a count before decoding can refuse them.
	entries := bytes.Repeat([]byte{3<<3 | 2, 0}, jobspec.MaxResolvedPaths+1)
	for want, packed := range map[string]*anypb.Any{
		"is reserved":        {TypeUrl: "type.googleapis.com/millrace.v1.JobSpec"},
		"can't be decoded":   {TypeUrl: url, Value: []byte{0xff}},
		"has too many paths": {TypeUrl: url, Value: entries},
	} {
		_, err := DecodeClientOptions(&pb.SubmitJobRequest{ClientOptions: packed})
		wantError(t, want, err, api.Invalid, "client_options "+want)
	}
}

func TestClientOptions_RejectsOversizedResolvedPaths(t *testing.T) {
	r := &pb.SubmitJobRequest{Spec: &pb.JobSpec{Source: &pb.Source{Files: slices.Repeat([]string{"/a/b"}, 2000)}}}
	jobspec.WithClientOptions(&workpb.ClientOptions{RealPaths: map[string]string{"/a/b": strings.Repeat("/x", 2000)}})(r)
	_, err := DecodeClientOptions(r)
	wantError(t, "a repeated path", err, api.Invalid, "client_options expands")
}
