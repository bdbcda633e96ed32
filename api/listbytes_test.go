package api

import (
	"slices"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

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

func TestListBytesChargesPackedNumbersTheirMemory(t *testing.T) {
	const cuts = 1000
	for _, cut := range []int64{0, 1 << 40, -1} {
		data, err := proto.Marshal(&pb.Fragment{Cuts: slices.Repeat([]int64{cut}, cuts)})
		if err != nil {
			t.Fatal(err)
		}
		if got := ListBytes(data, (&pb.Fragment{}).ProtoReflect().Descriptor()); got < 8*cuts || got > 9*cuts {
			t.Errorf("%d cuts at %d are charged %d bytes, want about 8 each", cuts, cut, got)
		}
	}
}

// The decoder copies a packed list for each of its pieces.
func TestListBytesChargesEachPieceOfAList(t *testing.T) {
	const pieces = 1000
	options := &pb.CommandOptions{OkExit: []uint32{1}}
	for name, piece := range map[string]proto.Message{"list": options, "message around it": &pb.Stage{CommandOptions: options}} {
		data, err := proto.Marshal(piece)
		if err != nil {
			t.Fatal(err)
		}
		const copied = 4 * pieces * pieces / 2
		if got := ListBytes(slices.Repeat(data, pieces), piece.ProtoReflect().Descriptor()); got < copied {
			t.Errorf("%d pieces of the %s are charged %d bytes, but the decoder copies %d", pieces, name, got, copied)
		}
	}
}
