package coordinator

import (
	"fmt"

	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/coordinator/log"
)

// The plan of very many files is longer than a fact of the log may be. Such facts
// are written in pieces, which begin with bytes that no fact begins with.
const (
	more = 0   // others follow
	last = 255 // the fact is whole
)

// pieces encodes facts for the log.
func pieces(facts []state.Fact) ([][]byte, error) {
	list := make([][]byte, 0, len(facts))
	for _, f := range facts {
		b, err := state.Encode(f)
		if err != nil {
			return nil, fmt.Errorf("encode a %T: %w", f, err)
		}
		list = append(list, cutFact(b, log.MaxFact)...)
	}
	return list, nil
}

func cutFact(b []byte, most int) (list [][]byte) {
	if len(b) <= most {
		return [][]byte{b}
	}
	for len(b) >= most {
		list = append(list, append([]byte{more}, b[:most-1]...))
		b = b[most-1:]
	}
	return append(list, append([]byte{last}, b...))
}

// follower is the ledger's state as the log tells it.
type follower struct {
	state *state.State
	begun []byte // pieces of a fact that is not whole yet
}

// restore begins anew with a snapshot.
func (f *follower) restore(snapshot []byte) (err error) {
	f.begun = nil
	f.state, err = state.Restore(snapshot)
	return err
}

// apply follows the facts of a leader.
func (f *follower) apply(facts log.Facts) error {
	for _, piece := range facts {
		fact, err := f.join(piece)
		if err == nil && fact != nil {
			err = f.state.Apply(fact)
		}
		if err != nil {
			return err
		}
	}
	return nil
}

// join returns the fact that a piece ends, nil while there are more to come.
func (f *follower) join(piece []byte) (state.Fact, error) {
	if len(piece) == 0 || piece[0] != more && piece[0] != last {
		f.begun = nil // left by a leader that died; every term starts with a small fact
		return state.Decode(piece)
	}
	f.begun = append(f.begun, piece[1:]...)
	if piece[0] == more {
		return nil, nil
	}
	whole := f.begun
	f.begun = nil
	return state.Decode(whole)
}
