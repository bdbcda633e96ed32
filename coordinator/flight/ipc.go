package flight

import (
	"bytes"
	"encoding/binary"
	"errors"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/coordinator/raw"
)

// Fields of FlightData.
const (
	headerField  = 2
	columnsField = 3 // the field app_metadata, which holds the column names and types
	bodyField    = 1000
)

// continuation begins every message of an IPC stream.
var continuation = []byte{0xff, 0xff, 0xff, 0xff}

// EndOfStream ends an IPC stream.
var EndOfStream = append(continuation[:4:4], 0, 0, 0, 0)

// errNoHeader means that a frame is not an Arrow message.
var errNoHeader = errors.New("the output is damaged: a frame is not a record batch")

// IPC converts a frame, which is an encoded FlightData, into the head and body of an IPC message.
// The body points into the frame.
func IPC(frame []byte) (head, body []byte, err error) {
	header, ok := raw.Field(frame, headerField)
	if !ok || len(header) == 0 {
		return nil, nil, errNoHeader
	}
	padded := (len(header) + 7) &^ 7
	head = make([]byte, 8+padded)
	copy(head, continuation)
	binary.LittleEndian.PutUint32(head[4:], uint32(padded))
	copy(head[8:], header)
	body, _ = raw.Field(frame, bodyField)
	return head, body, nil
}

// CutColumns splits the first frame of a result's output into two parts: a text with the column names and types,
// and the schema frame itself.
func CutColumns(frame []byte) (columns, schema []byte) {
	if field, _, size := protowire.ConsumeField(frame); field == columnsField {
		columns, _ = raw.Field(frame[:size], columnsField)
		return columns, frame[size:]
	}
	return nil, frame
}

// SchemaFrame returns the first message of an IPC stream as a frame, or nil if the stream has none.
func SchemaFrame(stream []byte) []byte {
	rest, ok := bytes.CutPrefix(stream, continuation)
	if !ok || len(rest) < 4 {
		return nil
	}
	size, header := int64(binary.LittleEndian.Uint32(rest)), rest[4:]
	if size == 0 || size > int64(len(header)) {
		return nil
	}
	return raw.Append(nil, headerField, header[:size])
}
