// Package values supports incremental jobs that run a program once per record. It decides which records still need
// a run, and encodes their values for the job's batches. Package command determines which of a record's values the
// program gets.
package values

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

// Selection collects the input records for which the program has not yet run successfully. Each earlier run is
// matched with only one record, so the program runs twice for a value that occurs twice.
type Selection struct {
	// New has the selected records.
	New *bookmarkpb.NewValues
	// Seen counts all records passed to Add. Left counts the new records that were left out because the selection
	// was full.
	Seen, Left int64

	room        int // the remaining capacity, in bytes
	done, added []byte
	unmatched   map[hash]uint32 // for each hash, the number of earlier runs that no record has matched yet
	buffer      []byte
}

// NewSelection starts a selection that is limited to about maxBytes. The argument `hashes` identifies the earlier
// runs, and `failed` lists the ranges of them that failed. See KnownValues and KeptJob for the formats.
func NewSelection(hashes []byte, failed []int64, maxBytes int) *Selection {
	count := len(hashes) / hashBytes
	s := &Selection{
		New:       &bookmarkpb.NewValues{},
		room:      maxBytes,
		done:      make([]byte, 0, len(hashes)),
		unmatched: make(map[hash]uint32, count),
	}
	for i := range int64(count) {
		for len(failed) >= 2 && failed[1] <= i {
			failed = failed[2:]
		}
		if len(failed) < 2 || i < failed[0] {
			h := hash(hashes[i*hashBytes:])
			s.done = append(s.done, h[:]...)
			s.unmatched[h]++
		}
	}
	return s
}

// Add selects a record, unless an earlier run had the same key. A record with a nil key is always new.
func (s *Selection) Add(key []string, value func() processor.Value) error {
	s.Seen++
	switch h := s.hashOf(key); {
	case key != nil && s.unmatched[h] > 0:
		s.unmatched[h]--
	case s.room <= 0:
		s.Left++
	default:
		encoded, err := s.encode(value())
		s.New.Values = append(s.New.Values, encoded)
		s.added = append(s.added, h[:]...)
		s.room = s.room - len(encoded) - hashBytes
		return err
	}
	return nil
}

// Hashes returns the hashes of the selected records and of the earlier successful runs. The bookmark stores them
// as its next KnownValues.
func (s *Selection) Hashes() []byte { return slices.Concat(s.added, s.done) }

// Count returns how many hashes the result of Hashes contains.
func (s *Selection) Count() int { return (len(s.added) + len(s.done)) / hashBytes }

func (s *Selection) hashOf(key []string) hash {
	s.buffer = s.buffer[:0]
	for _, value := range key {
		s.buffer = append(binary.AppendUvarint(s.buffer, uint64(len(value))), value...)
	}
	sum := sha256.Sum256(s.buffer)
	return hash(sum[:])
}

func (s *Selection) encode(v processor.Value) ([]byte, error) {
	if paths := s.New.Paths; len(paths) == 0 || paths[len(paths)-1] != v.File {
		s.New.Paths = append(paths, v.File)
	}
	m := &bookmarkpb.Value{Record: v.Record, File: uint32(len(s.New.Paths) - 1), Offset: v.Offset, Number: v.Number, Fault: []byte(v.Fault)}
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
