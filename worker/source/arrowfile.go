package source

import (
	"bufio"
	"bytes"
	"encoding/binary"
	"errors"
	"io"

	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/worker/format"
)

var errArrowFile = errors.New("not a complete Arrow file")

// openArrow opens a whole file as a stream. An Arrow file is one, too, between
// its mark and the footer that tells where its messages lie.
func openArrow(f *pb.Fragment, o Options) (*ipc.Reader, io.Closer, error) {
	in, err := openCompressed(f, o)
	if err != nil {
		return nil, nil, err
	}
	buffered := bufio.NewReaderSize(in, 64<<10)
	if start, _ := buffered.Peek(8); bytes.HasPrefix(start, []byte("ARROW1")) {
		buffered.Discard(8)
	}
	r, err := format.ReadArrowStream(buffered)
	if err != nil {
		in.Close()
		return nil, nil, err
	}
	return r, in, nil
}

// arrowCounts is how many rows each of the first n record batches of an Arrow
// file has. They are read as batches without columns, so that their headers are
// all that is read.
func arrowCounts(f File, size int64, n int) ([]int64, error) {
	r, err := ipc.NewReaderFromMessageReader(&arrowHeaders{in: f, size: size})
	if err != nil {
		return nil, err
	}
	defer r.Release()
	counts := make([]int64, n)
	for i := range counts {
		if !r.Next() {
			return nil, errors.Join(errArrowFile, r.Err())
		}
		counts[i] = r.RecordBatch().NumRows()
	}
	return counts, nil
}

// arrowHeaders are the record batches of an Arrow file without their content,
// behind a schema without columns.
type arrowHeaders struct {
	in       File
	at, size int64 // where the next message begins; 0 for the schema
}

// Message is the next message; io.EOF after the last.
func (h *arrowHeaders) Message() (*ipc.Message, error) {
	if h.at == 0 {
		h.at = 8
		return noColumns()
	}
	for {
		m, err := h.next()
		if err != nil || m.Type() == ipc.MessageRecordBatch {
			return m, err
		}
	}
}

func (h *arrowHeaders) next() (*ipc.Message, error) {
	var prefix [8]byte
	if _, err := h.in.ReadAt(prefix[:], h.at); err != nil {
		return nil, err
	}
	start, n := int64(8), binary.LittleEndian.Uint32(prefix[4:])
	if mark := binary.LittleEndian.Uint32(prefix[:]); mark != 0xffffffff {
		start, n = 4, mark // as it was written before Arrow 0.15
	}
	if n == 0 {
		return nil, io.EOF
	}
	h.at += start
	if int64(n) > h.size-h.at {
		return nil, errArrowFile
	}
	header := make([]byte, n)
	if _, err := h.in.ReadAt(header, h.at); err != nil {
		return nil, err
	}
	m := ipc.NewMessage(memory.NewBufferBytes(header), memory.NewBufferBytes(nil))
	if m.BodyLen() < 0 {
		return nil, errArrowFile
	}
	h.at += int64(n) + m.BodyLen()
	return m, nil
}

// Retain does nothing: the headers hold nothing.
func (h *arrowHeaders) Retain() {}

// Release does nothing.
func (h *arrowHeaders) Release() {}

// noColumns is the message of a schema without columns.
func noColumns() (*ipc.Message, error) {
	var stream bytes.Buffer
	if err := ipc.NewWriter(&stream, ipc.WithSchema(arrow.NewSchema(nil, nil))).Close(); err != nil {
		return nil, err
	}
	return ipc.NewMessageReader(&stream).Message()
}
