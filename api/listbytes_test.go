package api

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"

	pb "github.com/millrace/millrace/api/millracev1"
)

// A request is measured before it is decoded, and can nest deeply enough to overflow the stack.
func TestListBytesLimitsItsDepth(t *testing.T) {
	stage := (&pb.Stage{}).ProtoReflect().Descriptor()
	repeat := stage.Fields().ByName("repeat")
	var reversed []byte
	for range 10 * protowire.DefaultRecursionLimit {
		for _, number := range []protowire.Number{repeat.Message().Fields().ByName("stages").Number(), repeat.Number()} {
			head := protowire.AppendVarint(protowire.AppendTag(nil, number, protowire.BytesType), uint64(len(reversed)))
			slices.Reverse(head)
			reversed = append(reversed, head...)
		}
	}
	slices.Reverse(reversed)
	if stages, want := ListBytes(reversed, stage)/messageEntryBytes, int64(protowire.DefaultRecursionLimit/2); stages != want {
		t.Errorf("%d nested stages were counted, want %d", stages, want)
	}
}
