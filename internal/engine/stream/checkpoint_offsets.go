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
	"github.com/millrace/millrace/internal/engine/stream/sources"
	"github.com/millrace/millrace/internal/engine/stream/watermark"
)

// windowClose records the input positions at which windows were closed. A driver that resumes from an earlier checkpoint
// closes the windows at the same positions, so that the same records count as late.
type windowClose struct {
	Epoch uint64
	// Positions holds the positions of the fragments that have advanced since the previous window close.
	Positions    sources.Positions
	ClosedBefore watermark.UnixMicros `json:"Ended"`
	// IsTableRefresh is true if this entry records a change of the table snapshots instead of a window close.
	IsTableRefresh bool `json:"NewTables,omitempty"`
}

// committedOffsets is the progress that a sink commits together with the results.
type committedOffsets struct {
	progress
	// WriterJobID is the ID of the job that wrote the results.
	WriterJobID string `json:"By"`
	// WindowCloses lists all window closes since the epoch with the number After.
	WindowCloses     []windowClose `json:"Ends"`
	ClosesAfterEpoch uint64        `json:"After"`
	// HasPendingGroups is true if some groups have changes that the committed results don't include yet.
	HasPendingGroups bool `json:"Pending,omitempty"`
}

// encodeOffsets encodes the offsets for the next commit.
func (d *driver) encodeOffsets() ([]byte, error) {
	offsets := committedOffsets{progress: d.progress, WriterJobID: d.job.GetJobId(), WindowCloses: d.closeHistory, ClosesAfterEpoch: d.olderCheckpointEpoch}
	offsets.HasPendingGroups = d.state != nil && d.state.hasPendingGroups
	offsets.CheckpointID = ""
	offsets.SavedWatermarks = nil
	offsets.FileDeletedAt = nil
	offsets.Tables = nil
	offsets.SinkState = nil
	offsets.KnownFiles = d.inputBuffer.KnownFilesFor(d.Positions)
	return d.offsetsEncoder.encode(offsets)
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

// maxUnsplitOffsetsBytes is the maximum size in bytes of offsets that are written whole with each commit. Larger ones are split;
// see offsetsEncoder.
const maxUnsplitOffsetsBytes = 16 << 10

// offsetsEncoder splits large committed offsets into a base and a head. The base has earlier offsets, and the head has the
// changes since then. Sinks don't rewrite an unchanged base, so input files that haven't changed add nothing to a
// commit.
type offsetsEncoder struct {
	baseJSON            []byte
	baseChecksum        uint32                       // the checksum of the base
	baseEpoch           uint64                       // the epoch in the base
	basePositions       sources.Positions            // the positions in the base
	baseFiles           map[string]sources.KnownFile // the known files in the base
	deltaBytesSinceBase int                          // the total size of the heads written since the base
}

// encode returns the bytes of the committed offsets. It starts a new base once the heads written since the last base add up to
// more than the base's size.
func (e *offsetsEncoder) encode(offsets committedOffsets) ([]byte, error) {
	if e.deltaBytesSinceBase < len(e.baseJSON) {
		if head, err := e.encodeDelta(offsets); err != nil || len(head) <= sink.MaxOffsetsHeadBytes {
			return sink.JoinOffsets(head, e.baseJSON), err
		}
	}
	whole, err := json.Marshal(offsets)
	if err != nil || len(whole) <= maxUnsplitOffsetsBytes {
		*e = offsetsEncoder{}
		return addChecksum(whole, 0), err
	}
	*e = offsetsEncoder{baseJSON: whole, baseChecksum: crc32.ChecksumIEEE(whole), baseEpoch: offsets.Epoch, basePositions: maps.Clone(offsets.Positions), baseFiles: offsets.Files}
	head, err := e.encodeDelta(offsets)
	return sink.JoinOffsets(head, e.baseJSON), err
}

func (e *offsetsEncoder) encodeDelta(offsets committedOffsets) ([]byte, error) {
	offsets.Positions = changedEntries(e.basePositions, offsets.Positions)
	offsets.Files = changedEntries(e.baseFiles, offsets.Files)
	offsets.WindowCloses = closesAfterEpoch(offsets.WindowCloses, e.baseEpoch)
	head, err := json.Marshal(offsets)
	head = addChecksum(head, e.baseChecksum)
	e.deltaBytesSinceBase += len(head)
	return head, err
}

// decodeOffsets reverses encode. The result may still list files that were forgotten after the base was written.
func decodeOffsets(data []byte) (*committedOffsets, error) {
	head, rest, err := verifyChecksum(data)
	if err != nil {
		return nil, err
	}
	offsets := &committedOffsets{}
	if len(rest) == 0 {
		return offsets, json.Unmarshal(head, offsets)
	}
	var base committedOffsets
	if err := json.Unmarshal(rest, &base); err != nil {
		return nil, err
	}
	if err := json.Unmarshal(head, offsets); err != nil {
		return nil, err
	}
	offsets.Positions = mergeChangedEntries(base.Positions, offsets.Positions)
	offsets.Files = mergeChangedEntries(base.Files, offsets.Files)
	offsets.WindowCloses = closesAfterEpoch(slices.Concat(base.WindowCloses, offsets.WindowCloses), offsets.ClosesAfterEpoch)
	return offsets, nil
}

func closesAfterEpoch(closes []windowClose, epoch uint64) []windowClose {
	for len(closes) > 0 && closes[0].Epoch <= epoch {
		closes = closes[1:]
	}
	return closes
}

func changedEntries[V comparable](base, current map[string]V) map[string]V {
	changed := map[string]V{}
	for fragment, value := range current {
		if before, known := base[fragment]; !known || value != before {
			changed[fragment] = value
		}
	}
	return changed
}

// mergeChangedEntries applies the result of changedEntries to base, and returns the updated map. It may modify base.
func mergeChangedEntries[V any](base, changed map[string]V) map[string]V {
	if base == nil {
		return changed
	}
	maps.Copy(base, changed)
	return base
}
