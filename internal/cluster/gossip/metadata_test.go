package gossip

import (
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
)

func TestMetadata_RoundTrips(t *testing.T) {
	for _, want := range []Member{
		{Role: Coordinator},
		{Role: Coordinator, LeaderTerm: 1 << 63},
		{Role: Worker, GRPCAddresses: []string{"10.0.0.1:7", "[fd00::1]:7"}, Slots: 4096, Zone: "rack 7, łódź", Version: "v1.2.3"},
		{Role: Worker, GRPCAddresses: makeAddresses(MaxGRPCAddresses), Slots: 1},
	} {
		b, err := encodeMetadata(want)
		if err != nil {
			t.Fatal(err)
		}
		var got Member
		if err := decodeMetadata(b, &got); err != nil || fmt.Sprint(got) != fmt.Sprint(want) {
			t.Errorf("%+v came back as %+v, %v", want, got, err)
		}
	}
}

func makeAddresses(n int) (addresses []string) {
	for i := range n {
		addresses = append(addresses, fmt.Sprintf("192.168.100.%d:54321", i+100))
	}
	return addresses
}

func TestMetadata_RejectsOversizedEncoding(t *testing.T) {
	_, err := encodeMetadata(Member{Role: Worker, Zone: strings.Repeat("z", 300), Version: strings.Repeat("v", 300)})
	if err == nil || !strings.Contains(err.Error(), "zone (300 bytes)") || !strings.Contains(err.Error(), "512 bytes") {
		t.Errorf("got %v, want an error with the zone's size and the limit", err)
	}
	if _, err := encodeMetadata(Member{Role: Worker, GRPCAddresses: makeAddresses(MaxGRPCAddresses), Zone: strings.Repeat("z", 63)}); err != nil {
		t.Errorf("MaxGRPCAddresses addresses and a long zone don't fit: %v", err)
	}
}

// Unknown fields are ignored, and malformed metadata is rejected.
func TestMetadata_IgnoresUnknownFieldsAndRejectsMalformedInput(t *testing.T) {
	newer, err := encodeMetadata(Member{Role: Worker, Slots: 3})
	if err != nil {
		t.Fatal(err)
	}
	newer = protowire.AppendTag(newer, 99, protowire.BytesType)
	newer = protowire.AppendString(newer, "something new")
	var m Member
	if err := decodeMetadata(newer, &m); err != nil || m.Slots != 3 {
		t.Errorf("metadata with an unknown field: got %+v, %v; want 3 slots", m, err)
	}
	for name, b := range map[string][]byte{
		"empty": nil, "another format": {2, 10, 1, 'x'}, "no role": {1}, "truncated": {1, 10, 9, 'x'},
		"not text": {1, 10, 1, 0xff}, "many slots": append([]byte{1, 10, 1, 'x', 24}, protowire.AppendVarint(nil, 1<<40)...),
	} {
		if err := decodeMetadata(b, &Member{}); err == nil {
			t.Errorf("%s: got no error", name)
		}
	}
}

func TestNodeName_RoundTripsAndRejectsMalformedNames(t *testing.T) {
	for _, name := range []string{"a", "rack/7/host", strings.Repeat("n", MaxNameBytes)} {
		got, incarnation, err := parseNodeName(formatNodeName(name, 1<<63))
		if err != nil || got != name || incarnation != 1<<63 {
			t.Errorf("%s came back as %s, %d, %v", name, got, incarnation, err)
		}
	}
	for _, bad := range []string{"", "a", "/1", "a/", "a/-1", "a/x", strings.Repeat("n", MaxNameBytes+1) + "/1"} {
		if _, _, err := parseNodeName(bad); err == nil {
			t.Errorf("%q: got no error", bad)
		}
	}
}

// Any metadata that decodes survives a round trip.
func FuzzMetadata(f *testing.F) {
	b, _ := encodeMetadata(Member{Role: Worker, GRPCAddresses: makeAddresses(2), Slots: 3, Zone: "z", Version: "v"})
	f.Add(b)
	f.Add([]byte{1, 10, 1, 'x', 24, 3})
	f.Add([]byte("\x01\n\x06worker100000000")) // a worker with a term
	f.Fuzz(func(t *testing.T, b []byte) {
		var m, again Member
		if decodeMetadata(b, &m) != nil {
			return
		}
		written, err := encodeMetadata(m)
		if err != nil {
			if len(b) <= maxMetadataBytes {
				t.Fatalf("%d bytes do not fit when written again: %v", len(b), err)
			}
			return
		}
		if err := decodeMetadata(written, &again); err != nil || fmt.Sprint(m) != fmt.Sprint(again) {
			t.Fatalf("%+v came back as %+v, %v", m, again, err)
		}
	})
}
