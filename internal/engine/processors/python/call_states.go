package python

import (
	"bytes"
	"encoding/binary"
	"slices"

	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/keystate"
	"github.com/millrace/millrace/internal/engine/processor"
)

// With the option `state_by`, the worker keeps a state for each key, as a pickle that only states.py decodes. A
// request carries the states of its records' keys, and its answer has the new state after each call. The worker takes
// these states only for the calls that it counts as finished. So a failed call, a timeout or a crash of the process
// changes no state, and a retry gets the same arguments as the first call.

// openStates gives the batch its states. Only a stream's driver brings states from earlier batches. Any other batch
// has all of the input, so all keys expire at its end.
func (t *talk) openStates() {
	t.states = t.attempt.States
	if t.states != nil || !jobspec.HasState(t.options) {
		return
	}
	// Use only a share of the memory, because uncollected garbage doubles the real use.
	most := t.attempt.MemoryBytes / 3
	t.states = keystate.New(func(bytes int64) bool { return most == 0 || bytes <= most })
	if t.options.GetStateTtl() != nil {
		t.states.ExpireBefore = keystate.Forever
	}
}

// statesFor returns the last item of a request for a block's records up to index `end`; see states.py. It returns nil
// for a function without state.
func (t *talk) statesFor(b *block, end int) pickle {
	if t.states == nil {
		return nil
	}
	keys := b.keys[b.next:end]
	numbers := make(map[string]int, len(keys))
	records := pickle{']', '('}
	states := pickle{']', '('}
	for _, key := range keys {
		number, known := numbers[key]
		if !known {
			number = len(numbers)
			numbers[key] = number
			states = states.bytes(t.states.Get(key))
		}
		records = records.integer(int64(number))
	}
	return slices.Concat(records, pickle{'e'}, states, pickle{'e', 0x86})
}

// keepStates takes the new states after the block's next n calls from the content of a frame S.
func (t *talk) keepStates(b *block, n int, saved []byte) error {
	if t.states == nil {
		return nil
	}
	const lengthBytes = 8
	for _, key := range b.keys[b.next:][:n] {
		if len(saved) < lengthBytes || binary.LittleEndian.Uint64(saved) > uint64(len(saved)-lengthBytes) {
			return processor.Fatal("%s didn't return a state for each record", t.called)
		}
		end := lengthBytes + int(binary.LittleEndian.Uint64(saved))
		t.states.Set(key, bytes.Clone(saved[lengthBytes:end]))
		saved = saved[end:]
	}
	if !t.states.Fits(t.states.Bytes()) {
		return processor.Fatal("%v", t.states.TooLarge())
	}
	return nil
}

// expire makes the last call for each expired key, with None as the record, and removes the key.
func (t *talk) expire() error {
	if t.states == nil {
		return nil
	}
	t.attempt = new(*t.attempt)
	t.attempt.Read = func(int64, int64) {} // these calls read no input
	for keys := range slices.Chunk(t.states.Expired(), blockRecords) {
		nones := newPickled(nil, format.Rows{}, 0)
		for range keys {
			nones.data = nones.data.none()
			nones.starts = append(nones.starts, len(nones.data))
			nones.lines = append(nones.lines, line{offset: -1})
		}
		err := t.callBlock(&block{records: lastCalls{nones, keys}, keys: keys})
		nones.release()
		if err != nil {
			return err
		}
		for _, key := range keys {
			t.states.Set(key, nil)
		}
	}
	return nil
}

// lastCalls are the records None, one for each expired key.
type lastCalls struct {
	*pickled
	keys []string
}

func (l lastCalls) bad(i int, reason string) *processor.BadRecord {
	return format.NewBadRecord("", -1, []byte("None, for the key "+l.keys[i]), reason)
}
