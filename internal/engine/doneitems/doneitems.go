// Package doneitems supports incremental jobs that run a program once per record. It decides which records still need
// an invocation, and encodes their values for the job's batches. Package command determines which of a record's values the
// program gets.
package doneitems

import (
	"crypto/sha256"
	"encoding/binary"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/internal/engine/processor"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
)

const hashBytes = 16

type hash [hashBytes]byte

// Selection collects the input records for which the program has not yet run successfully. Each earlier invocation is
// matched with only one record, so the program runs twice for a value that occurs twice.
type Selection struct {
	// Seen counts all records passed to Add or Match. Left counts the new records that were left out because the selection
	// was full.
	Seen, Left int64

	room         int             // the remaining capacity, in bytes
	done         []byte          // the hashes of the successful invocations
	fresh, again picked          // the selected records: new records, and records that have failed before
	paths        []string        // NewValues.paths
	failed       map[hash]uint32 // like unmatched, for the failed invocations
	unmatched    map[hash]uint32 // for each hash, the number of earlier invocations that no record has matched yet
	hasher       hasher
}

// picked is a list of records, with their hashes.
type picked struct {
	values [][]byte
	hashes []byte
}

// NewSelection starts a selection that is limited to about maxBytes. The argument `hashes` identifies the earlier
// invocations, and `failed` lists the ranges of them that failed. See KnownValues and KeptJob for the formats.
func NewSelection(hashes []byte, failed []int64, maxBytes int) *Selection {
	count := len(hashes) / hashBytes
	s := &Selection{
		failed:    map[hash]uint32{},
		room:      maxBytes,
		done:      make([]byte, 0, len(hashes)),
		unmatched: make(map[hash]uint32, count),
	}
	for i := range int64(count) {
		for len(failed) >= 2 && failed[1] <= i {
			failed = failed[2:]
		}
		if h := hash(hashes[i*hashBytes:]); len(failed) < 2 || i < failed[0] {
			s.done = append(s.done, h[:]...)
			s.unmatched[h]++
		} else {
			s.failed[h]++
		}
	}
	return s
}

// Add selects a record, unless an earlier invocation had the same key. A record with a nil key is always new.
func (s *Selection) Add(key []string, value func() processor.Value) error {
	if s.Match(key) {
		return nil
	}
	return s.Select(key, value)
}

// Match counts a record, and reports whether a successful invocation had its key. Each invocation matches only once.
func (s *Selection) Match(key []string) bool {
	s.Seen++
	return key != nil && take(s.unmatched, s.hasher.of(key))
}

// MatchFailed reports whether a record's key has failed in the last run. Each failure matches only once, here or in
// Select.
func (s *Selection) MatchFailed(key []string) bool {
	return key != nil && take(s.failed, s.hasher.of(key))
}

// take removes one occurrence of a hash, and reports whether there was one.
func take(counts map[hash]uint32, h hash) bool {
	if counts[h] == 0 {
		return false
	}
	counts[h]--
	return true
}

// Select selects a record, if there is room for it.
func (s *Selection) Select(key []string, value func() processor.Value) error {
	if s.room <= 0 {
		s.Left++
		return nil
	}
	h := s.hasher.of(key)
	to := &s.fresh
	if take(s.failed, h) {
		to = &s.again
	}
	encoded, err := s.encode(value())
	to.values = append(to.values, encoded)
	to.hashes = append(to.hashes, h[:]...)
	s.room = s.room - len(encoded) - hashBytes
	return err
}

// FailedUnseen returns the number of failed invocations whose records were not selected again.
func (s *Selection) FailedUnseen() (n int) {
	for _, count := range s.failed {
		n += int(count)
	}
	return n
}

// Selected returns the selected records, and how many of them have failed before. Such records come last.
func (s *Selection) Selected() (_ *bookmarkpb.NewValues, failedBefore int) {
	return &bookmarkpb.NewValues{Values: slices.Concat(s.fresh.values, s.again.values), Paths: s.paths}, len(s.again.values)
}

// Hashes returns the hashes of the selected records and of the earlier successful invocations. The bookmark stores them
// as its next KnownValues.
func (s *Selection) Hashes() []byte { return slices.Concat(s.fresh.hashes, s.again.hashes, s.done) }

// Count returns how many hashes the result of Hashes contains.
func (s *Selection) Count() int {
	return len(s.fresh.values) + len(s.again.values) + len(s.done)/hashBytes
}

// hasher hashes keys, and reuses its buffer.
type hasher struct{ buffer []byte }

func (h *hasher) of(key []string) hash {
	h.buffer = h.buffer[:0]
	for _, value := range key {
		h.buffer = append(binary.AppendUvarint(h.buffer, uint64(len(value))), value...)
	}
	sum := sha256.Sum256(h.buffer)
	return hash(sum[:])
}

func (s *Selection) encode(v processor.Value) ([]byte, error) {
	if len(s.paths) == 0 || s.paths[len(s.paths)-1] != v.File {
		s.paths = append(s.paths, v.File)
	}
	m := &bookmarkpb.Value{Record: v.Record, File: uint32(len(s.paths) - 1), Offset: v.Offset, Number: v.Number, Fault: []byte(v.Fault)}
	for _, value := range v.Columns {
		m.Columns = append(m.Columns, []byte(value))
	}
	if len(v.Whole) == 1 && !slices.Equal(v.Whole, v.Columns) {
		m.Whole = []byte(v.Whole[0])
	}
	return proto.Marshal(m)
}

// Decode returns the values at the positions [from, to).
func Decode(all *bookmarkpb.NewValues, from, to int64) ([]processor.Value, error) {
	if from < 0 || from >= to || to > int64(len(all.GetValues())) {
		return nil, processor.Fatal("the job has no values from %d to %d", from, to)
	}
	list := make([]processor.Value, 0, to-from)
	for _, encoded := range all.GetValues()[from:to] {
		m := &bookmarkpb.Value{}
		if proto.Unmarshal(encoded, m) != nil || int(m.GetFile()) >= len(all.GetPaths()) {
			return nil, processor.Fatal("the job's values are damaged: run its command again")
		}
		v := processor.Value{
			File:   all.GetPaths()[m.GetFile()],
			Offset: m.GetOffset(),
			Record: m.GetRecord(),
			Number: m.GetNumber(),
			Fault:  string(m.GetFault()),
		}
		for _, value := range m.GetColumns() {
			v.Columns = append(v.Columns, string(value))
		}
		v.Whole = v.Columns
		if m.Whole != nil {
			v.Whole = []string{string(m.GetWhole())}
		}
		list = append(list, v)
	}
	return list, nil
}
