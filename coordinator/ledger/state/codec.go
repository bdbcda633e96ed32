package state

import (
	"bytes"
	"fmt"
	"hash/fnv"
	"reflect"

	"github.com/vmihailenco/msgpack/v5"
)

// kinds lists the facts by their numbers in the log. Add new ones at the end.
var kinds = []Fact{
	1: &TermBegan{}, &WorkerJoined{}, &WorkerForgotten{}, &CordonSet{}, &JobAdded{}, &PauseSet{}, &HandedOut{}, &RangeDone{},
	&RangeFailed{}, &RangePacked{}, &ResultRead{}, &JobEnded{}, &JobForgotten{}, &KeysDropped{}, &FilesUploaded{}, &fragmentIndexed{},
	&RangeSplit{}, &LettersDropped{}, &JobReopened{}, &BanSet{}, &JobRestarted{},
}

var numbers = func() map[reflect.Type]byte {
	m := make(map[reflect.Type]byte, len(kinds))
	for i, f := range kinds[1:] {
		m[reflect.TypeOf(f)] = byte(i + 1)
	}
	return m
}()

// usualFact is a buffer size in bytes that fits most facts.
const usualFact = 128

// Encode returns a fact's stored form: its kind's number, then its fields by name. Other versions
// may add fields.
func Encode(f Fact) ([]byte, error) {
	number := numbers[reflect.TypeOf(f)]
	if done, ok := f.(*RangeDone); ok {
		return done.appendTo(append(make([]byte, 0, usualFact), number))
	}
	b := bytes.NewBuffer([]byte{number})
	err := encode(b, f)
	return b.Bytes(), err
}

// Decode undoes Encode.
func Decode(b []byte) (Fact, error) {
	if len(b) == 0 || b[0] == 0 || int(b[0]) >= len(kinds) {
		return nil, fmt.Errorf("a fact of a kind that this version does not know: %.1x", b)
	}
	f := reflect.New(reflect.TypeOf(kinds[b[0]]).Elem()).Interface().(Fact)
	if err := msgpack.Unmarshal(b[1:], f); err != nil {
		return nil, fmt.Errorf("a %T that can't be read: %w", f, err)
	}
	return f, nil
}

func encode(b *bytes.Buffer, v any) error {
	e := msgpack.GetEncoder()
	defer msgpack.PutEncoder(e)
	e.Reset(b)
	e.SetOmitEmpty(true)
	e.UseCompactInts(true)
	return e.Encode(v)
}

// stageList is a job's stages. Snapshots wrap it in a list of one "epoch", which older
// versions expect.
type stageList []*Stage

type storedStages [1]struct{ Stages []*Stage }

// EncodeMsgpack implements [msgpack.CustomEncoder].
func (s stageList) EncodeMsgpack(e *msgpack.Encoder) error { return e.Encode(storedStages{{s}}) }

// DecodeMsgpack implements [msgpack.CustomDecoder].
func (s *stageList) DecodeMsgpack(d *msgpack.Decoder) error {
	var stored storedStages
	err := d.Decode(&stored)
	*s = stored[0].Stages
	return err
}

// Snapshot encodes the whole state. Equal states give equal bytes.
func (s *State) Snapshot() ([]byte, error) {
	var b bytes.Buffer
	err := encode(&b, s)
	return b.Bytes(), err
}

// Restore undoes Snapshot. An empty snapshot gives a new state.
func Restore(snapshot []byte) (*State, error) {
	s := New()
	if len(snapshot) == 0 {
		return s, nil
	}
	if err := msgpack.Unmarshal(snapshot, s); err != nil {
		return nil, fmt.Errorf("a snapshot that can't be read: %w", err)
	}
	for _, j := range s.Jobs {
		s.jobs[j.ID] = j
	}
	for _, k := range s.Keys {
		if j := s.jobs[k.Job]; j != nil { // older versions didn't store the user
			k.User = j.Settings.User
		}
		s.keys[keyOf{k.User, k.Name}] = k
	}
	return s, nil
}

// Sum returns the hash of the job's submission.
func (f *JobAdded) Sum() uint64 {
	if o := f.Settings.Overflow; o != nil {
		return o.Submission
	}
	return Sum(f.Spec, f.Uploads, f.PlanOnly)
}

// Sum is a hash that distinguishes submissions with the same key.
func Sum(spec, uploads []byte, planOnly bool) uint64 {
	h := fnv.New64a()
	h.Write(spec)    //nolint:errcheck // it has no errors
	h.Write(uploads) //nolint:errcheck
	if planOnly {
		h.Write([]byte{1}) //nolint:errcheck
	}
	return h.Sum64()
}
