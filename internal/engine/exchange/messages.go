package exchange

import (
	"encoding/binary"
	"fmt"
	"io"

	"github.com/apache/arrow-go/v18/arrow/ipc"
	"github.com/apache/arrow-go/v18/arrow/memory"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/internal/engine/processor"
	"github.com/millrace/millrace/internal/store/output"
)

// The fields of FlightData (arrow.flight.protocol) in a frame of records.
const (
	headerField = 2
	bodyField   = 1000
)

// messages is an ipc.PayloadWriter that writes each Arrow message as one frame.
type messages struct {
	w     *Writer
	began bool
}

// Start has nothing to write.
func (m *messages) Start() error { return nil }

// WritePayload writes one message. The first is the schema, which has no body.
func (m *messages) WritePayload(payload ipc.Payload) error {
	metadata := payload.Meta()
	defer metadata.Release()
	put, err := m.destination(metadata)
	if err != nil {
		return err
	}
	body := 0
	if err := payload.SerializeBody(writeFunc(func(p []byte) error { body += len(p); return nil })); err != nil {
		return err
	}
	head := m.head(metadata.Bytes(), body)
	size := len(head) - lengthBytes + body
	if size > output.MaxFrame {
		return fmt.Errorf("a batch of records has %d bytes: at most %d can be passed on", size, output.MaxFrame)
	}
	binary.BigEndian.PutUint32(head, uint32(size))
	if err := put(head); err != nil {
		return err
	}
	return payload.SerializeBody(writeFunc(put))
}

// destination returns the function that writes a message. A keyed output's index gets a copy of the messages
// before the first records, because readers begin in the middle.
func (m *messages) destination(metadata *memory.Buffer) (func([]byte) error, error) {
	x := m.w.index
	if x == nil {
		return m.w.put, nil
	}
	message := ipc.NewMessage(metadata, memory.NewBufferBytes(nil))
	defer message.Release()
	switch {
	case message.Type() == ipc.MessageRecordBatch:
		x.began = true
		return m.w.put, nil
	case x.began:
		return nil, processor.Fatal("the stage's output can't be exchanged: the dictionary of a column changes; cast the column to VARCHAR")
	}
	return func(p []byte) error {
		x.head = append(x.head, p...)
		return m.w.put(p)
	}, nil
}

// head returns the start of a frame, up to the body. It pads the metadata, so that the body is aligned and
// can be read in place.
func (m *messages) head(metadata []byte, body int) []byte {
	const aligned = 8
	head := make([]byte, lengthBytes, lengthBytes+len(metadata)+4*aligned)
	if !m.began {
		m.began = true
		return protowire.AppendBytes(protowire.AppendTag(head, headerField, protowire.BytesType), metadata)
	}
	before := func(n int) int {
		return protowire.SizeTag(headerField) + protowire.SizeBytes(n) + protowire.SizeTag(bodyField) + protowire.SizeVarint(uint64(body))
	}
	n := len(metadata)
	for before(n)%aligned != 0 {
		n++
	}
	head = protowire.AppendVarint(protowire.AppendTag(head, headerField, protowire.BytesType), uint64(n))
	head = append(append(head, metadata...), make([]byte, n-len(metadata))...)
	return protowire.AppendVarint(protowire.AppendTag(head, bodyField, protowire.BytesType), uint64(body))
}

// Close has nothing to write, because the output's end marks the stream's end.
func (m *messages) Close() error { return nil }

// writeFunc is a function as an io.Writer.
type writeFunc func([]byte) error

func (f writeFunc) Write(p []byte) (int, error) { return len(p), f(p) }

// message returns the next Arrow message of an output, in newly allocated memory.
func (f *frames) message() (metadata, body []byte, err error) {
	n, err := f.next()
	if err != nil {
		return nil, nil, err
	}
	frame := make([]byte, n)
	if _, err := io.ReadFull(f, frame); err != nil {
		return nil, nil, f.failed(err)
	}
	for len(frame) > 0 {
		field, kind, size := protowire.ConsumeField(frame)
		if size < 0 || kind != protowire.BytesType {
			return nil, nil, f.damaged("a frame is no message")
		}
		_, _, tag := protowire.ConsumeTag(frame)
		switch value, _ := protowire.ConsumeBytes(frame[tag:]); field {
		case headerField:
			metadata = value
		case bodyField:
			body = value
		}
		frame = frame[size:]
	}
	return metadata, body, nil
}
