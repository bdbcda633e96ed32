package wire

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestSubmission_HasIdentityUnlessNothingCanReferToIt(t *testing.T) {
	toFolder := &pb.Sink{Files: &pb.FileSink{Folder: "/out"}}
	for name, c := range map[string]struct {
		change       func(*pb.SubmitJobRequest)
		wantIdentity bool
	}{
		"a plain call": {func(*pb.SubmitJobRequest) {}, false},
		"a request ID": {func(r *pb.SubmitJobRequest) { r.RequestId = "r" }, false},
		"a key":        {func(r *pb.SubmitJobRequest) { r.Key = "k" }, true},
		"an output":    {func(r *pb.SubmitJobRequest) { r.Spec.Sink = toFolder }, true},
		"a bookmark":   {func(r *pb.SubmitJobRequest) { r.Spec.Incremental = true }, true},
	} {
		r := &pb.SubmitJobRequest{Spec: &pb.JobSpec{
			Source: &pb.Source{Records: []string{"a"}},
			Stages: []*pb.Stage{{Processor: &pb.Stage_Function{Function: "f"}}},
		}}
		c.change(r)
		if got := BuildSubmittedEvent(r, nil, "ann").Settings.Identity != nil; got != c.wantIdentity {
			t.Errorf("%s: the job has an identity: %v, want %v", name, got, c.wantIdentity)
		}
	}
}
