// Package wire converts between protobuf messages and the ledger's structs. It decides which fields
// the ledger sees and which pass through as bytes, and it rejects values that would break the
// ledger's assumptions. The ledger decides what the messages lead to.
package wire

import (
	"fmt"

	"google.golang.org/protobuf/proto"
)

// Marshal encodes a message deterministically.
func Marshal(m proto.Message) []byte {
	b, err := proto.MarshalOptions{Deterministic: true}.Marshal(m)
	if err != nil {
		panic(fmt.Sprintf("wire: encode %T: %v", m, err)) // decoded messages have valid UTF-8
	}
	return b
}

// unmarshal decodes what Marshal encoded.
func unmarshal[M any, P interface {
	*M
	proto.Message
}](b []byte) P {
	m := P(new(M))
	if err := proto.Unmarshal(b, m); err != nil {
		panic(fmt.Sprintf("wire: decode %T: %v", m, err)) // only Marshal's bytes come here
	}
	return m
}
