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

// silent is a call that announces a message, and then sends nothing.
type silent struct {
	ctx  context.Context
	size uint32
}

func (s silent) ReadMessageHeader(header []byte) error {
	binary.BigEndian.PutUint32(header[1:], s.size)
	return nil
}

func (s silent) Read(int) (mem.BufferSlice, error) {
	<-s.ctx.Done()
	return nil, s.ctx.Err()
}

// Who announces a message and doesn't send it has its memory for a while, and a call that has
// ended meanwhile keeps none.
func TestMessagesThatNeverCome(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		const size = 4 << 20
		d := New(slog.New(slog.DiscardHandler), copies*size)
		for _, ended := range []bool{false, true} {
			ctx, err := d.admit(t.Context(), pb.JobService_SubmitJob_FullMethodName)
			if err != nil {
				t.Fatal(err)
			}
			in := &inbound{gate: d, ctx: ctx, from: silent{ctx, size}, who: "x", limit: size}
			if ended {
				time.AfterFunc(time.Second, in.close)
			}
			began := time.Now()
			if err := in.read(nil); api.CodeOf(err) != api.Timeout || time.Since(began) != arrivalGrace+4*time.Second {
				t.Errorf("after %v: %v", time.Since(began), err)
			}
			in.close()
			if !d.messages.Try("y", copies*size) {
				t.Error("its memory is still taken")
			}
			d.messages.Give("y", copies*size)
		}
	})
}

// encoded is a call that sends one message.
type encoded []byte

func (e encoded) ReadMessageHeader(header []byte) error {
	return silent{size: uint32(len(e))}.ReadMessageHeader(header)
}

func (e encoded) Read(int) (mem.BufferSlice, error) { return mem.BufferSlice{mem.SliceBuffer(e)}, nil }

func TestListsAreCountedBeforeDecoding(t *testing.T) {
	d := New(slog.New(slog.DiscardHandler), 100<<20)
	read := func(who string, spec *pb.JobSpec, uploads int) error {
		data, err := proto.Marshal(&pb.SubmitJobRequest{Spec: spec, Uploads: slices.Repeat([]*pb.Upload{{}}, uploads)})
		if err != nil {
			t.Fatal(err)
		}
		in := &inbound{gate: d, ctx: t.Context(), from: encoded(data), codec: raw.Codec(), who: who, limit: api.MaxMessageBytes}
		if err = in.read(&pb.SubmitJobRequest{}); err != nil {
			in.close()
		}
		return err
	}
	for name, spec := range map[string]*pb.JobSpec{
		"messages": {Stages: slices.Repeat([]*pb.Stage{{}}, 300_000)},
		"numbers":  {Stages: []*pb.Stage{{CommandOptions: &pb.CommandOptions{OkExit: make([]uint32, 2<<20)}}}},
	} {
		if err := read(name, spec, 0); err == nil || api.CodeOf(err) != api.Invalid {
			t.Errorf("too many %s: %v", name, err)
		}
	}
	if err := read("ben", &pb.JobSpec{Source: &pb.Source{Records: make([]string, api.MaxInlineBytes)}}, api.MaxFiles); err != nil {
		t.Fatalf("the longest valid lists: %v", err)
	}
	if err := read("ben", nil, 30_000); err == nil || api.CodeOf(err) != api.Full {
		t.Errorf("a small message beyond the caller's share: %v", err)
	}
	if err := read("anna", nil, 30_000); err != nil {
		t.Errorf("another caller: %v", err)
	}
}
