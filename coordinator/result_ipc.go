package coordinator

import (
	"encoding/binary"
	"errors"

	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/coordinator/rawproto"
)

// Workers store records as Arrow Flight messages, whereas clients receive an Arrow IPC stream. Both formats contain the
// same header and body, so the coordinator only changes the framing, and never decodes the records. An IPC message
// consists of a continuation marker, the header's length as a little-endian uint32, the padded header and the body.

// A stored frame of records is encoded as a FlightData message (arrow.flight.protocol). These are its field numbers.
const (
	flightHeaderField  = 2
	flightColumnsField = 3 // the field app_metadata, which holds the column names and types
	flightBodyField    = 1000
)

const (
	ipcPrefixBytes = 8 // the continuation marker and the header's length
	ipcAlignment   = 8 // a header is padded to a multiple of this size
)

// ipcContinuationMarker begins every message of an IPC stream.
var ipcContinuationMarker = []byte{0xff, 0xff, 0xff, 0xff}

// ipcEndOfStream ends an IPC stream. It is a message whose header has the length 0.
var ipcEndOfStream = append(ipcContinuationMarker[:4:4], 0, 0, 0, 0)

var errNotArrowMessage = errors.New("the output is damaged: a frame is not a record batch")

// frameToIPCMessage converts a stored frame into the head and body of a message in an Arrow IPC stream.
// The body points into the frame.
func frameToIPCMessage(frame []byte) (head, body []byte, err error) {
	header, ok := rawproto.FindField(frame, flightHeaderField)
	if !ok || len(header) == 0 {
		return nil, nil, errNotArrowMessage
	}

	paddedBytes := (len(header) + ipcAlignment - 1) / ipcAlignment * ipcAlignment
	head = make([]byte, ipcPrefixBytes+paddedBytes)
	copy(head, ipcContinuationMarker)
	binary.LittleEndian.PutUint32(head[len(ipcContinuationMarker):], uint32(paddedBytes))
	copy(head[ipcPrefixBytes:], header)

	body, _ = rawproto.FindField(frame, flightBodyField)
	return head, body, nil
}

// splitColumnsAndSchema splits the first frame of a result's output into two parts: a text with the column names and
// types, and the schema frame itself.
func splitColumnsAndSchema(frame []byte) (columns, schema []byte) {
	if field, _, size := protowire.ConsumeField(frame); field == flightColumnsField {
		columns, _ = rawproto.FindField(frame[:size], flightColumnsField)
		return columns, frame[size:]
	}
	return nil, frame
}
