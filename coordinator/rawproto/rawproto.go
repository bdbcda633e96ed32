// Package rawproto handles encoded protobuf messages. It finds a field without decoding the rest, estimates the
// memory that decoding would need, and lets gRPC carry encoded messages unchanged. It doesn't interpret the messages.
//
// This package is not part of the public API, and makes no compatibility promise.
package rawproto

import (
	"google.golang.org/grpc/encoding"
	"google.golang.org/grpc/encoding/proto"
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
)

// FindField returns the value of the first length-delimited field that has the given field number. The value points
// into the message.
func FindField(message []byte, number protowire.Number) (value []byte, found bool) {
	for len(message) > 0 {
		fieldNumber, wireType, size := protowire.ConsumeTag(message)
		if size < 0 {
			break
		}
		message = message[size:]

		if fieldNumber == number && wireType == protowire.BytesType {
			value, size = protowire.ConsumeBytes(message)
			return value, size >= 0
		}
		size = protowire.ConsumeFieldValue(fieldNumber, wireType, message)
		if size < 0 {
			break
		}
		message = message[size:]
	}
	return nil, false
}

// Message is a received message that is still encoded.
type Message []byte

// minPooledBufferBytes is the smallest buffer that gRPC returns to its pool.
const minPooledBufferBytes = 1<<10 + 1

// MessageWithCallback is an encoded message with a callback, OnWritten, which is called when gRPC has written or
// dropped the message. If the connection breaks, OnWritten may never be called. Several messages may share the same
// Data.
//
// gRPC has no such callback, but it returns each buffer to its pool when it is done. A MessageWithCallback therefore
// acts as the pool of its own buffer.
type MessageWithCallback struct {
	Data      []byte
	OnWritten func()
}

// Get implements mem.BufferPool. It is never called.
func (*MessageWithCallback) Get(length int) *[]byte { b := make([]byte, length); return &b }

// Put implements mem.BufferPool. gRPC calls it when it has finished with the message's buffer.
func (t *MessageWithCallback) Put(*[]byte) { t.OnWritten() }

// Codec returns a gRPC codec that sends a *MessageWithCallback and receives a *Message unchanged. It treats all other
// messages as protobuf.
func Codec() encoding.CodecV2 { return passthroughCodec{encoding.GetCodecV2(proto.Name)} }

type passthroughCodec struct{ encoding.CodecV2 }

// Marshal encodes a message.
func (c passthroughCodec) Marshal(v any) (mem.BufferSlice, error) {
	m, ok := v.(*MessageWithCallback)
	if !ok {
		return c.CodecV2.Marshal(v)
	}

	data := m.Data
	// gRPC doesn't call Put for small buffers, so copy the data into a larger buffer.
	if mem.IsBelowBufferPoolingThreshold(cap(data)) {
		data = append(make([]byte, 0, minPooledBufferBytes), data...)
	}
	return mem.BufferSlice{mem.NewBuffer(&data, m)}, nil
}

// Unmarshal decodes a message.
func (c passthroughCodec) Unmarshal(data mem.BufferSlice, v any) error {
	if m, ok := v.(*Message); ok {
		*m = data.Materialize()
		return nil
	}
	return c.CodecV2.Unmarshal(data, v)
}
