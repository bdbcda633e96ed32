package coordinator

import (
	"bytes"
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/csv"
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// maxData is the maximum number of result bytes in one message.
const maxData = 1 << 20

// readFile sends a job's result as the chunks of one file.
func (l *leader) readFile(ctx context.Context, id model.JobID, r *pb.ReadResultRequest, send func(*pb.ReadResultResponse) error) error {
	f := &resultFile{out: chunks{send: send}, acceptsPieces: r.GetAcceptsPieces()}
	from := &f.out.at
	if token := r.GetResumeToken(); len(token) > 0 {
		isToken := proto.Unmarshal(token, from) == nil && from.Version != nil
		if !isToken || min(from.Outputs, from.Bytes) < 0 || !hasValidRanges(from) {
			return rpc.Errorf(api.Invalid, "resume_token is not valid: send that of the last chunk, unchanged")
		}
		if from.Job != uint64(id) {
			return rpc.Errorf(api.Invalid, "resume_token belongs to another job: clear it to read this result from its start")
		}
		f.out.skip = from.Bytes
	}
	from.Job = uint64(id)
	if err := l.read(ctx, id, from, f, r.GetAllowPartial()); err != nil {
		return err
	}
	return f.close()
}

// resultFile joins the outputs of a result into one file. The bytes written for an output depend only on the
// output itself and on the resume token at its start. So a resumed read produces the same bytes as the first read.
type resultFile struct {
	*resultInfo
	out    chunks
	header []byte // a CSV header that is still to be written
	text   *protocol.Joiner
	schema oneSchema

	acceptsPieces bool
}

func (f *resultFile) begin(info *resultInfo) error {
	if info.pieces && !f.acceptsPieces {
		return rpc.Errorf(api.Conflict, "the result is in pieces of a Parquet file: read it with millrace result; or set accepts_pieces")
	}
	at := &f.out.at
	f.resultInfo = info
	at.Version = &info.version
	f.text = protocol.JoinAfter(at.Carried, &f.out)
	f.schema.sum = at.Carried
	if at.Outputs == 0 {
		f.header = csvHeader(info.ResultHeader)
	}
	return f.out.send(&pb.ReadResultResponse{Header: info.ResultHeader, ResumeToken: model.MustMarshal(at)})
}

// csvHeader returns the header line of a CSV result. If the columns are not known in advance, it returns nothing,
// and the job writes the header itself.
func csvHeader(h *pb.ResultHeader) []byte {
	if h.GetFormat() != pb.Format_FORMAT_CSV || len(h.GetColumns()) == 0 {
		return nil
	}
	var names []string
	for _, c := range h.GetColumns() {
		names = append(names, c.GetName())
	}
	var line bytes.Buffer
	csv.NewWriter(&line).WriteAll([][]string{names}) //nolint:errcheck // a buffer takes everything
	return line.Bytes()
}

func (f *resultFile) take(frame []byte) error {
	if f.records {
		return f.takeRecords(frame)
	}
	// Write the header only when the first output arrives, so that a job that fails before its first record prints
	// nothing.
	if err := f.out.add(f.header); err != nil {
		return err
	}
	f.header = nil
	if frame == nil {
		tail := f.text.Tail()
		f.text = protocol.JoinAfter(tail, &f.out)
		return f.out.endOutput(tail)
	}
	_, err := f.text.Write(frame)
	return err
}

func (f *resultFile) takeRecords(frame []byte) error {
	kept, err := f.schema.filter(frame)
	switch {
	case frame == nil:
		return f.out.endOutput(f.schema.sum)
	case kept == nil:
		return err
	}
	head, body, err := ipcMessage(kept)
	if err != nil {
		return rpc.Errorf(api.Internal, "%v", err)
	}
	return f.out.add(head, body)
}

// close sends the end of the file, which follows the last output.
func (f *resultFile) close() (err error) {
	switch {
	case f.out.at.Outputs == 0:
		err = f.out.add(f.header, f.empty)
	case f.records:
		err = f.out.add(endOfStream)
	}
	if err != nil || len(f.out.waiting) == 0 {
		return err
	}
	return f.out.flush()
}

// chunks cuts a file into messages. Each message carries a token with which the client can resume the read after
// that message.
type chunks struct {
	send func(*pb.ReadResultResponse) error
	// at is the position in the file that follows the buffered, unsent bytes.
	at      workpb.ResumeToken
	skip    int64 // bytes that a resumed reader already has
	waiting []byte
}

// Write adds bytes to the file.
func (c *chunks) Write(p []byte) (int, error) { return len(p), c.add(p) }

func (c *chunks) add(pieces ...[]byte) error {
	for _, p := range pieces {
		skipped := min(c.skip, int64(len(p)))
		c.skip -= skipped
		for data := range slices.Chunk(p[skipped:], maxData) {
			if len(c.waiting)+len(data) > maxData {
				if err := c.flush(); err != nil {
					return err
				}
			}
			c.waiting = append(c.waiting, data...)
			c.at.Bytes += int64(len(data))
		}
	}
	return nil
}

// endOutput ends the current output. It sends a message even if there is no data, so that the client's token moves
// past the output before the output is deleted.
func (c *chunks) endOutput(carried []byte) error {
	c.at.Outputs++
	c.at.Bytes = 0
	c.at.Carried = carried
	return c.flush()
}

func (c *chunks) flush() error {
	data := c.waiting
	c.waiting = c.waiting[:0]
	return c.send(&pb.ReadResultResponse{Data: data, ResumeToken: model.MustMarshal(&c.at)})
}

// oneSchema joins Arrow outputs into one Arrow stream. Each output starts with a schema, and only the first schema
// is kept. An output's dictionaries replace the earlier dictionaries, which the Arrow stream format allows.
type oneSchema struct {
	sum    []byte // the hash of the first output's columns
	first  string // the first output's columns, for error messages; empty in a resumed read
	inside bool   // the current output has begun, so its next frame is not a schema
}

// filter converts a frame for the joined stream. It returns nil if the frame must be skipped.
func (s *oneSchema) filter(frame []byte) ([]byte, error) {
	isSchema := !s.inside && frame != nil
	s.inside = frame != nil
	if !isSchema {
		return frame, nil
	}
	columns, schema := cutColumns(frame)
	sum := sha256.Sum256(columns)
	shown := protocol.Clip(string(columns), protocol.MaxReasonBytes)
	switch {
	case len(s.sum) == 0:
		s.sum = sum[:]
		s.first = shown
		return schema, nil
	case bytes.Equal(s.sum, sum[:]):
		return nil, nil
	}
	return nil, rpc.Errorf(api.Conflict, "can't combine batches that have different columns: first (%s), then (%s); declare the columns with --columns",
		cmp.Or(s.first, "…"), shown)
}
