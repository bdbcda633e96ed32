package dispatch

import (
	"bytes"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
)

func TestPiecesOfABrokenFactAreForgotten(t *testing.T) {
	large := &state.JobAdded{At: 1, Spec: bytes.Repeat([]byte("x"), 2*consensus.MaxFact)}
	whole := encode([]state.Fact{large})
	term := encode([]state.Fact{&state.TermBegan{Term: 2}})
	f := Replica{State: state.New()}
	for _, facts := range [][][]byte{whole[:1], term, whole} { // the leader dies; the next one writes it again
		if err := f.Apply(facts); err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(f.State.Jobs[0].Spec, large.Spec) {
		t.Error("the spec is not what was submitted")
	}
}
