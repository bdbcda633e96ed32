package admission

import (
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxRealPathBytes allows each real path the greatest length that Linux supports.
const maxRealPathBytes = jobspec.MaxResolvedPaths * 4096

// DecodeClientOptions decodes a submission's client_options. Their bytes have already counted towards the request's
// size limit, but an Any is opaque to the limit on lists, so this function counts their entries before decoding them.
func DecodeClientOptions(r *pb.SubmitJobRequest) (*workpb.ClientOptions, error) {
	options := &workpb.ClientOptions{}
	packed := r.GetClientOptions()
	if packed == nil {
		return options, nil
	}
	if !packed.MessageIs(options) {
		return nil, rpc.InvalidFieldf("client_options", "client_options is reserved for Millrace's own clients; leave it unset")
	}

	listBytes, err := rawproto.EstimateRepeatedFieldMemory(packed.GetValue(), options.ProtoReflect().Descriptor())
	if err != nil {
		return nil, rpc.InvalidFieldf("client_options", "client_options can't be decoded: %v", err)
	}
	if listBytes > jobspec.MaxResolvedPaths*rawproto.MessageEntryBytes {
		return nil, rpc.InvalidFieldf("client_options", "client_options has too many paths; at most %d are allowed", jobspec.MaxResolvedPaths)
	}

	if err := proto.Unmarshal(packed.GetValue(), options); err != nil {
		return nil, rpc.InvalidFieldf("client_options", "client_options can't be decoded: %v", err)
	}
	if jobspec.ResolvedPathBytes(r.GetSpec(), options) > maxRealPathBytes {
		return nil, rpc.InvalidFieldf("client_options", "client_options expands the job's paths to more than %d bytes; name the files without symbolic links", maxRealPathBytes)
	}
	return options, nil
}
