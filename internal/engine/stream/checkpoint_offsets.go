package stream

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"hash/crc32"
	"maps"
	"slices"

	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/stream/clock"
	"github.com/millrace/millrace/internal/engine/stream/sources"
)

// end records the input positions at which windows were closed. A driver that resumes from an earlier checkpoint
// closes the windows at the same positions, so that the same records count as late.
type end struct {
	Epoch uint64
	// Positions holds the positions of the fragments that have advanced since the previous window close.
	Positions sources.Positions
	Ended     clock.Micros `json:"Ended"`
	// NewTables is true if this entry records a change of the table snapshots instead of a window close.
	NewTables bool `json:"NewTables,omitempty"`
}

// committedOffsets is the progress that a sink commits together with the results.
type committedOffsets struct {
	progress
	// By is the ID of the job that wrote the results.
	By string `json:"By"`
	// Ends lists all window closes since the epoch with the number After.
	Ends  []end  `json:"Ends"`
	After uint64 `json:"After"`
	// Pending is true if some groups have changes that the committed results don't include yet.
	Pending bool `json:"Pending,omitempty"`
}

// encodeOffsets encodes the offsets for the next commit.
func (d *driver) encodeOffsets() ([]byte, error) {
	m := committedOffsets{progress: d.progress, By: d.job.GetJobId(), Ends: d.ends, After: d.since}
	m.Pending = d.kept != nil && d.kept.pending
	m.Name = ""
	m.Clock = nil
	m.Missing = nil
	m.Tables = nil
	m.Sink = nil
	m.Known = d.buffer.Known(d.Positions)
	return d.offsets.encode(m)
}

// addChecksum wraps the head of the committed offsets in JSON, together with the CRC-32 of the base and the head. The argument baseSum
// is the CRC-32 of the base, or 0 if there is no base.
func addChecksum(head []byte, baseSum uint32) []byte {
	return fmt.Appendf(nil, `{"Sum":%d,"Head":%s}`, crc32.Update(baseSum, crc32.IEEETable, head), head)
}

// verifyChecksum verifies the checksum of the committed offsets, and returns their parts.
func verifyChecksum(data []byte) (head, base []byte, _ error) {
	head, base = sink.SplitOffsets(data)
	var s struct{ Head json.RawMessage }
	if json.Unmarshal(head, &s) != nil || !bytes.Equal(head, addChecksum(s.Head, crc32.ChecksumIEEE(base))) {
		return nil, nil, errors.New("it is damaged: it doesn't match its checksum")
	}
	return s.Head, base, nil
}

// smallOffsets is the maximum size in bytes of offsets that are written whole with each commit. Larger ones are split;
// see offsetsEncoder.
const smallOffsets = 16 << 10

// offsetsEncoder splits large committed offsets into a base and a head. The base has earlier offsets, and the head has the
// changes since then. Sinks don't rewrite an unchanged base, so input files that haven't changed add nothing to a
// commit.
type offsetsEncoder struct {
	base      []byte
	sum       uint32                       // the checksum of the base
	epoch     uint64                       // the epoch in the base
	positions sources.Positions            // the positions in the base
	files     map[string]sources.KnownFile // the known files in the base
	written   int                          // the total size of the heads written since the base
}

// encode returns the bytes of the committed offsets. It starts a new base once the heads written since the last base add up to
// more than the base's size.
func (e *offsetsEncoder) encode(m committedOffsets) ([]byte, error) {
	if e.written < len(e.base) {
		if head, err := e.head(m); err != nil || len(head) <= sink.MaxHeadBytes {
			return sink.JoinOffsets(head, e.base), err
		}
	}
	whole, err := json.Marshal(m)
	if err != nil || len(whole) <= smallOffsets {
		*e = offsetsEncoder{}
		return addChecksum(whole, 0), err
	}
	*e = offsetsEncoder{base: whole, sum: crc32.ChecksumIEEE(whole), epoch: m.Epoch, positions: maps.Clone(m.Positions), files: m.Files}
	head, err := e.head(m)
	return sink.JoinOffsets(head, e.base), err
}

func (e *offsetsEncoder) head(m committedOffsets) ([]byte, error) {
	m.Positions = changedSince(e.positions, m.Positions)
	m.Files = changedSince(e.files, m.Files)
	m.Ends = endsAfter(m.Ends, e.epoch)
	head, err := json.Marshal(m)
	head = addChecksum(head, e.sum)
	e.written += len(head)
	return head, err
}

// decodeOffsets reverses encode. The result may still list files that were forgotten after the base was written.
func decodeOffsets(data []byte) (*committedOffsets, error) {
	head, rest, err := verifyChecksum(data)
	if err != nil {
		return nil, err
	}
	m := &committedOffsets{}
	if len(rest) == 0 {
		return m, json.Unmarshal(head, m)
	}
	var base committedOffsets
	if err := json.Unmarshal(rest, &base); err != nil {
		return nil, err
	}
	if err := json.Unmarshal(head, m); err != nil {
		return nil, err
	}
	m.Positions = withChanges(base.Positions, m.Positions)
	m.Files = withChanges(base.Files, m.Files)
	m.Ends = endsAfter(slices.Concat(base.Ends, m.Ends), m.After)
	return m, nil
}

func endsAfter(ends []end, epoch uint64) []end {
	for len(ends) > 0 && ends[0].Epoch <= epoch {
		ends = ends[1:]
	}
	return ends
}

func changedSince[V comparable](base, now map[string]V) map[string]V {
	changed := map[string]V{}
	for fragment, value := range now {
		if before, known := base[fragment]; !known || value != before {
			changed[fragment] = value
		}
	}
	return changed
}

// withChanges applies the result of changedSince to base, and returns the updated map. It may modify base.
func withChanges[V any](base, changed map[string]V) map[string]V {
	if base == nil {
		return changed
	}
	maps.Copy(base, changed)
	return base
}
