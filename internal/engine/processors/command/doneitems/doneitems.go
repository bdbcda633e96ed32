// Package doneitems supports incremental jobs that run a program once per record. It decides which records still need
// an invocation, and encodes their values for the job's batches. Package command determines which of a record's values
// the program gets.
//
// A record is identified by the hash of its key, which consists of the values that reach the program. The job's
// bookmark stores one hash for each earlier invocation. For example, if earlier runs have succeeded for a and b, and
// the input is now a, a, b and c, the selection contains the second a, and c.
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

type keyHash [hashBytes]byte

// Selection collects the input records for which the program has not yet run successfully. Each earlier invocation is
// matched with only one record, so the program runs twice for a value that occurs twice.
type Selection struct {
	// SeenRecords counts all records passed to SelectUnlessDone or ConsumeSuccess. DeferredRecords counts the new
	// records that were left out because the selection was full.
	SeenRecords, DeferredRecords int64

	remainingBytes             int                // the remaining capacity, in bytes
	succeededHashes            []byte             // the hashes of the successful invocations
	newRecords, retriedRecords recordList         // the selected records: new records, and records that have failed before
	filePaths                  []string           // NewValues.paths
	unmatchedFailures          map[keyHash]uint32 // like unmatchedSuccesses, for the failed invocations
	unmatchedSuccesses         map[keyHash]uint32 // for each hash, the number of earlier invocations that no record has matched yet
	hasher                     keyHasher
}

// recordList is a list of records, with their hashes.
type recordList struct {
	encodedValues [][]byte
	keyHashes     []byte
}

// NewSelection starts a selection that is limited to about maxBytes. The argument `hashes` identifies the earlier
// invocations, and `failed` lists the ranges of them that failed. See KnownValues and KeptJob for the formats.
func NewSelection(hashes []byte, failed []int64, maxBytes int) *Selection {
	count := len(hashes) / hashBytes
	s := &Selection{
		unmatchedFailures:  map[keyHash]uint32{},
		remainingBytes:     maxBytes,
		succeededHashes:    make([]byte, 0, len(hashes)),
		unmatchedSuccesses: make(map[keyHash]uint32, count),
	}

	for i := range int64(count) {
		// failed is a sorted list of [from, to) pairs. Drop the ranges that end before this invocation.
		for len(failed) >= 2 && failed[1] <= i {
			failed = failed[2:]
		}
		hasFailed := len(failed) >= 2 && i >= failed[0]
		if h := keyHash(hashes[i*hashBytes:]); !hasFailed {
			s.succeededHashes = append(s.succeededHashes, h[:]...)
			s.unmatchedSuccesses[h]++
		} else {
			s.unmatchedFailures[h]++
		}
	}
	return s
}

// SelectUnlessDone selects a record, unless an earlier invocation had the same key. A record with a nil key is always
// new.
func (s *Selection) SelectUnlessDone(key []string, value func() processor.InvocationInput) error {
	if s.ConsumeSuccess(key) {
		return nil
	}
	return s.Select(key, value)
}

// ConsumeSuccess counts a record, and reports whether a successful invocation had its key. Each invocation matches only
// once.
func (s *Selection) ConsumeSuccess(key []string) bool {
	s.SeenRecords++
	return key != nil && decrementIfPresent(s.unmatchedSuccesses, s.hasher.hashKey(key))
}

// ConsumeFailure reports whether a record's key has failed in the last run. Each failure matches only once, here or in
// Select.
func (s *Selection) ConsumeFailure(key []string) bool {
	return key != nil && decrementIfPresent(s.unmatchedFailures, s.hasher.hashKey(key))
}

// decrementIfPresent removes one occurrence of a hash, and reports whether there was one.
func decrementIfPresent(counts map[keyHash]uint32, h keyHash) bool {
	if counts[h] == 0 {
		return false
	}
	counts[h]--
	return true
}

// Select selects a record, or counts it as deferred if the selection is full.
func (s *Selection) Select(key []string, value func() processor.InvocationInput) error {
	if s.remainingBytes <= 0 {
		s.DeferredRecords++
		return nil
	}

	h := s.hasher.hashKey(key)
	to := &s.newRecords
	if decrementIfPresent(s.unmatchedFailures, h) {
		to = &s.retriedRecords
	}

	encoded, err := s.encodeValue(value())
	to.encodedValues = append(to.encodedValues, encoded)
	to.keyHashes = append(to.keyHashes, h[:]...)
	s.remainingBytes = s.remainingBytes - len(encoded) - hashBytes
	return err
}

