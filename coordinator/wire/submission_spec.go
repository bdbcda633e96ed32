package wire

import (
	"crypto/sha256"
	"fmt"

	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/rawproto"
	"github.com/millrace/millrace/internal/contract/connectorspec"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// This file encodes and decodes the spec and the list of uploads that the ledger keeps for each job. The ledger's state
// must stay small, so the large fields of a large spec are moved to a separate object in the store, its overflow.

// MaxInlineSpecBytes is the maximum size of a spec, including its list of uploads, that the ledger keeps in its own
// state. See ExtractLargeSpecFields for larger specs.
const MaxInlineSpecBytes = 64 << 10

// ExtractLargeSpecFields removes the large fields from a submission event if its spec is too large for the ledger. It
// returns these fields as an encoded JobContext, or nil if the spec is small enough. The coordinator itself needs none
// of these fields, except for the uploads.
func ExtractLargeSpecFields(e *ledger.JobSubmitted, r *pb.SubmitJobRequest) []byte {
	if len(e.Spec)+len(e.Uploads) <= MaxInlineSpecBytes {
		return nil
	}

	inline := model.ShallowCopy(r.GetSpec())
	overflow := &pb.JobSpec{
		Source:       inline.Source,
		Stages:       inline.Stages,
		Tables:       inline.Tables,
		TableOptions: inline.TableOptions,
		Params:       inline.Params,
	}
	inline.Source = nil
	inline.Stages = nil
	inline.Tables = nil
	inline.TableOptions = nil
	inline.Params = nil

	encoded := model.MustMarshal(&workpb.JobContext{Spec: overflow, Uploads: r.GetUploads()})
	sum := sha256.Sum256(encoded)
	e.Settings.SpecOverflow = &facts.StoredSpec{
		ObjectBytes: int64(len(encoded)),
		Sha256:      sum[:],
		StageBytes:  int64(proto.Size(&pb.JobSpec{Stages: overflow.Stages, Params: overflow.Params})),
	}
	e.Spec = model.MustMarshal(inline)
	e.Uploads = nil
	return encoded
}

// encodeUploads encodes a job's uploads for the ledger.
func encodeUploads(files []*pb.Upload) []byte {
	if len(files) == 0 {
		return nil
	}
	return model.MustMarshal(&workpb.JobContext{Uploads: files})
}

// DecodeUploads decodes the uploads that BuildSubmittedEvent encoded.
func DecodeUploads(b []byte) []*pb.Upload { return mustUnmarshal[workpb.JobContext](b).GetUploads() }

// DecodeSpec decodes the spec that BuildSubmittedEvent encoded.
func DecodeSpec(b []byte) *pb.JobSpec { return mustUnmarshal[pb.JobSpec](b) }

// mustUnmarshal decodes a message that model.MustMarshal has encoded.
func mustUnmarshal[M any, P interface {
	*M
	proto.Message
}](b []byte) P {
	m := P(new(M))
	if err := proto.Unmarshal(b, m); err != nil {
		panic(fmt.Sprintf("wire: decode %T: %v", m, err))
	}
	return m
}

// The numbers of the protobuf fields that are read directly from an encoded spec. Decoding the whole spec would be
// too slow, because jobs are viewed often and specs may be large.
const (
	specNameFieldNumber = 1 // JobSpec.name
	specSinkFieldNumber = 4 // JobSpec.sink
)

// HasExternalOutput reports whether an encoded spec has an output other than its client.
func HasExternalOutput(spec []byte) bool {
	sink, _ := rawproto.FindField(spec, specSinkFieldNumber)
	for _, field := range connectorspec.OutputFields {
		if _, has := rawproto.FindField(sink, field.Number()); has {
			return true
		}
	}
	return false
}
