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

// This file encodes the committed offsets: the progress that a sink stores atomically with each commit, and from which
// a new driver learns which results are already written.
//
// The offsets have an entry for each input file, so rewriting them whole would make commits slow for a stream over
// thousands of files. Large offsets are therefore split into a base, which is a complete earlier version, and a head
// with the changes since that base. Sinks don't rewrite an unchanged base. Small offsets consist of a head alone. The
// head carries a checksum of both.

// windowClose records the input positions at which windows were closed. A driver that resumes from an earlier
// checkpoint closes the windows at the same positions, so that the same records count as late.
type windowClose struct {
	Epoch uint64
	// Positions holds the positions of the fragments that have advanced since the previous window close.
	Positions    sources.Positions
	ClosedBefore watermark.UnixMicros `json:"Ended"`
	// IsTableRefresh is true if this entry records a change of the table snapshots instead of a window close.
	IsTableRefresh bool `json:"NewTables,omitempty"`
	// EndsLenientInput is true if this entry records where a driver without progress.ReadsExactly stopped.
	EndsLenientInput bool `json:"Lenient,omitempty"`
}

// committedOffsets is the progress that a sink commits together with the results.
type committedOffsets struct {
	progress
	// WriterJobID is the ID of the job that wrote the results.
	WriterJobID string `json:"By"`
	// WindowCloses lists all window closes after the epoch ClosesAfterEpoch.
	WindowCloses     []windowClose `json:"Ends"`
	ClosesAfterEpoch uint64        `json:"After"`
	// HasPendingGroups is true if some groups have changes that the committed results don't include yet.
	HasPendingGroups bool `json:"Pending,omitempty"`
	// UnsavedDeadLetters is written only by version 0.1, which had no log of dead letters. It counts the bad records
	// between the checkpoint and these offsets.
	UnsavedDeadLetters int64 `json:",omitempty"`
}

// encodeOffsets encodes the offsets for the next commit. It leaves out the fields that only a checkpoint needs.
func (d *driver) encodeOffsets() ([]byte, error) {
	offsets := committedOffsets{
		progress: d.progress, WriterJobID: d.job.GetJobId(), WindowCloses: d.closeHistory, ClosesAfterEpoch: d.olderCheckpointEpoch,
	}
	offsets.HasPendingGroups = d.state != nil && d.state.hasPendingGroups
	offsets.LatestDeadLetters = d.deadLetterLog.latest
	offsets.ReadsExactly = true
	offsets.CheckpointID = ""
	offsets.SavedWatermarks = nil
	offsets.FileDeletedAt = nil
	offsets.Tables = nil
	offsets.SinkState = nil
	offsets.KnownFiles = d.inputBuffer.KnownFilesFor(d.Positions)
	return d.offsetsEncoder.encode(offsets)
}

// addChecksum wraps the head of the committed offsets in JSON, together with the CRC-32 of the base and the head. The
// argument baseSum is the CRC-32 of the base, or 0 if there is no base.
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

// maxUnsplitOffsetsBytes is the maximum size in bytes of offsets that are written whole with each commit. Larger ones
// are split; see offsetsEncoder.
const maxUnsplitOffsetsBytes = 16 << 10

// offsetsEncoder remembers the current base, to encode later offsets as changes. The zero value has no base.
type offsetsEncoder struct {
	baseJSON            []byte
	baseChecksum        uint32                           // the checksum of the base
	baseEpoch           uint64                           // the epoch in the base
	basePositions       sources.Positions                // the positions in the base
	baseFiles           map[string]sources.KnownFile     // the known files in the base
	baseProducers       map[string]sources.ProducerState // the producers in the base
	deltaBytesSinceBase int                              // the total size of the heads written since the base
}

// encode returns the encoded offsets. It starts a new base if a head would be too large for the sink, or once the heads
// since the last base add up to the base's size. This way, bases never cost much more than heads.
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
	*e = offsetsEncoder{
		baseJSON: whole, baseChecksum: crc32.ChecksumIEEE(whole),
		baseEpoch: offsets.Epoch, basePositions: maps.Clone(offsets.Positions), baseFiles: offsets.Files,
		baseProducers: maps.Clone(offsets.Producers),
	}
	head, err := e.encodeDelta(offsets)
	return sink.JoinOffsets(head, e.baseJSON), err
}

// encodeDelta returns a head with the differences between the offsets and the base, and counts its size.
func (e *offsetsEncoder) encodeDelta(offsets committedOffsets) ([]byte, error) {
	offsets.Positions = changedEntries(e.basePositions, offsets.Positions)
	offsets.Files = changedEntries(e.baseFiles, offsets.Files)
	offsets.Producers = changedEntries(e.baseProducers, offsets.Producers)
	offsets.WindowCloses = closesAfterEpoch(offsets.WindowCloses, e.baseEpoch)
	head, err := json.Marshal(offsets)
	head = addChecksum(head, e.baseChecksum)
	e.deltaBytesSinceBase += len(head)
	return head, err
}

// decodeOffsets reverses offsetsEncoder.encode. The result may list files that were forgotten since the base.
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
	offsets.Producers = mergeChangedEntries(base.Producers, offsets.Producers)
	offsets.WindowCloses = closesAfterEpoch(slices.Concat(base.WindowCloses, offsets.WindowCloses), offsets.ClosesAfterEpoch)
	return offsets, nil
}

// closesAfterEpoch returns the closes after an epoch, from a list that is sorted by epoch.
func closesAfterEpoch(closes []windowClose, epoch uint64) []windowClose {
	for len(closes) > 0 && closes[0].Epoch <= epoch {
		closes = closes[1:]
	}
	return closes
}

// changedEntries returns the entries of current that are new or differ from base. It ignores deleted entries.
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
