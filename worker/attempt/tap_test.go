package attempt

import (
	"io"
	"testing"

	"github.com/millrace/millrace/internal/engine/processor"
)

// nowhere is an output that discards everything.
type nowhere struct{ processor.Output }

func (nowhere) Write(p []byte) (int, error) { return len(p), nil }

func TestTapCountsRecords(t *testing.T) {
	for text, want := range map[string]int64{"": 0, "a": 1, "a\n": 1, "a\nb": 2, "a\n\n": 2} {
		counted := &tap{Output: nowhere{}}
		io.WriteString(counted, text)
		if counted.total() != want {
			t.Errorf("%q has %d records, want %d", text, counted.total(), want)
		}
	}
}
