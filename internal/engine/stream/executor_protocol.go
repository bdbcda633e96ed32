package stream

import (
	"bytes"
	"crypto/sha256"
	"errors"
	"fmt"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"google.golang.org/protobuf/proto"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/note"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/engine/stream/peer"
	"github.com/millrace/millrace/internal/engine/stream/queue"
	"github.com/millrace/millrace/internal/engine/stream/sources"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// An executor begins a connection by sending a hello. The driver then sends requests, and the executor replies to
// each. The first request has no records, and makes the executor start its programs. At the end of its lease, the
// executor announces that it is leaving. The driver closes the connection once it has all outstanding replies.
//
// Each message has one codeFields method that both encodes and decodes it, depending on the direction of the
// peer.Codec, so the two can't disagree about the order of fields. The functions named code… do the same for one value,
// and reject values that a correct peer can't send.
//
// Any change to these messages that an older worker can't ignore needs a new protocol.Version.

// wireMessage is a hello, a request or a reply.
type wireMessage interface{ codeFields(*peer.Codec) }

// sendMessage writes a message. If that fails, the connection ends.
func sendMessage(conn *peer.Conn, m wireMessage) {
	parts, err := peer.Encode(m.codeFields)
	if err != nil {
		conn.Close(err)
		return
	}
	conn.Send(parts)
}

// receiveMessage reads a message. If that fails, the connection ends.
func receiveMessage(conn *peer.Conn, m wireMessage) error {
	parts, err := conn.Receive()
	if err == nil {
		err = peer.Decode(parts, m.codeFields)
	}
	if err != nil {
		conn.Close(err)
	}
	return err
}

// executorHello introduces an executor.
type executorHello struct {
	planDigest      string            // the digest of the executor's steps
	snapshotDigests map[string]string // identifies each table snapshot that the executor has, by snapshotKey
}

func (h *executorHello) codeFields(c *peer.Codec) {
	peer.Bytes(c, &h.planDigest)
	peer.Map(c, &h.snapshotDigests, peer.Bytes)
}

// bundleRequest is a bundle as it is sent to an executor. It includes only the table snapshots that the
// executor lacks. It doesn't name the driver, because each connection belongs to one driver.
type bundleRequest bundle

func (r *bundleRequest) codeFields(c *peer.Codec) {
	peer.Int(c, &r.id.Sequence)
	peer.List(c, &r.chunks, codeChunk)
	peer.Int(c, &r.lateBefore)
	peer.Int(c, &r.minWindowStart)
	peer.Map(c, &r.tableSnapshots, codeTableSnapshot)
	peer.List(c, &r.newInputColumns, codeColumn)
	peer.Bool(c, &r.maySkipBadRecords)
	peer.Bool(c, &r.blameCrashOnRecord)
	peer.Bool(c, &r.anyRecordPassed)
	peer.Bool(c, &r.holdsFailedRecords)
	peer.Bool(c, &r.isLastTry)
	peer.Bool(c, &r.skipsRetries)
	if peer.HasTrailingFields(c, r.isLenient) {
		peer.Bool(c, &r.isLenient)
	}
}

func codeChunk(c *peer.Codec, chunk *sources.Chunk) {
	peer.Bytes(c, &chunk.Fragment)
	peer.Bytes(c, &chunk.DisplayName)
	peer.Int(c, &chunk.From)
	peer.Int(c, &chunk.To)
	peer.List(c, &chunk.Columns, peer.Bytes)
	peer.Bytes(c, &chunk.Text)

	// The messages must fit into the text, because their lengths are later used to slice it.
	remainingBytes := len(chunk.Text)
	peer.List(c, &chunk.MessageEnds, func(c *peer.Codec, end *sources.MessageEnd) {
		peer.Int(c, &end.Bytes)
		peer.Int(c, &end.Position)
		peer.Bytes(c, &end.Envelope)
		peer.Bytes(c, &end.Fault)
		remainingBytes -= end.Bytes
		if end.Bytes < 1 || remainingBytes < 0 {
			c.RecordError(peer.ErrMalformed)
		}
	})
}

// contentDigest returns a digest of the snapshot's content. The field Version can't serve this purpose, because it also
// changes after a failed read that leaves the content as it was.
func (s *tableSnapshot) contentDigest() string {
	s.digestOnce.Do(func() {
		s.cachedDigest = fmt.Sprintf("%x/%s/%t", sha256.Sum256(s.content), protoDigest(&workpb.Table{Columns: s.Columns}), s.TooLarge)
	})
	return s.cachedDigest
}

func codeTableSnapshot(c *peer.Codec, p **tableSnapshot) {
	s := peer.EnsureAllocated(p)
	peer.List(c, &s.Columns, codeColumn)
	peer.Int(c, &s.Rows)
	peer.Bool(c, &s.TooLarge)
	peer.Bytes(c, &s.content)
}

// bundleResponse is the reply to a request, or announces that the executor is leaving.
type bundleResponse struct {
	isLeaving    bool
	bundleNumber uint64 // the sequence number of the request's bundle
	bundleResult
	failure *processor.Failure // set if the steps have failed
}

func (r *bundleResponse) codeFields(c *peer.Codec) {
	peer.Bool(c, &r.isLeaving)
	peer.Int(c, &r.bundleNumber)
	peer.List(c, &r.output.Records, codeRecordBatch)
	peer.Bytes(c, &r.output.Text)
	peer.Map(c, &r.maxEventTimes, peer.Int)
	peer.List(c, &r.badRecords, codeBadRecord)
	peer.Map(c, &r.userCounters, peer.Int)
	if peer.PresenceFlag(c, len(r.notes) > 0) {
		list := &pb.Counters{Notes: r.notes}
		codeProtoMessage(c, list)
		r.notes = protocol.TruncateNotes(list.Notes, note.MaxAttemptNotes)
	}

	peer.Bool(c, &r.hasPassedRecord)
	peer.Int(c, &r.succeededSteps)
	if peer.PresenceFlag(c, r.failedRecord != nil) {
		codeFailedRecord(c, peer.EnsureAllocated(&r.failedRecord))
	}
	for _, count := range []*int64{(*int64)(&r.stepTime), &r.recordCount, &r.inputBytes, &r.lateCount, &r.nullTimeCount} {
		peer.Int(c, count)
		if *count < 0 {
			c.RecordError(peer.ErrMalformed)
		}
	}

	// An executor sends only failures that would occur anywhere. It closes the connection after any other.
	if peer.PresenceFlag(c, r.failure != nil) {
		f := peer.EnsureAllocated(&r.failure)
		peer.Int(c, &f.Class)
		peer.Bool(c, &f.IsInSideTable)
		codeProtoMessage(c, peer.EnsureAllocated(&f.Detail))
		if !wouldFailOnAnyWorker(f) {
			c.RecordError(peer.ErrMalformed)
		}
	}

	if peer.HasTrailingFields(c, len(r.newestLateWindows) > 0) {
		peer.Map(c, &r.newestLateWindows, peer.Int)
		peer.List(c, &r.lateRecords, func(c *peer.Codec, late **processor.BadRecord) {
			codeBadRecord(c, late)
			peer.Bool(c, &(*late).IsLate)
		})
	}
}

// wouldFailOnAnyWorker reports whether a failure would occur on any worker, because the steps or the records cause it.
func wouldFailOnAnyWorker(f *processor.Failure) bool {
	_, is := asRecordFailure(f, true)
	return is
}

func codeFailedRecord(c *peer.Codec, f *failedRecord) {
	peer.Int(c, &f.offset)
	peer.Int(c, &f.length)
	peer.Int(c, &f.stepIndex)
	peer.Bytes(c, &f.reason)
	if isStep := f.stepIndex >= 0 && f.stepIndex < queue.MaxSteps; !isStep || f.offset < 0 || f.length < 0 {
		c.RecordError(peer.ErrMalformed)
	}
	f.reason = protocol.Truncate(f.reason, protocol.MaxProgressTextBytes)
}

func codeBadRecord(c *peer.Codec, p **processor.BadRecord) {
	bad := peer.EnsureAllocated(p)
	peer.Bytes(c, &bad.File)
	peer.Int(c, &bad.Offset)
	peer.Bytes(c, &bad.Record)
	peer.Bytes(c, &bad.Reason)
	peer.Bytes(c, &bad.Trace)
	peer.Bytes(c, &bad.StdoutTail)
	if peer.PresenceFlag(c, bad.Call != nil) {
		codeProtoMessage(c, peer.EnsureAllocated(&bad.Call))
	}
}

func codeColumn(c *peer.Codec, column **workpb.Column) {
	codeProtoMessage(c, peer.EnsureAllocated(column))
}

func codeProtoMessage(c *peer.Codec, m proto.Message) {
	data, err := proto.Marshal(m)
	peer.Bytes(c, &data)
	if c.IsDecoding {
		err = proto.Unmarshal(data, m)
	}
	c.RecordError(err)
}

// codeRecordBatch uses a separate Arrow stream for each batch, because a function's batches may differ in columns.
func codeRecordBatch(c *peer.Codec, batch *arrow.RecordBatch) {
	var stream bytes.Buffer
	if !c.IsDecoding {
		w := ipc.NewWriter(&stream, ipc.WithSchema((*batch).Schema()))
		c.RecordError(errors.Join(w.Write(*batch), w.Close()))
	}
	data := stream.Bytes()
	peer.Bytes(c, &data)
	if !c.IsDecoding {
		return
	}
	for read, err := range format.ReadArrowRecords(bytes.NewReader(data)) {
		c.RecordError(err)
		if err == nil {
			read.Retain()
			*batch = read
		}
	}
}
