package sources

import (
	"testing"
	"time"
)

func TestBuffer_MessageMetadataCountsTowardLimit(t *testing.T) {
	b, p := NewBuffer(), Chunk{To: 1, Text: []byte("\n"), MessageEnds: []MessageEnd{{Bytes: 1, Position: 1, Envelope: "0123456789"}}}
	b.MaxBytes = 20
	for range 2 {
		if got := [...]bool{b.tryPut(p), b.tryPut(p), b.tryPut(p)}; got != [...]bool{true, true, false} {
			t.Errorf("got room %v, want it for two messages", got)
		}
		b.Take(b.MaxBytes, time.Now(), nil)
	}
}
