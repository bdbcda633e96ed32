package admission

import (
	"context"
	"encoding/binary"
	"log/slog"
	"slices"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/raw"
)

// stalledCall announces a message, and then sends nothing.
type stalledCall struct {
	ctx  context.Context
	size uint32
}

func (s stalledCall) ReadMessageHeader(header []byte) error {
	binary.BigEndian.PutUint32(header[1:], s.size)
	return nil
}

func (s stalledCall) Read(int) (mem.BufferSlice, error) {
	<-s.ctx.Done()
	return nil, s.ctx.Err()
}

// The message's memory is released, also if the call ends during the wait.
func TestMissingMessageTimesOut(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 4 << 20
		gate := New(slog.New(slog.DiscardHandler), copies*size)
		for _, ended := range []bool{false, true} {
			ctx, err := gate.admit(t.Context(), pb.JobService_SubmitJob_FullMethodName)
			if err != nil {
				t.Fatal(err)
			}
			in := &inbound{gate: gate, ctx: ctx, from: stalledCall{ctx, size}, caller: "x", limit: size}
			if ended {
				time.AfterFunc(time.Second, in.close)
			}
			began := time.Now()
			if err := in.read(nil); api.CodeOf(err) != api.Timeout || time.Since(began) != arrivalGrace+4*time.Second {
				t.Errorf("got %v after %v, want Timeout after %v", err, time.Since(began), arrivalGrace+4*time.Second)
			}
			in.close()
			if !gate.messages.Try("y", copies*size) {
				t.Error("the message's memory is still reserved")
			}
			gate.messages.Give("y", copies*size)
		}
	})
}

// encodedCall sends one message.
type encodedCall []byte

func (e encodedCall) ReadMessageHeader(header []byte) error {
	return stalledCall{size: uint32(len(e))}.ReadMessageHeader(header)
}

func (e encodedCall) Read(int) (mem.BufferSlice, error) {
	return mem.BufferSlice{mem.SliceBuffer(e)}, nil
}

func TestListsAreCountedBeforeDecoding(t *testing.T) {
	gate := New(slog.New(slog.DiscardHandler), 100<<20)
	read := func(caller string, spec *pb.JobSpec, uploads int) error {
		data, err := proto.Marshal(&pb.SubmitJobRequest{Spec: spec, Uploads: slices.Repeat([]*pb.Upload{{}}, uploads)})
		if err != nil {
			t.Fatal(err)
		}
		in := &inbound{gate: gate, ctx: t.Context(), from: encodedCall(data), codec: raw.Codec(), caller: caller, limit: api.MaxMessageBytes}
		if err = in.read(&pb.SubmitJobRequest{}); err != nil {
			in.close()
		}
		return err
	}
	for name, spec := range map[string]*pb.JobSpec{
		"messages": {Stages: slices.Repeat([]*pb.Stage{{}}, 300_000)},
		"numbers":  {Stages: []*pb.Stage{{CommandOptions: &pb.CommandOptions{OkExit: make([]uint32, maxListBytes/8)}}}},
	} {
		if err := read(name, spec, 0); err == nil || api.CodeOf(err) != api.Invalid {
			t.Errorf("too many %s: got %v, want Invalid", name, err)
		}
	}
	if err := read("ben", &pb.JobSpec{Source: &pb.Source{Records: make([]string, api.MaxInlineBytes)}}, api.MaxFiles); err != nil {
		t.Fatalf("the longest valid lists: %v", err)
	}
	if err := read("ben", nil, 30_000); err == nil || api.CodeOf(err) != api.Full {
		t.Errorf("a small message beyond the caller's share: got %v, want Full", err)
	}
	if err := read("anna", nil, 30_000); err != nil {
		t.Errorf("another caller: %v", err)
	}
}
