package gossip

import (
	"errors"
	"fmt"
	"math"
	"slices"
	"strconv"
	"strings"

	"github.com/hashicorp/memberlist"
	"google.golang.org/protobuf/proto"

	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// A member's metadata travels in gossip packets, so it must be small. It is one format byte followed by a
// workpb.MemberMetadata, whose unknown fields are ignored. The member's name and incarnation are not in the
// metadata, because they are part of the memberlist node name (see gossipName).
const (
	metaFormat = 1
	// maxMetaBytes limits the encoded metadata.
	maxMetaBytes = memberlist.MetaMaxSize
	// MaxName is the maximum length of a member's name, in bytes.
	MaxName = 63
	// MaxAddresses is the maximum number of a member's gRPC addresses.
	MaxAddresses = 16
)

var errMeta = errors.New("invalid member metadata")

// encodeMeta encodes a member's metadata. It fails if the result is too large.
func encodeMeta(m Member) ([]byte, error) {
	meta := &workpb.MemberMetadata{Role: string(m.Role), Addresses: m.Addresses, Slots: uint64(m.Slots), Zone: m.Zone, Version: m.Version}
	// Always encode the term and the log name, even when they are zero. The size then stays the same when the
	// coordinator becomes the leader, so the metadata still fits.
	if m.Role == Coordinator {
		meta.Term = &m.Term
		meta.Log = m.Log[:]
	}
	b, err := proto.MarshalOptions{}.MarshalAppend([]byte{metaFormat}, meta)
	if err != nil {
		return nil, fmt.Errorf("the addresses, zone and version of a gossip member must be UTF-8: %w", err)
	}
	if len(b) > maxMetaBytes {
		return nil, fmt.Errorf("gossip allows %d bytes per member, but the addresses, zone (%d bytes) and version (%d bytes) take %d: give fewer or shorter ones",
			maxMetaBytes, len(m.Zone), len(m.Version), len(b))
	}
	return b, nil
}

// decodeMeta decodes metadata into m.
func decodeMeta(b []byte, m *Member) error {
	meta := &workpb.MemberMetadata{}
	if len(b) == 0 || b[0] != metaFormat || proto.Unmarshal(b[1:], meta) != nil {
		return errMeta
	}
	if meta.Role == "" || len(meta.Addresses) > MaxAddresses || slices.Contains(meta.Addresses, "") || meta.Slots > math.MaxInt32 {
		return errMeta
	}
	m.Role = Role(meta.Role)
	m.Addresses = meta.Addresses
	m.Slots = int(meta.Slots)
	m.Zone = meta.Zone
	m.Version = meta.Version
	if m.Role == Coordinator {
		m.Term = meta.GetTerm()
		copy(m.Log[:], meta.Log)
	}
	return nil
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
