package coordinator

import (
	"encoding/binary"
	"errors"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/coordinator/rawproto"
)

// A stored frame of records is encoded as a FlightData message (arrow.flight.protocol). These are its field numbers.
const (
	headerField  = 2
	columnsField = 3 // the field app_metadata, which holds the column names and types
	bodyField    = 1000
)

// ipcMarker begins every message of an IPC stream.
var ipcMarker = []byte{0xff, 0xff, 0xff, 0xff}

// endOfStream ends an IPC stream.
var endOfStream = append(ipcMarker[:4:4], 0, 0, 0, 0)

// errNoHeader means that a frame is not an Arrow message.
var errNoHeader = errors.New("the output is damaged: a frame is not a record batch")

// ipcMessage converts a stored frame into the head and body of a message in an Arrow IPC stream.
// The body points into the frame.
func ipcMessage(frame []byte) (head, body []byte, err error) {
	header, ok := rawproto.FindField(frame, headerField)
	if !ok || len(header) == 0 {
		return nil, nil, errNoHeader
	}
	padded := (len(header) + 7) &^ 7
	head = make([]byte, 8+padded)
	copy(head, ipcMarker)
	binary.LittleEndian.PutUint32(head[4:], uint32(padded))
	copy(head[8:], header)
	body, _ = rawproto.FindField(frame, bodyField)
	return head, body, nil
}

// cutColumns splits the first frame of a result's output into two parts: a text with the column names and types,
// and the schema frame itself.
func cutColumns(frame []byte) (columns, schema []byte) {
	if field, _, size := protowire.ConsumeField(frame); field == columnsField {
		columns, _ = rawproto.FindField(frame[:size], columnsField)
		return columns, frame[size:]
	}
	return nil, frame
}
