package rawproto

import (
	"fmt"
	"slices"

	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// The estimated bytes of memory for one entry of a decoded list or map, not counting the content of strings.
const (
	MessageEntryBytes = 256
	scalarEntryBytes  = 32
	packedEntryBytes  = 8 // no allowance for growth, as a packed list is allocated at its exact size
)

// EstimateRepeatedFieldMemory estimates the memory that the lists and maps of an encoded message will need after
// decoding. That can be a hundred times the message's size, since an empty entry is encoded in two bytes. It stops
// counting at malformed data, and at the nesting depth that the decoder rejects.
//
// It returns an error if a packed list or a non-repeated message field is encoded in several parts.
// No encoder does that, and the decoder would copy the whole list for each part, which takes
// quadratic time.
func EstimateRepeatedFieldMemory(data []byte, message protoreflect.MessageDescriptor) (int64, error) {
	return estimateNestedFieldMemory(data, message, protowire.DefaultRecursionLimit)
}

func estimateNestedFieldMemory(data []byte, message protoreflect.MessageDescriptor, depthLeft int) (total int64, _ error) {
	// seen lists the fields so far that may occur only once: packed lists and non-repeated messages.
	seen := make([]protowire.Number, 0, 16)
	for len(data) > 0 && depthLeft > 0 {
		number, wireType, size := protowire.ConsumeField(data)
		if size < 0 {
			break
		}
		encoded := data[:size]
		field := message.Fields().ByNumber(number)
		data = data[size:]
		if field == nil { // an unknown field is not decoded
			continue
		}

		var content []byte
		if wireType == protowire.BytesType {
			_, _, tagBytes := protowire.ConsumeTag(encoded)
			content, _ = protowire.ConsumeBytes(encoded[tagBytes:])
		}
		if wireType == protowire.BytesType && isMergedWhenEncodedTwice(field) {
			if slices.Contains(seen, number) {
				return 0, fmt.Errorf("the field %s is encoded more than once", field.FullName())
			}
			seen = append(seen, number)
		}

		total += estimateDecodedElementBytes(content, field)
		if field.Message() != nil {
			nestedBytes, err := estimateNestedFieldMemory(content, field.Message(), depthLeft-1)
			if err != nil {
				return 0, err
			}
			total += nestedBytes
		}
	}
	return total, nil
}

// isMergedWhenEncodedTwice reports whether the decoder merges all occurrences of a field into one value.
func isMergedWhenEncodedTwice(field protoreflect.FieldDescriptor) bool {
	return field.IsPacked() || field.Message() != nil && field.Cardinality() != protoreflect.Repeated
}

// estimateDecodedElementBytes estimates the memory for one occurrence of a field, not counting the lists nested inside
// it.
func estimateDecodedElementBytes(content []byte, field protoreflect.FieldDescriptor) int64 {
	switch {
	case field.Cardinality() != protoreflect.Repeated:
		return 0
	case field.Message() != nil:
		return MessageEntryBytes
	case field.IsPacked():
		return scalarEntryBytes + packedEntryBytes*countVarints(content)
	}
	return scalarEntryBytes
}

// countVarints counts the varints in a packed list. Each varint has exactly one byte below 0x80: its last byte.
func countVarints(packed []byte) (n int64) {
	for _, b := range packed {
		if b < 0x80 {
			n++
		}
	}
	return n
}
