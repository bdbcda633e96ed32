package python

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/processor/keystate"
)

// With the option `state_by`, the worker keeps a state for each key, as a pickle that only states.py decodes. A
// request carries the states of its records' keys, and its response contains the new state after each call. The worker
// saves these states only for the calls that it counts as finished. So a failed call, a timeout or a crash of the
// process changes no state, and a retry gets the same arguments as the first call.

// initKeyStates sets s.keyStates for a function with state. Only a stream's driver supplies states from earlier
// batches. Any other batch contains the whole input, so all keys expire at its end.
func (s *callSession) initKeyStates() {
	s.keyStates = s.attempt.KeyStates
	if s.keyStates != nil || !jobspec.HasKeyedState(s.options) {
		return
	}

	// Use only a third of the memory, because uncollected garbage doubles the real use.
	maxStateBytes := s.attempt.MemoryBytes / 3
	s.keyStates = keystate.New(func(bytes int64) bool { return maxStateBytes == 0 || bytes <= maxStateBytes })
	if s.options.GetStateTtl() != nil {
		s.keyStates.ExpireBefore = keystate.MaxTime
	}
}

// pickleKeyStates returns the last item of a request for a block's records up to end, or nil for a function without
// state. The item is a pair of lists: for each record the index of its state, and the states. For example, the keys a,
// b, a give ([0, 1, 0], [state of a, state of b]).
func (s *callSession) pickleKeyStates(b *recordBlock, end int) pickle {
	if s.keyStates == nil {
		return nil
	}
	keys := b.stateKeys[b.firstUnfinished:end]
	numbers := make(map[string]int, len(keys))
	records := pickle{opEmptyList, opMark}
	states := pickle{opEmptyList, opMark}
	for _, key := range keys {
		number, known := numbers[key]
		if !known {
			number = len(numbers)
			numbers[key] = number
			states = states.appendBytes(s.keyStates.Get(key))
		}
		records = records.appendInt(int64(number))
	}
	return slices.Concat(records, pickle{opAppends}, states, pickle{opAppends, opTuple2})
}

// saveKeyStates stores the new states after the block's next n calls. The argument saved is the content of a
// frameKeyStates, in which each state is preceded by its length.
func (s *callSession) saveKeyStates(b *recordBlock, n int, saved []byte) error {
	if s.keyStates == nil {
		return nil
	}
	const lengthBytes = 8
	for _, key := range b.stateKeys[b.firstUnfinished:][:n] {
		if len(saved) < lengthBytes || binary.LittleEndian.Uint64(saved) > uint64(len(saved)-lengthBytes) {
			return processor.Fatal("%s didn't return a state for each record", s.displayName)
		}
		end := lengthBytes + int(binary.LittleEndian.Uint64(saved))
		s.keyStates.Set(key, bytes.Clone(saved[lengthBytes:end]))
		saved = saved[end:]
	}
	if !s.keyStates.FitsInMemory(s.keyStates.MemoryBytes()) {
		return processor.Fatal("%v", s.keyStates.NewTooLargeError())
	}
	return nil
}

// expireKeys makes the last call for each expired key, with None as the record, and removes the key.
func (s *callSession) expireKeys() error {
	if s.keyStates == nil {
		return nil
	}

	// These calls read no input, so continue with a copy of the attempt that doesn't count them.
	s.attempt = new(*s.attempt)
	s.attempt.ReportRead = func(int64, int64) {}

	for keys := range slices.Chunk(s.keyStates.ExpiredKeys(), maxBlockRecords) {
		nones := newPickledRecords(nil, format.PositionedBatch{}, 0)
		for range keys {
			nones.data = nones.data.appendNone()
			nones.recordOffsets = append(nones.recordOffsets, len(nones.data))
			nones.lineRanges = append(nones.lineRanges, lineRange{offset: -1})
		}

		err := s.processBlock(&recordBlock{recordList: expiredKeyRecords{nones, keys}, stateKeys: keys})
		nones.release()
		if err != nil {
			return err
		}
		for _, key := range keys {
			s.keyStates.Set(key, nil)
		}
	}
	return nil
}

// expiredKeyRecords is a recordList with one None for each expired key.
type expiredKeyRecords struct {
	*pickledRecords
	keys []string
}

func (r expiredKeyRecords) toBadRecord(i int, reason string) *processor.BadRecord {
	return format.NewBadRecord("", -1, []byte("None, for the key "+r.keys[i]), reason)
}
