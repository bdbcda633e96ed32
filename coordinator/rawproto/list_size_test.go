package rawproto

import (
	"slices"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// EstimateRepeatedFieldMemory runs on a request before the decoder does, so it must itself survive nesting that is deep
// enough to overflow the stack.
func TestRepeatedFieldMemory_LimitsRecursionDepth(t *testing.T) {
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
	got, err := EstimateRepeatedFieldMemory(reversed, stage)
	if stages, want := got/MessageEntryBytes, int64(protowire.DefaultRecursionLimit/2); stages != want {
		t.Errorf("%d nested stages were counted (%v), want %d", stages, err, want)
	}
}

func TestRepeatedFieldMemory_CountsEightBytesPerPackedNumber(t *testing.T) {
	const cuts = 1000
	for _, cut := range []int64{0, 1 << 40, -1} {
		data, err := proto.Marshal(&workpb.Fragment{Cuts: slices.Repeat([]int64{cut}, cuts)})
		if err != nil {
			t.Fatal(err)
		}
		if got, _ := EstimateRepeatedFieldMemory(data, (&workpb.Fragment{}).ProtoReflect().Descriptor()); got < 8*cuts || got > 9*cuts {
			t.Errorf("%d cuts at %d are charged %d bytes, want about 8 each", cuts, cut, got)
		}
	}
}

// A packed list that is encoded in several parts must be refused, because the decoder would copy the list once for
// each part.
func TestRepeatedFieldMemory_RejectsFieldEncodedTwice(t *testing.T) {
	options := &pb.CommandOptions{OkExit: []uint32{1}}
	for field, part := range map[string]proto.Message{"CommandOptions.ok_exit": options, "Stage.command_options": &pb.Stage{CommandOptions: options}} {
		data, err := proto.Marshal(part)
		if err != nil {
			t.Fatal(err)
		}
		if _, err := EstimateRepeatedFieldMemory(slices.Repeat(data, 2), part.ProtoReflect().Descriptor()); err == nil || !strings.Contains(err.Error(), field) {
			t.Errorf("got %v, want an error that names %s", err, field)
		}
	}
}
