package dispatch

import (
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log/consensus"
)

// The fact for a plan with very many files can exceed consensus.MaxFact. Such a fact is logged in pieces. Each
// piece starts with one of these bytes, and an unsplit fact never does.
const (
	morePieces = 0
	lastPiece  = 255
)

// encode encodes facts for the log, and splits the large ones.
func encode(facts []state.Fact) [][]byte {
	const most = consensus.MaxFact
	list := make([][]byte, 0, len(facts))
	for _, f := range facts {
		b := state.EncodeFact(f)
		if len(b) > most {
			for ; len(b) >= most; b = b[most-1:] {
				list = append(list, append([]byte{morePieces}, b[:most-1]...))
			}
			b = append([]byte{lastPiece}, b...)
		}
		list = append(list, b)
	}
	return list
}

// Replica rebuilds the ledger's state from the log.
type Replica struct {
	// State is the result of all facts so far.
	State *state.State

	partial []byte // the pieces of an incomplete fact
}

// Restore replaces the replica's state with the state in a snapshot.
func (r *Replica) Restore(snapshot []byte) (err error) {
	r.partial = nil
	r.State, err = state.FromSnapshot(snapshot)
	return err
}

// Apply applies the facts of one log entry.
func (r *Replica) Apply(facts consensus.Facts) error {
	for _, piece := range facts {
		fact, err := r.join(piece)
		if err == nil && fact != nil {
			err = r.State.Apply(fact)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// join adds a piece of a fact. It returns the complete fact, or nil if more pieces follow.
func (r *Replica) join(piece []byte) (state.Fact, error) {
	if len(piece) == 0 || piece[0] != morePieces && piece[0] != lastPiece {
		// Drop any pieces that a dead leader has left. Every term starts with an unsplit fact, so they never mix
		// with the next leader's pieces.
		r.partial = nil
		return state.DecodeFact(piece)
	}
	r.partial = append(r.partial, piece[1:]...)
	if piece[0] == morePieces {
		return nil, nil
	}
	whole := r.partial
	r.partial = nil
	return state.DecodeFact(whole)
}
