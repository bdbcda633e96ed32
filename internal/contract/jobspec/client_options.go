package jobspec

import (
	"google.golang.org/protobuf/types/known/anypb"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// WithClientOptions returns a submit option that merges the given options into a request's client_options.
func WithClientOptions(options *workpb.ClientOptions) func(*pb.SubmitJobRequest) {
	return func(r *pb.SubmitJobRequest) {
		packed, err := anypb.New(options)
		if err != nil {
			panic(err) // only invalid UTF-8 can cause this, and ResolveSymlinkedPaths returns none
		}

		// Protobuf merges concatenated messages when it decodes them.
		packed.Value = append(packed.Value, r.GetClientOptions().GetValue()...)
		r.ClientOptions = packed
	}
}

// ResolvedPathBytes returns the total size of the real paths that ComputeIdentity would substitute into a job. It can
// far exceed the size of the request, because a job may name the same path many times.
func ResolvedPathBytes(spec *pb.JobSpec, client *workpb.ClientOptions) (total int) {
	if spec == nil || len(client.GetRealPaths()) == 0 {
		return 0
	}

	// The copy is discarded: the call only serves to visit each path.
	withCanonicalPaths(spec, func(path string) string {
		total += len(client.GetRealPaths()[path])
		return path
	})
	return total
}
