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
// metadata, because they are part of the memberlist node name (see formatNodeName).
const (
	metadataFormatVersion = 1
	// maxMetadataBytes limits the encoded metadata.
	maxMetadataBytes = memberlist.MetaMaxSize
	// MaxNameBytes is the maximum length of a member's name, in bytes.
	MaxNameBytes = 63
	// MaxGRPCAddresses is the maximum number of a member's gRPC addresses.
	MaxGRPCAddresses = 16
)

var errInvalidMetadata = errors.New("invalid member metadata")

// encodeMetadata encodes a member's metadata. It fails if the result is too large.
func encodeMetadata(m Member) ([]byte, error) {
	meta := &workpb.MemberMetadata{
		Role:      string(m.Role),
		Addresses: m.GRPCAddresses,
		Slots:     uint64(m.Slots),
		Zone:      m.Zone,
		Version:   m.Version,
	}
	// Always encode the term and the log name, even when they are zero. The size then stays the same when the
	// coordinator becomes the leader, so the metadata still fits.
	if m.Role == Coordinator {
		meta.Term = &m.LeaderTerm
		meta.LogName = m.LeaderLogName[:]
	}

	b, err := proto.MarshalOptions{}.MarshalAppend([]byte{metadataFormatVersion}, meta)
	if err != nil {
		return nil, fmt.Errorf("the addresses, zone and version of a gossip member must be UTF-8: %w", err)
	}
	if len(b) > maxMetadataBytes {
		return nil, fmt.Errorf("gossip allows %d bytes per member, "+
			"but the addresses, zone (%d bytes) and version (%d bytes) take %d: give fewer or shorter ones",
			maxMetadataBytes, len(m.Zone), len(m.Version), len(b))
	}
	return b, nil
}

func decodeMetadata(b []byte, m *Member) error {
	if len(b) == 0 || b[0] != metadataFormatVersion {
		return errInvalidMetadata
	}
	meta := &workpb.MemberMetadata{}
	if err := proto.Unmarshal(b[1:], meta); err != nil {
		return errInvalidMetadata
	}

	hasValidAddresses := len(meta.Addresses) <= MaxGRPCAddresses && !slices.Contains(meta.Addresses, "")
	if meta.Role == "" || !hasValidAddresses || meta.Slots > math.MaxInt32 {
		return errInvalidMetadata
	}

	m.Role = Role(meta.Role)
	m.GRPCAddresses = meta.Addresses
	m.Slots = int(meta.Slots)
	m.Zone = meta.Zone
	m.Version = meta.Version
	if m.Role == Coordinator {
		m.LeaderTerm = meta.GetTerm()
		copy(m.LeaderLogName[:], meta.LogName)
	}
	return nil
}

// formatNodeName returns the memberlist name of a process. It includes the incarnation, so that a
// restart on another port is not a name conflict.
func formatNodeName(name string, incarnation uint64) string {
	return name + "/" + strconv.FormatUint(incarnation, 10)
}

// parseNodeName is the inverse of formatNodeName.
func parseNodeName(full string) (name string, incarnation uint64, err error) {
	slash := strings.LastIndexByte(full, '/')
	if slash < 1 || slash > MaxNameBytes {
		return "", 0, errInvalidMetadata
	}
	incarnation, err = strconv.ParseUint(full[slash+1:], 10, 64)
	if err != nil {
		return "", 0, errInvalidMetadata
	}
	return full[:slash], incarnation, nil
}
