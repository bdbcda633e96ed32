package output

import (
	"io"
	"strings"
	"testing"
)

func TestTextOutputsAreSeparatedByNewlines(t *testing.T) {
	long := strings.Repeat("€", 1000)
	for outputs, want := range map[string]string{
		"a|b": "a\nb", "a\n|b\n": "a\nb\n", "a||b|": "a\nb", "|a": "a", long + "|b": long + "\nb",
		"\x1f\x8bx|y": "\x1f\x8bxy", "a\x00b|c": "a\x00bc", "\xff|a|b": "\xffab",
	} {
		var got strings.Builder
		err := concatenate(func(yield func(io.Reader, error) bool) {
			for output := range strings.SplitSeq(outputs, "|") {
				yield(strings.NewReader(output), nil)
			}
		}, &got)
		if err != nil || got.String() != want {
			t.Errorf("%.20q: got %.20q, %v", outputs, got.String(), err)
		}
	}
}
