package dispatch

import (
	"bytes"
	"testing"

	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
	facts "github.com/millrace/millrace/internal/gen/factsv1"
)

func TestReplica_DropsChunksOfIncompleteFact(t *testing.T) {
	large := &facts.JobAdded{Settings: &facts.JobSettings{}, Spec: bytes.Repeat([]byte("x"), 2*consensus.MaxFactBytes)}
	whole := encodeFacts([]state.Fact{large})
	term := encodeFacts([]state.Fact{&facts.TermBegan{Term: 2}})
	replica := Replica{State: state.New()}
	// The first leader dies after the first chunk. The next leader begins its term, and writes the whole fact
	// again.
	for _, entry := range [][][]byte{whole[:1], term, whole} {
		if err := replica.ApplyFacts(entry); err != nil {
			t.Fatal(err)
		}
	}
	if !bytes.Equal(replica.State.Jobs[0].EncodedSpec, large.Spec) {
		t.Error("the replica's spec differs from the submitted one")
	}
}
