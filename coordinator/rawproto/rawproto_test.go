package rawproto

import (
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
)

func TestFindField(t *testing.T) {
	m, err := proto.Marshal(&pb.Job{Id: "id", Name: "name", Paused: true, Notes: []*pb.Note{{Kind: "first"}, {Kind: "second"}}})
	if err != nil {
		t.Fatal(err)
	}
	for field, want := range map[protowire.Number]string{1: "id", 2: "name", 10: "\n\x05first", 4: "", 99: ""} {
		got, found := FindField(m, field)
		if string(got) != want || found != (want != "") {
			t.Errorf("field %d: got %q (found: %v), want %q", field, got, found, want)
		}
	}
	for cut := range m { // a truncated message must not cause a panic or an endless loop
		FindField(m[:cut], 99)
	}
}

func TestCodec_RoundTripsRawAndProtoMessages(t *testing.T) {
	sent := []byte("anything")
	data, err := Codec().Marshal(&MessageWithCallback{Data: sent, OnWritten: func() {}})
	if err != nil {
		t.Fatal(err)
	}
	var got Message
	if err := Codec().Unmarshal(data, &got); err != nil || string(got) != "anything" {
		t.Errorf("got %q, %v, want %q", got, err, sent)
	}
	data, err = Codec().Marshal(&pb.Job{Id: "id"})
	if err != nil {
		t.Fatal(err)
	}
	job := &pb.Job{}
	if err := Codec().Unmarshal(data, job); err != nil || job.GetId() != "id" {
		t.Errorf("got %v, %v, want the job with its ID", job, err)
	}
}
