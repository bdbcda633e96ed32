package dispatch

import (
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
)

// The fact for a plan with very many files can exceed consensus.MaxFactBytes. Such a fact is logged in pieces. Each
// piece starts with one of these bytes, and an unsplit fact never does.
const (
	nonFinalChunkPrefix = 0
	finalChunkPrefix    = 255
)

// encodeFacts encodes facts for the log, and splits the large ones.
func encodeFacts(facts []state.Fact) [][]byte {
	const maxBytes = consensus.MaxFactBytes
	chunks := make([][]byte, 0, len(facts))
	for _, f := range facts {
		b := state.EncodeFact(f)
		if len(b) > maxBytes {
			for ; len(b) >= maxBytes; b = b[maxBytes-1:] {
				chunks = append(chunks, append([]byte{nonFinalChunkPrefix}, b[:maxBytes-1]...))
			}
			b = append([]byte{finalChunkPrefix}, b...)
		}
		chunks = append(chunks, b)
	}
	return chunks
}

// Replica rebuilds the ledger's state from the log.
type Replica struct {
	// State is the result of all facts so far.
	State *state.State

	incompleteFact []byte // the pieces of an incomplete fact
}

// RestoreSnapshot replaces the replica's state with the state in a snapshot.
func (r *Replica) RestoreSnapshot(snapshot []byte) (err error) {
	r.incompleteFact = nil
	r.State, err = state.FromSnapshot(snapshot)
	return err
}

// ApplyFacts applies the facts of one log entry.
func (r *Replica) ApplyFacts(facts consensus.Facts) error {
	for _, chunk := range facts {
		fact, err := r.reassembleFact(chunk)
		if err == nil && fact != nil {
			err = r.State.Apply(fact)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// reassembleFact adds a piece of a fact. It returns the complete fact, or nil if more pieces follow.
func (r *Replica) reassembleFact(chunk []byte) (state.Fact, error) {
	if len(chunk) == 0 || chunk[0] != nonFinalChunkPrefix && chunk[0] != finalChunkPrefix {
		// Drop any pieces that a dead leader has left. Every term starts with an unsplit fact, so they never mix
		// with the next leader's pieces.
		r.incompleteFact = nil
		return state.DecodeFact(chunk)
	}
	r.incompleteFact = append(r.incompleteFact, chunk[1:]...)
	if chunk[0] == nonFinalChunkPrefix {
		return nil, nil
	}
	whole := r.incompleteFact
	r.incompleteFact = nil
	return state.DecodeFact(whole)
}
