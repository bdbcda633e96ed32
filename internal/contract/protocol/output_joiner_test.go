package protocol

import (
	"io"
	"strings"
	"testing"
)

func TestOutputJoiner_SeparatesTextWithNewlines(t *testing.T) {
	long := strings.Repeat("€", 1000)
	for outputs, want := range map[string]string{
		"a|b": "a\nb", "a\n|b\n": "a\nb\n", "a||b|": "a\nb", "|a": "a", long + "|b": long + "\nb",
		"\x1f\x8bx|y": "\x1f\x8bxy", "a\x00b|c": "a\x00bc", "\xff|a|b": "\xffab",
	} {
		var got, resumed strings.Builder
		one, latest := &OutputJoiner{Writer: &got}, &OutputJoiner{}
		for output := range strings.SplitSeq(outputs, "|") {
			one.BeginOutput()
			latest = ResumeOutputJoiner(latest.Tail(), &resumed)
			io.Copy(io.MultiWriter(one, latest), strings.NewReader(output))
		}
		if got.String() != want || resumed.String() != want {
			t.Errorf("%.20q: got %.20q, and %.20q with ResumeOutputJoiner", outputs, got.String(), resumed.String())
		}
	}
}
