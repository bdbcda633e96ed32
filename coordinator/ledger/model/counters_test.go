package model

import (
	"fmt"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
)

// A program may report a new counter name in every batch, so the number of names must be limited.
func TestAddCounters_LimitsCustomCounterNames(t *testing.T) {
	const batches = 2 * protocol.MaxCounters
	var sum *pb.Counters
	for i := range batches {
		sum = AddCounters(sum, &pb.Counters{Custom: map[string]int64{"rows": 1, fmt.Sprint("a", i): 1, fmt.Sprint("b", i): 1}})
	}
	if len(sum.Custom) != protocol.MaxCounters || sum.Custom["rows"] != batches {
		t.Errorf("got %d counters and %d rows, want %d and %d", len(sum.Custom), sum.Custom["rows"], protocol.MaxCounters, batches)
	}
	if last := protocol.MaxCounters/2 - 1; sum.Custom[fmt.Sprint("a", last)] != 1 {
		t.Errorf("got %v, want a%d, which sorts before b%[2]d", sum.Custom, last)
	}
}

func TestAddCounters_LimitsNumberOfUserNotes(t *testing.T) {
	var sum *pb.Counters
	for i := range 4 * note.MaxAttemptNotes {
		sum = AddCounters(sum, &pb.Counters{Notes: []*pb.Note{note.ChangedOnWrite.New("column", fmt.Sprint(i/2))}})
	}
	if n := sum.Notes; len(n) != note.MaxAttemptNotes+1 || n[1].Values["column"] != "1" || !note.MoreColumns.Is(n[note.MaxAttemptNotes]) {
		t.Errorf("got %v", n)
	}
}