// UnmatchedFailureCount returns the number of failed invocations whose records were not selected again.
func (s *Selection) UnmatchedFailureCount() (n int) {
	for _, count := range s.unmatchedFailures {
		n += int(count)
	}
	return n
}

// SelectedValues returns the selected records, and how many of them have failed before. Such records come last.
func (s *Selection) SelectedValues() (_ *bookmarkpb.NewValues, failedBefore int) {
	values := slices.Concat(s.newRecords.encodedValues, s.retriedRecords.encodedValues)
	return &bookmarkpb.NewValues{Values: values, Paths: s.filePaths}, len(s.retriedRecords.encodedValues)
}

// BookmarkHashes returns the hashes of the selected records and of the earlier successful invocations. The bookmark
// stores them as its next KnownValues.
func (s *Selection) BookmarkHashes() []byte {
	return slices.Concat(s.newRecords.keyHashes, s.retriedRecords.keyHashes, s.succeededHashes)
}

// HashCount returns how many hashes the result of BookmarkHashes contains.
func (s *Selection) HashCount() int {
	return len(s.newRecords.encodedValues) + len(s.retriedRecords.encodedValues) + len(s.succeededHashes)/hashBytes
}

// keyHasher hashes keys, and reuses its buffer.
type keyHasher struct{ buffer []byte }

// hashKey prefixes each value with its length, so that ("ab", "c") and ("a", "bc") have different hashes.
func (h *keyHasher) hashKey(key []string) keyHash {
	h.buffer = h.buffer[:0]
	for _, value := range key {
		h.buffer = append(binary.AppendUvarint(h.buffer, uint64(len(value))), value...)
	}
	sum := sha256.Sum256(h.buffer)
	return keyHash(sum[:])
}

// encodeValue encodes a record for DecodeValues. Consecutive records from one file share an entry of filePaths, and the
// whole record is stored only if it differs from the columns.
func (s *Selection) encodeValue(v processor.InvocationInput) ([]byte, error) {
	if len(s.filePaths) == 0 || s.filePaths[len(s.filePaths)-1] != v.File {
		s.filePaths = append(s.filePaths, v.File)
	}

	m := &bookmarkpb.Value{
		Record: v.Record,
		File:   uint32(len(s.filePaths) - 1),
		Offset: v.Offset,
		Number: v.SequenceNumber,
		Fault:  []byte(v.InvalidReason),
	}
	for _, value := range v.ColumnValues {
		m.Columns = append(m.Columns, []byte(value))
	}
	if len(v.WholeRecordValues) == 1 && !slices.Equal(v.WholeRecordValues, v.ColumnValues) {
		m.Whole = []byte(v.WholeRecordValues[0])
	}
	return proto.Marshal(m)
}

// DecodeValues returns the values at the positions [from, to).
func DecodeValues(all *bookmarkpb.NewValues, from, to int64) ([]processor.InvocationInput, error) {
	if from < 0 || from >= to || to > int64(len(all.GetValues())) {
		return nil, processor.Fatal("the job has no values from %d to %d", from, to)
	}

	list := make([]processor.InvocationInput, 0, to-from)
	for _, encoded := range all.GetValues()[from:to] {
		m := &bookmarkpb.Value{}
		if proto.Unmarshal(encoded, m) != nil || int(m.GetFile()) >= len(all.GetPaths()) {
			return nil, processor.Fatal("the job's values are damaged: run its command again")
		}

		v := processor.InvocationInput{
			File:           all.GetPaths()[m.GetFile()],
			Offset:         m.GetOffset(),
			Record:         m.GetRecord(),
			SequenceNumber: m.GetNumber(),
			InvalidReason:  string(m.GetFault()),
		}
		for _, value := range m.GetColumns() {
			v.ColumnValues = append(v.ColumnValues, string(value))
		}
		v.WholeRecordValues = v.ColumnValues
		if m.Whole != nil {
			v.WholeRecordValues = []string{string(m.GetWhole())}
		}
		list = append(list, v)
	}
	return list, nil
}
