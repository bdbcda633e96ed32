package exchange

import (
	"github.com/apache/arrow-go/v18/arrow"
	"github.com/apache/arrow-go/v18/arrow/ipc"
	"google.golang.org/protobuf/encoding/protowire"

	"github.com/millrace/millrace/internal/engine/format"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// A frame of records is encoded as a FlightData message (arrow.flight.protocol). These are its field numbers.
const (
	flightHeaderField      = 2
	flightAppMetadataField = 3 // app_metadata
	flightBodyField        = 1000
)

// arrowMessageWriter is an ipc.PayloadWriter that writes each Arrow message as one frame.
type arrowMessageWriter struct {
	w           *Writer
	schema      *arrow.Schema
	wroteSchema bool
	frameParts  [][]byte // reused for each frame
}

// Start has nothing to write.
func (m *arrowMessageWriter) Start() error { return nil }

// WritePayload writes one message. The first is the schema, which has no body.
func (m *arrowMessageWriter) WritePayload(payload ipc.Payload) error {
	metadata := payload.Meta()
	defer metadata.Release()

	// Collect the body's buffers without copying them. The first part is reserved for the prefix, which needs their
	// size.
	parts := append(m.frameParts[:0], nil)
	bodyBytes := 0
	err := payload.SerializeBody(writeFunc(func(p []byte) error {
		parts = append(parts, p)
		bodyBytes += len(p)
		return nil
	}))
	if err != nil {
		return err
	}

	parts[0], m.frameParts = m.encodeFramePrefix(metadata.Bytes(), bodyBytes), parts
	defer clear(parts)
	if m.w.index != nil {
		if err := m.w.index.recordArrowMessage(metadata, parts, m.w.frameWriter.Size()); err != nil {
			return err
		}
	}
	return m.w.WriteFrame(parts...)
}

// encodeFramePrefix returns the start of a frame, up to the body. It pads the metadata, so that the body is aligned and
// can be read in place.
func (m *arrowMessageWriter) encodeFramePrefix(metadata []byte, bodyBytes int) []byte {
	const alignment = 8
	prefix := make([]byte, 0, len(metadata)+4*alignment)
	if !m.wroteSchema {
		m.wroteSchema = true
		if m.w.IsJobResult {
			prefix = protowire.AppendTag(prefix, flightAppMetadataField, protowire.BytesType)
			prefix = protowire.AppendString(prefix, format.FormatSchema(m.schema))
		}
		return protowire.AppendBytes(protowire.AppendTag(prefix, flightHeaderField, protowire.BytesType), metadata)
	}

	prefixSize := func(paddedBytes int) int {
		return protowire.SizeTag(flightHeaderField) + protowire.SizeBytes(paddedBytes) +
			protowire.SizeTag(flightBodyField) + protowire.SizeVarint(uint64(bodyBytes))
	}
	paddedBytes := len(metadata)
	for prefixSize(paddedBytes)%alignment != 0 {
		paddedBytes++
	}

	prefix = protowire.AppendVarint(protowire.AppendTag(prefix, flightHeaderField, protowire.BytesType), uint64(paddedBytes))
	prefix = append(append(prefix, metadata...), make([]byte, paddedBytes-len(metadata))...)
	return protowire.AppendVarint(protowire.AppendTag(prefix, flightBodyField, protowire.BytesType), uint64(bodyBytes))
}

// Close has nothing to write, because the output's end marks the stream's end.
func (m *arrowMessageWriter) Close() error { return nil }

// writeFunc adapts a function to io.Writer.
type writeFunc func([]byte) error

func (f writeFunc) Write(p []byte) (int, error) { return len(p), f(p) }

// readArrowMessage returns the next Arrow message of an output, in newly allocated memory.
func readArrowMessage(from *jobdata.Reader, maxFrameBytes int64) (metadata, body []byte, err error) {
	n, err := from.NextFrameOfSingleOutput()
	if err != nil {
		return nil, nil, err
	}
	if n > maxFrameBytes {
		return nil, nil, from.ReportDamage("a frame is longer than the whole output")
	}
	frame, err := from.ReadRestOfFrame(nil)
	if err != nil {
		return nil, nil, err
	}

	for len(frame) > 0 {
		field, kind, size := protowire.ConsumeField(frame)
		if size < 0 || kind != protowire.BytesType {
			return nil, nil, from.ReportDamage("a frame is not an Arrow message")
		}
		_, _, tag := protowire.ConsumeTag(frame)
		switch value, _ := protowire.ConsumeBytes(frame[tag:]); field {
		case flightHeaderField:
			metadata = value
		case flightBodyField:
			body = value
		}
		frame = frame[size:]
	}
	return metadata, body, nil
}
