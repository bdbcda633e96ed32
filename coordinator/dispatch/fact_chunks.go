package dispatch

import (
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
)

// The fact for a plan with very many files can exceed consensus.MaxFactBytes. Such a fact is logged in chunks. Each
// chunk starts with one of these bytes, and an unsplit fact never does.
const (
	nonFinalChunkPrefix = 0
	finalChunkPrefix    = 255
)

// encodeFacts encodes facts for the log, and splits the large ones.
func encodeFacts(facts []state.Fact) [][]byte {
	const maxBytes = consensus.MaxFactBytes
	const maxPayloadBytes = maxBytes - 1 // the prefix takes one byte

	chunks := make([][]byte, 0, len(facts))
	for _, f := range facts {
		encoded := state.EncodeFact(f)
		if len(encoded) <= maxBytes {
			chunks = append(chunks, encoded)
			continue
		}

		for len(encoded) > maxPayloadBytes {
			chunks = append(chunks, append([]byte{nonFinalChunkPrefix}, encoded[:maxPayloadBytes]...))
			encoded = encoded[maxPayloadBytes:]
		}
		chunks = append(chunks, append([]byte{finalChunkPrefix}, encoded...))
	}
	return chunks
}

// Replica rebuilds the ledger's state from the log.
type Replica struct {
	// State is the result of all facts so far.
	State *state.State

	incompleteFact []byte // the chunks of an incomplete fact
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
		encoded, isComplete := r.addChunk(chunk)
		if !isComplete {
			continue
		}

		fact, err := state.DecodeFact(encoded)
		if err != nil {
			return err
		}
		if err := r.State.Apply(fact); err != nil {
			return err
		}
	}
	return nil
}

// addChunk consumes an unsplit fact or one chunk of a fact. It returns the encoded fact once that is complete.
func (r *Replica) addChunk(chunk []byte) (encoded []byte, isComplete bool) {
	isSplit := len(chunk) > 0 && (chunk[0] == nonFinalChunkPrefix || chunk[0] == finalChunkPrefix)
	if !isSplit {
		// Drop any chunks that a dead leader has left. Every term starts with an unsplit fact, so they never mix with
		// the next leader's chunks.
		r.incompleteFact = nil
		return chunk, true
	}

	r.incompleteFact = append(r.incompleteFact, chunk[1:]...)
	if chunk[0] == nonFinalChunkPrefix {
		return nil, false
	}
	encoded = r.incompleteFact
	r.incompleteFact = nil
	return encoded, true
}
