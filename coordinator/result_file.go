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

// A client receives a result as one file, in chunks, although the result is stored as the separate outputs of many
// batches. The data passes through three layers:
//
//  1. resultStream reads the frames of each output.
//  2. resultFileWriter joins the outputs in the result's format, so that a CSV file has one header, for example, and an
//     Arrow stream has one schema.
//  3. resultChunkWriter cuts the file into messages, each with a resume token.
//
// A token contains the number of complete outputs, a byte offset into the next one, and the state of the join. To
// resume, the coordinator converts that output again, and discards the bytes before the offset.

// maxChunkBytes is the maximum number of result bytes in one message.
const maxChunkBytes = 1 << 20

// streamResultAsFile sends a job's result as the chunks of one file.
func (l *leader) streamResultAsFile(ctx context.Context, id model.JobID, r *pb.ReadResultRequest, reader *jobReader) error {
	file := &resultFileWriter{chunks: resultChunkWriter{send: reader.send}, acceptsRowGroups: r.GetAcceptsPieces()}
	token := &file.chunks.resumeToken
	if err := decodeResumeToken(r.GetResumeToken(), id, token); err != nil {
		return err
	}
	file.chunks.bytesToSkipOnResume = token.ByteOffset
	token.Job = uint64(id)

	stream := &resultStream{
		l:                   l,
		jobID:               id,
		reader:              reader,
		writer:              file,
		allowsPartialResult: r.GetAllowPartial(),
		followsJob:          r.GetFollow(),
		isStaleRead:         allowsStaleReads(ctx),
		jobVersionAtStart:   token.Version,
		resumeToken:         token,
	}
	if stream.isStaleRead {
		secrets, err := l.loadSecretsByID(ctx, id)
		if err != nil {
			return err
		}
		stream.writer = secretRejectingWriter{resultWriter: file, secrets: secrets}
		// Even a stale read gets only durable outputs. The next leader may cut lost batches differently, and a resume
		// token that counts their outputs would then skip the wrong records.
		ctx = withoutLeadershipProof(ctx)
	}
	return stream.run(ctx)
}

var errInvalidResumeToken = rpc.InvalidFieldf("resume_token", "resume_token is not valid: send that of the last chunk, unchanged")

// decodeResumeToken decodes a client's token for a job into token. It does nothing if the client has sent none.
func decodeResumeToken(encoded []byte, id model.JobID, token *workpb.ResumeToken) error {
	if len(encoded) == 0 {
		return nil
	}
	isToken := proto.Unmarshal(encoded, token) == nil && token.Version != nil
	if !isToken || min(token.OutputsRead, token.ByteOffset, token.StreamPosition) < 0 || !hasValidRanges(token) {
		return errInvalidResumeToken
	}
	if token.Job != uint64(id) {
		return rpc.InvalidFieldf("resume_token", "resume_token belongs to another job: clear it to read this result from its start")
	}
	return nil
}

// resultFileWriter joins the outputs of a result into one file. The bytes written for an output depend only on the
// output itself and on the resume token at its start. A resumed read therefore produces the same bytes as the first
// read.
type resultFileWriter struct {
	*resultInfo
	chunks           resultChunkWriter
	pendingCSVHeader []byte // a CSV header that is still to be written
	textJoiner       *protocol.OutputJoiner
	arrowJoiner      arrowStreamJoiner

	acceptsRowGroups bool // the client can assemble a Parquet file from row groups
}

