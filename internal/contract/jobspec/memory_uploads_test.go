package jobspec

import (
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Identities are stored, so a file must keep its hash, even if its folder has the name that data from memory uses.
func TestIdentity_IgnoresFolderOfUploadedFile(t *testing.T) {
	identify := func(path string) *workpb.JobIdentity {
		return ComputeIdentity(&pb.SubmitJobRequest{Spec: &pb.JobSpec{}, Uploads: []*pb.Upload{{Path: path, Name: path[1:], Sha256: []byte("hash")}}}, nil)
	}
	if got := DifferingOptions(identify("/data/x.csv"), identify(MemoryUploadFolder+"/d/x.csv")); len(got) > 0 {
		t.Errorf("the jobs differ in %q", got)
	}
}
