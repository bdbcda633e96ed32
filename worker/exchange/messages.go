package exchange

import (
	"encoding/binary"
	"fmt"
	"io"

	"github.com/apache/arrow-go/v18/arrow/ipc"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/store/output"
)

// The fields of FlightData (arrow.flight.protocol) that a frame of records has.
const (
	headerField = 2
	bodyField   = 1000
)

// messages writes what an Arrow writer makes, each message in a frame of its own.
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
	var body length
	if err := payload.SerializeBody(&body); err != nil {
		return err
	}
	head := m.head(metadata.Bytes(), int(body))
	size := len(head) - lengthBytes + int(body)
	if size > output.MaxFrame {
		return fmt.Errorf("a batch of records has %d bytes: at most %d can be passed on", size, output.MaxFrame)
	}
	binary.BigEndian.PutUint32(head, uint32(size))
	if err := m.w.put(head); err != nil {
		return err
	}
	return payload.SerializeBody(putter{m.w})
}

// head is what stands before the body, from the length of the frame on. Padding
// behind the metadata, which says how long it is, puts the body where its reader can
// use it in place.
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

// Close has nothing to write: the output's end is that of the stream.
func (m *messages) Close() error { return nil }

// length counts what is written.
type length int

func (l *length) Write(p []byte) (int, error) {
	*l += length(len(p))
	return len(p), nil
}

// putter adds what is written to a frame.
type putter struct{ w *Writer }

func (p putter) Write(b []byte) (int, error) { return len(b), p.w.put(b) }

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
	metadata, body, ok := parse(frame)
	if !ok {
		return nil, nil, f.damaged("a frame is no message")
	}
	return metadata, body, nil
}

// parse finds the parts of a message in its frame.
func parse(frame []byte) (metadata, body []byte, ok bool) {
	for len(frame) > 0 {
		field, kind, tag := protowire.ConsumeTag(frame)
		if tag < 0 || kind != protowire.BytesType {
			return nil, nil, false
		}
		value, size := protowire.ConsumeBytes(frame[tag:])
		if size < 0 {
			return nil, nil, false
		}
		switch field {
		case headerField:
			metadata = value
		case bodyField:
			body = value
		}
		frame = frame[tag+size:]
	}
	return metadata, body, true
}
