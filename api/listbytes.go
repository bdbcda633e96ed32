package api

import (
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// The estimated memory for one entry of a decoded list or map, without its text.
const (
	messageEntryBytes = 256
	scalarEntryBytes  = 32
	packedEntryBytes  = 8 // the decoder allocates a packed list at its exact size
)

// ListBytes estimates the memory that the lists and maps of an encoded message take once it is
// decoded. That can be a hundred times the message's size, since an empty entry is encoded in
// two bytes. The count ends at malformed data, and at the depth that the decoder rejects.
//
// A packed list or a message may be encoded in pieces. The decoder can then copy a whole list for
// each piece, which takes quadratic time. So each further piece counts as the longest possible list.
func ListBytes(data []byte, message protoreflect.MessageDescriptor) int64 {
	return listMeter{pieceBytes: packedEntryBytes * int64(len(data))}.message(data, message, protowire.DefaultRecursionLimit)
}

// listMeter measures the parts of one encoded message.
type listMeter struct{ pieceBytes int64 }

func (m listMeter) message(data []byte, message protoreflect.MessageDescriptor, depthLeft int) (total int64) {
	seen := make([]protowire.Number, 0, 16) // the packed lists and single messages so far
	for len(data) > 0 && depthLeft > 0 {
		number, wireType, size := protowire.ConsumeField(data)
		if size < 0 {
			break
		}
		var content []byte
		if wireType == protowire.BytesType {
			_, _, tag := protowire.ConsumeTag(data)
			content, _ = protowire.ConsumeBytes(data[tag:])
		}
		data = data[size:]
		field := message.Fields().ByNumber(number)
		if field == nil {
			continue
		}
		total += m.field(content, field, depthLeft-1)
		switch merges := field.IsPacked() || field.Message() != nil && field.Cardinality() != protoreflect.Repeated; {
		case !merges || wireType != protowire.BytesType:
		case slices.Contains(seen, number):
			total += m.pieceBytes
		default:
			seen = append(seen, number)
		}
	}
	return total
}

func (m listMeter) field(content []byte, field protoreflect.FieldDescriptor, depthLeft int) int64 {
	switch repeated := field.Cardinality() == protoreflect.Repeated; {
	case field.Message() != nil && repeated:
		return messageEntryBytes + m.message(content, field.Message(), depthLeft)
	case field.Message() != nil:
		return m.message(content, field.Message(), depthLeft)
	case field.IsPacked():
		return scalarEntryBytes + packedEntryBytes*countVarints(content)
	case repeated:
		return scalarEntryBytes
	}
	return 0
}

// countVarints counts the numbers in a packed list. Only the last byte of each is below 0x80.
func countVarints(packed []byte) (n int64) {
	for _, b := range packed {
		if b < 0x80 {
			n++
		}
	}
	return n
}
