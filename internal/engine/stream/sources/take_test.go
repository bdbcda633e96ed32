package sources

import (
	"fmt"
	"testing"
	"time"

	"github.com/millrace/millrace/internal/engine/format/textreader"
)

func TestBuffer_TakeSplitsAtRecordBoundaries(t *testing.T) {
	messages := []MessageEnd{{Bytes: 4, Position: 3}, {Bytes: 2, Position: 5}, {Bytes: 2, Position: 7}}
	for _, c := range []struct {
		ends  []MessageEnd
		most  int64
		until Positions
		want  string // each bundle's text, followed by its end position
	}{
		{nil, 1, nil, "a\n2b\n4c\n6d\n8"},
		{nil, 5, nil, "a\nb\n4c\nd\n8"},
		{nil, 5, Positions{"f": 6}, "a\nb\n4c\n6"},
		{messages, 1, nil, "a\nb\n3c\n5d\n8"},
		{messages, 1, Positions{"f": 6}, "a\nb\n3c\n6"},
	} {
		b, got := NewBuffer(), ""
		b.Dialect = &textreader.Dialect{Format: textreader.Lines}
		b.tryPut(Chunk{Fragment: "f", To: 8, Text: []byte("a\nb\nc\nd\n"), MessageEnds: c.ends})
		for range 5 {
			for _, p := range b.Take(c.most, time.Now(), c.until) {
				got += fmt.Sprint(string(p.Text), p.To)
			}
		}
		if got != c.want {
			t.Errorf("took %q, want %q", got, c.want)
		}
	}
}
