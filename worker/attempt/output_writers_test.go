package attempt

import (
	"io"
	"testing"

	"github.com/millrace/millrace/internal/engine/processor"
)

// discardOutput is an output that discards everything.
type discardOutput struct{ processor.Output }

func (discardOutput) Write(p []byte) (int, error) { return len(p), nil }

func TestRecordCounter_CountsUnterminatedLine(t *testing.T) {
	for text, want := range map[string]int64{"": 0, "a": 1, "a\n": 1, "a\nb": 2, "a\n\n": 2} {
		counted := &recordCounter{Output: discardOutput{}}
		io.WriteString(counted, text)
		if counted.totalRecords() != want {
			t.Errorf("%q has %d records, want %d", text, counted.totalRecords(), want)
		}
	}
}
