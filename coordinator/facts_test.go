package coordinator

import (
	"bytes"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log"
)

func TestPiecesOfABrokenFactAreForgotten(t *testing.T) {
	large := &state.JobAdded{At: 1, Spec: bytes.Repeat([]byte("x"), 2*log.MaxFact)}
	whole, _ := pieces([]state.Fact{large})
	term, _ := pieces([]state.Fact{&state.TermBegan{Term: 2}})
	f := follower{state: state.New()}
	for _, facts := range [][][]byte{whole[:1], term, whole} { // the leader dies; the next one writes it again
		if err := f.apply(facts); err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(f.state.Jobs[0].Spec, large.Spec) {
		t.Error("the spec is not what was submitted")
	}
}
