package api

import (
	"fmt"
	"testing"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/millrace/millrace/api/millracev1"
)

func (f *fakeCoordinator) ReadDeadLetters(_ *pb.ReadDeadLettersRequest, s grpc.ServerStreamingServer[pb.ReadDeadLettersResponse]) error {
	f.calls++
	return f.letters(f.calls, s)
}

// sendLetters sends dead letters with the offsets [from, to).
func sendLetters(s grpc.ServerStreamingServer[pb.ReadDeadLettersResponse], from, to int64) error {
	m := &pb.ReadDeadLettersResponse{}
	for at := from; at < to; at++ {
		m.Letters = append(m.Letters, &pb.DeadLetter{Offset: at})
	}
	return s.Send(m)
}

// A reconnect neither loses nor repeats a letter.
func TestDeadLetters_ResumeAfterReconnect(t *testing.T) {
	f := &fakeCoordinator{letters: func(call int, s grpc.ServerStreamingServer[pb.ReadDeadLettersResponse]) error {
		if err := sendLetters(s, 0, 3); err != nil || call == 1 {
			return status.Error(codes.Unavailable, "the leader steps down")
		}
		return sendLetters(s, 3, 5)
	}}
	client := f.client(t)
	var got []int64
	for letter, err := range client.DeadLetters(t.Context(), "j") {
		if err != nil {
			t.Fatal(err)
		}
		got = append(got, letter.GetOffset())
	}
	if fmt.Sprint(got) != "[0 1 2 3 4]" || f.calls != 2 {
		t.Errorf("got the offsets %v in %d calls, want 0 to 4 in 2", got, f.calls)
	}
	for range client.DeadLetters(t.Context(), "j") {
		break
	}
}

func TestDeadLetters_YieldStreamError(t *testing.T) {
	f := &fakeCoordinator{letters: func(int, grpc.ServerStreamingServer[pb.ReadDeadLettersResponse]) error {
		return status.Error(codes.NotFound, "there is no such job")
	}}
	var last error
	for _, err := range f.client(t).DeadLetters(t.Context(), "j") {
		last = err
	}
	if CodeOf(last) != NotFound {
		t.Errorf("got %v, want NOT_FOUND", last)
	}
}