func (f *resultFileWriter) writeHeader(info *resultInfo) error {
	if info.hasParquetRowGroups && !f.acceptsRowGroups {
		return rpc.Errorf(api.Conflict, "the result consists of Parquet row groups, which the client must assemble into a file: read it with millrace result; or set accepts_pieces")
	}

	token := &f.chunks.resumeToken
	f.resultInfo = info
	token.Version = &info.jobVersion
	f.textJoiner = protocol.ResumeOutputJoiner(token.JoinState, &f.chunks)
	f.arrowJoiner.firstSchemaHash = token.JoinState
	if token.OutputsRead == 0 {
		f.pendingCSVHeader = csvHeader(info.ResultHeader)
	}
	return f.chunks.send(&pb.ReadResultResponse{Header: info.ResultHeader, ResumeToken: model.MustMarshal(token)})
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

func (f *resultFileWriter) writeFrame(frame []byte) error {
	if f.hasArrowFrames {
		return f.writeArrowFrame(frame)
	}

	// Write the header only when the first output arrives, so that a job that fails before its first record prints
	// nothing.
	if err := f.chunks.writeAll(f.pendingCSVHeader); err != nil {
		return err
	}
	f.pendingCSVHeader = nil

	if frame == nil { // the end of an output
		tail := f.textJoiner.Tail()
		f.textJoiner = protocol.ResumeOutputJoiner(tail, &f.chunks)
		return f.chunks.finishBatchOutput(tail)
	}
	_, err := f.textJoiner.Write(frame)
	return err
}

func (f *resultFileWriter) writeArrowFrame(frame []byte) error {
	kept, err := f.arrowJoiner.dropRepeatedSchema(frame)
	if err != nil {
		return err
	}
	if frame == nil { // the end of an output
		return f.chunks.finishBatchOutput(f.arrowJoiner.firstSchemaHash)
	}
	if kept == nil {
		return nil
	}

	head, body, err := frameToIPCMessage(kept)
	if err != nil {
		return rpc.Errorf(api.Internal, "%v", err)
	}
	return f.chunks.writeAll(head, body)
}

// endSegment frees the buffer, which is empty after each output. After the last segment, it sends the end of the file.
func (f *resultFileWriter) endSegment(isLast bool) (err error) {
	f.chunks.unsentData = nil
	switch {
	case !isLast:
		return nil
	case f.chunks.resumeToken.OutputsRead == 0:
		err = f.chunks.writeAll(f.pendingCSVHeader, f.emptyResultFile)
	case f.hasArrowFrames:
		err = f.chunks.writeAll(ipcEndOfStream)
	}
	if err != nil || len(f.chunks.unsentData) == 0 {
		return err
	}
	return f.chunks.flush()
}

// resultChunkWriter cuts a file into messages. Each message carries a token with which the client can resume the read
// after that message.
type resultChunkWriter struct {
	send func(proto.Message) error
	// resumeToken is the position in the file that follows the buffered, unsent bytes.
	resumeToken         workpb.ResumeToken
	bytesToSkipOnResume int64 // bytes that a resumed reader already has
	unsentData          []byte
}

// Write adds bytes to the file.
func (c *resultChunkWriter) Write(p []byte) (int, error) { return len(p), c.writeAll(p) }

func (c *resultChunkWriter) writeAll(buffers ...[]byte) error {
	for _, p := range buffers {
		skipped := min(c.bytesToSkipOnResume, int64(len(p)))
		c.bytesToSkipOnResume -= skipped
		for data := range slices.Chunk(p[skipped:], maxChunkBytes) {
			if len(c.unsentData)+len(data) > maxChunkBytes {
				if err := c.flush(); err != nil {
					return err
				}
			}
			c.unsentData = append(c.unsentData, data...)
			c.resumeToken.ByteOffset += int64(len(data))
		}
	}
	return nil
}

// finishBatchOutput ends the current output. It sends a message even if there is no data, so that the client's token
// moves past the output before the output is deleted.
func (c *resultChunkWriter) finishBatchOutput(joinState []byte) error {
	c.resumeToken.OutputsRead++
	c.resumeToken.ByteOffset = 0
	c.resumeToken.JoinState = joinState
	return c.flush()
}

func (c *resultChunkWriter) flush() error {
	data := c.unsentData
	c.unsentData = c.unsentData[:0]
	return c.send(&pb.ReadResultResponse{Data: data, ResumeToken: model.MustMarshal(&c.resumeToken)})
}

// arrowStreamJoiner joins Arrow outputs into one Arrow stream. Each output starts with a schema, and only the first
// schema is kept. An output's dictionaries replace the earlier dictionaries, which the Arrow stream format allows.
type arrowStreamJoiner struct {
	firstSchemaHash   []byte // the hash of the first output's column names and types
	firstSchemaText   string // the first output's columns, for error messages; empty in a resumed read
	isPastSchemaFrame bool   // the current output has begun, so its next frame is not a schema
}

// dropRepeatedSchema converts a frame for the joined stream. It returns nil if the frame must be skipped.
func (s *arrowStreamJoiner) dropRepeatedSchema(frame []byte) ([]byte, error) {
	isSchema := !s.isPastSchemaFrame && frame != nil
	s.isPastSchemaFrame = frame != nil
	if !isSchema {
		return frame, nil
	}

	columns, schema := splitColumnsAndSchema(frame)
	sum := sha256.Sum256(columns)
	columnsText := protocol.Truncate(string(columns), protocol.MaxReasonBytes)
	switch {
	case len(s.firstSchemaHash) == 0:
		s.firstSchemaHash = sum[:]
		s.firstSchemaText = columnsText
		return schema, nil
	case bytes.Equal(s.firstSchemaHash, sum[:]):
		return nil, nil
	}
	return nil, rpc.Errorf(api.Conflict, "can't combine batches that have different columns: first (%s), then (%s); declare the columns with --columns",
		cmp.Or(s.firstSchemaText, "…"), columnsText)
}
