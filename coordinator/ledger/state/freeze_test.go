package state

import (
	"strings"
	"testing"

	pb "github.com/millrace/millrace/api/millracev1"
	facts "github.com/millrace/millrace/internal/factsv1"
)

// BenchmarkFreeze compares the part of a snapshot that stops the ledger with the encoding, for
// 10,000 jobs and a plan of 500,000 files. The simulator checks that frozen states are right.
func BenchmarkFreeze(b *testing.B) {
	s := New()
	for range 10_000 {
		if err := s.Apply(&facts.JobAdded{Settings: &facts.Settings{}, Spec: make([]byte, 300)}); err != nil {
			b.Fatal(err)
		}
	}
	files := make([]*pb.Fragment, 500_000)
	for i := range files {
		files[i] = &pb.Fragment{Extent: 1000, Path: strings.Repeat("x", 100)}
	}
	s.Jobs[0].Plan = &pb.Plan{Fragments: files}
	b.Run("freeze", func(b *testing.B) {
		for b.Loop() {
			s.Freeze()
		}
	})
	b.Run("encode", func(b *testing.B) {
		for snapshot := s.Freeze(); b.Loop(); {
			snapshot()
		}
	})
}
