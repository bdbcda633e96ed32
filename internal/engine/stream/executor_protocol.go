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
// Any change to these messages needs a new protocol.PlanVersion. During an upgrade, old and new workers share a
// stream, so a new worker must keep using the old messages for a plan of an older version.

// message is a hello, a request or a reply.
type message interface{ fields(*peer.Codec) }

// send writes a message. If that fails, the connection ends.
func send(conn *peer.Conn, m message) {
	if parts, err := peer.Encode(m.fields); err != nil {
		conn.Close(err)
	} else {
		conn.Send(parts)
	}
}

// receive reads a message. If that fails, the connection ends.
func receive(conn *peer.Conn, m message) error {
	parts, err := conn.Receive()
	if err == nil {
		err = peer.Decode(parts, m.fields)
	}
	if err != nil {
		conn.Close(err)
	}
	return err
}

// hello introduces an executor.
type hello struct {
	plan   string            // the digest of the executor's steps
	tables map[string]string // identifies each table snapshot that the executor has, by tableKey
}

func (h *hello) fields(c *peer.Codec) {
	peer.Bytes(c, &h.plan)
	peer.Map(c, &h.tables, peer.Bytes)
}

// request is a bundle in the form in which it is sent to an executor. It includes only the table snapshots that the
// executor lacks. It doesn't name the driver, because each connection belongs to one driver.
type request bundle

func (r *request) fields(c *peer.Codec) {
	peer.Int(c, &r.name.Number)
	peer.List(c, &r.pieces, pieceFields)
	peer.Int(c, &r.bound)
	peer.Int(c, &r.since)
	peer.Map(c, &r.snapshots, snapshotFields)
	peer.List(c, &r.grown, columnField)
	peer.Bool(c, &r.maySkip)
	peer.Bool(c, &r.again)
	peer.Bool(c, &r.proven)
	peer.Bool(c, &r.holds)
	peer.Bool(c, &r.last)
	peer.Bool(c, &r.hurries)
}

func pieceFields(c *peer.Codec, p *sources.Piece) {
	peer.Bytes(c, &p.Fragment)
	peer.Bytes(c, &p.Name)
	peer.Int(c, &p.From)
	peer.Int(c, &p.To)
	peer.List(c, &p.Columns, peer.Bytes)
	peer.Bytes(c, &p.Text)
	left := len(p.Text)
	peer.List(c, &p.Ends, func(c *peer.Codec, end *sources.End) {
		peer.Int(c, &end.Bytes)
		peer.Int(c, &end.Position)
		peer.Bytes(c, &end.Envelope)
		peer.Bytes(c, &end.Fault)
		left -= end.Bytes
		if end.Bytes < 1 || left < 0 {
			c.Check(peer.ErrMalformed)
		}
	})
}

// identity returns a digest of the snapshot's content. The field Version can't serve this purpose, because it also
// changes after a failed read that leaves the content as it was.
func (s *snapshot) identity() string {
	s.hashing.Do(func() {
		s.hash = fmt.Sprintf("%x/%s/%t", sha256.Sum256(s.content), digest(&workpb.Table{Columns: s.Columns}), s.TooLarge)
	})
	return s.hash
}

func snapshotFields(c *peer.Codec, p **snapshot) {
	s := peer.Made(p)
	peer.List(c, &s.Columns, columnField)
	peer.Int(c, &s.Rows)
	peer.Bool(c, &s.TooLarge)
	peer.Bytes(c, &s.content)
}

// reply answers a request, or announces that the executor is leaving.
type reply struct {
	leaves bool
	number uint64 // the number of the bundle that is answered
	answer
	failure *processor.Failure // set if the steps have failed
}

func (r *reply) fields(c *peer.Codec) {
	peer.Bool(c, &r.leaves)
	peer.Int(c, &r.number)
	peer.List(c, &r.made.Records, batchField)
	peer.Bytes(c, &r.made.Text)
	peer.Map(c, &r.high, peer.Int)
	peer.List(c, &r.bad, badRecordFields)
	peer.Map(c, &r.counters, peer.Int)
	if peer.If(c, len(r.notes) > 0) {
		list := &pb.Counters{Notes: r.notes}
		protoField(c, list)
		r.notes = protocol.ClipNotes(list.Notes, note.MaxGathered)
	}
	peer.Bool(c, &r.passed)
	peer.Int(c, &r.succeeded)
	if peer.If(c, r.failed != nil) {
		failedRecordFields(c, peer.Made(&r.failed))
	}
	for _, count := range []*int64{(*int64)(&r.took), &r.records, &r.bytes, &r.late, &r.timeless} {
		peer.Int(c, count)
		if *count < 0 {
			c.Check(peer.ErrMalformed)
		}
	}
	if peer.If(c, r.failure != nil) {
		f := peer.Made(&r.failure)
		peer.Int(c, &f.Class)
		peer.Bool(c, &f.InTable)
		protoField(c, peer.Made(&f.Detail))
		if !failsAnywhere(f) {
			c.Check(peer.ErrMalformed)
		}
	}
}

// failsAnywhere reports whether a failure would occur on any worker, because the steps or the records cause it.
func failsAnywhere(f *processor.Failure) bool {
	_, is := breaks(f, true)
	return is
}

func failedRecordFields(c *peer.Codec, f *failedRecord) {
	peer.Int(c, &f.after)
	peer.Int(c, &f.bytes)
	peer.Int(c, &f.step)
	peer.Bytes(c, &f.reason)
	if isStep := f.step >= 0 && f.step < queue.MaxSteps; !isStep || f.after < 0 || f.bytes < 0 {
		c.Check(peer.ErrMalformed)
	}
	f.reason = protocol.Clip(f.reason, protocol.MaxProgressBytes)
}

func badRecordFields(c *peer.Codec, p **processor.BadRecord) {
	bad := peer.Made(p)
	peer.Bytes(c, &bad.File)
	peer.Int(c, &bad.Offset)
	peer.Bytes(c, &bad.Record)
	peer.Bytes(c, &bad.Reason)
	peer.Bytes(c, &bad.Trace)
	peer.Bytes(c, &bad.Output)
	if peer.If(c, bad.Call != nil) {
		protoField(c, peer.Made(&bad.Call))
	}
}

func columnField(c *peer.Codec, column **workpb.Column) { protoField(c, peer.Made(column)) }

func protoField(c *peer.Codec, m proto.Message) {
	data, err := proto.Marshal(m)
	peer.Bytes(c, &data)
	if c.Reads {
		err = proto.Unmarshal(data, m)
	}
	c.Check(err)
}

// batchField encodes or decodes one batch as a separate Arrow stream, because a function's batches may have
// different columns.
func batchField(c *peer.Codec, batch *arrow.RecordBatch) {
	var stream bytes.Buffer
	if !c.Reads {
		w := ipc.NewWriter(&stream, ipc.WithSchema((*batch).Schema()))
		c.Check(errors.Join(w.Write(*batch), w.Close()))
	}
	data := stream.Bytes()
	peer.Bytes(c, &data)
	if !c.Reads {
		return
	}
	for read, err := range format.ArrowRecords(bytes.NewReader(data)) {
		c.Check(err)
		if err == nil {
			read.Retain()
			*batch = read
		}
	}
}
