package gossip

import (
	"errors"
	"fmt"
	"math"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/hashicorp/memberlist"
	"google.golang.org/protobuf/encoding/protowire"
)

// A member's metadata travels in gossip packets, so it must be small. It is one format byte
// followed by a protobuf message, whose unknown fields are ignored. The member's name and
// incarnation are in its memberlist name instead.
const (
	metaFormat = 1
	// maxMetaBytes limits the encoded metadata.
	maxMetaBytes = memberlist.MetaMaxSize
	// MaxName is the maximum length of a member's name, in bytes.
	MaxName = 63
	// MaxAddresses is the maximum number of a member's gRPC addresses.
	MaxAddresses = 16
)

// The field numbers of the metadata message.
const (
	metaRole      protowire.Number = 1
	metaAddress   protowire.Number = 2
	metaSlots     protowire.Number = 3
	metaZone      protowire.Number = 4
	metaVersion   protowire.Number = 5
	metaTerm      protowire.Number = 6
	metaFieldsEnd                  = metaTerm
)

var errMeta = errors.New("invalid member metadata")

// encodeMeta encodes a member's metadata. It fails if the result is too large.
func encodeMeta(m Member) ([]byte, error) {
	b := []byte{metaFormat}
	b = appendText(b, metaRole, string(m.Role))
	for _, a := range m.Addresses {
		b = appendText(b, metaAddress, a)
	}
	if m.Slots != 0 {
		b = protowire.AppendTag(b, metaSlots, protowire.VarintType)
		b = protowire.AppendVarint(b, uint64(m.Slots))
	}
	b = appendText(b, metaZone, m.Zone)
	b = appendText(b, metaVersion, m.Version)
	if m.Role == Coordinator { // fixed size, so that every later term fits
		b = protowire.AppendTag(b, metaTerm, protowire.Fixed64Type)
		b = protowire.AppendFixed64(b, m.Term)
	}
	if len(b) > maxMetaBytes {
		return nil, fmt.Errorf("gossip allows %d bytes per member, but the addresses, zone (%d bytes) and version (%d bytes) take %d: give fewer or shorter ones",
			maxMetaBytes, len(m.Zone), len(m.Version), len(b))
	}
	return b, nil
}

func appendText(b []byte, field protowire.Number, text string) []byte {
	if text == "" {
		return b
	}
	b = protowire.AppendTag(b, field, protowire.BytesType)
	return protowire.AppendString(b, text)
}

// decodeMeta decodes metadata into m.
func decodeMeta(b []byte, m *Member) error {
	if len(b) == 0 || b[0] != metaFormat {
		return errMeta
	}
	for b = b[1:]; len(b) > 0; {
		field, kind, n := protowire.ConsumeTag(b)
		if n < 0 {
			return errMeta
		}
		b = b[n:]
		if n = decodeField(b, field, kind, m); n < 0 {
			return errMeta
		}
		b = b[n:]
	}
	if m.Role == "" || len(m.Addresses) > MaxAddresses {
		return errMeta
	}
	return nil
}

// decodeField decodes one field's value into m. It returns the value's length, or a negative
// number if the value is invalid.
func decodeField(b []byte, field protowire.Number, kind protowire.Type, m *Member) int {
	switch {
	case field > metaFieldsEnd:
		return protowire.ConsumeFieldValue(field, kind, b)
	case field == metaSlots && kind == protowire.VarintType:
		slots, n := protowire.ConsumeVarint(b)
		if slots > math.MaxInt32 {
			return -1
		}
		m.Slots = int(slots)
		return n
	case field == metaTerm && kind == protowire.Fixed64Type:
		term, n := protowire.ConsumeFixed64(b)
		m.Term = term
		return n
	case field == metaSlots, field == metaTerm, kind != protowire.BytesType:
		return -1
	}
	text, n := protowire.ConsumeString(b)
	if n < 0 || text == "" || !utf8.ValidString(text) {
		return -1
	}
	m.set(field, text)
	return n
}

func (m *Member) set(field protowire.Number, text string) {
	switch field {
	case metaRole:
		m.Role = Role(text)
	case metaAddress:
		m.Addresses = append(m.Addresses, text)
	case metaZone:
		m.Zone = text
	case metaVersion:
		m.Version = text
	}
}

// gossipName returns the memberlist name of a process. It includes the incarnation, so that a
// restart on another port is not a name conflict.
func gossipName(name string, incarnation uint64) string {
	return name + "/" + strconv.FormatUint(incarnation, 10)
}

// splitName is the inverse of gossipName.
func splitName(full string) (name string, incarnation uint64, err error) {
	slash := strings.LastIndexByte(full, '/')
	if slash < 1 || slash > MaxName {
		return "", 0, errMeta
	}
	incarnation, err = strconv.ParseUint(full[slash+1:], 10, 64)
	if err != nil {
		return "", 0, errMeta
	}
	return full[:slash], incarnation, nil
}
