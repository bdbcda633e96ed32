package state

import (
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/plan"
)

// BenchmarkFreeze compares the part of a snapshot that stops the ledger with the encoding, for
// 10,000 jobs and a plan of 500,000 files. The simulator checks that frozen states are right.
func BenchmarkFreeze(b *testing.B) {
	s := New()
	for range 10_000 {
		if err := s.Apply(&JobAdded{Spec: make([]byte, 300)}); err != nil {
			b.Fatal(err)
		}
	}
	files := make([]plan.Fragment, 500_000)
	for i := range files {
		files[i] = plan.Fragment{Extent: 1000, Payload: make([]byte, 100)}
	}
	s.Jobs[0].Plan = &plan.Plan{Fragments: files}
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
