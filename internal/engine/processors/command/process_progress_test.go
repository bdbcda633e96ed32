package command

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/redact"
)

func TestOutputTail_FormatsLastLineAndTail(t *testing.T) {
	for _, c := range []struct{ written, line, end string }{
		{"a\nb\n\n", "b", "a\nb\n\n"},
		{"10%\r20%", "20%", "10%\r20%"},
		{"\x1b[31mred\x1b[0m\n", "red", "red\n"},
		{"a\x00b", "", "(3 bytes of binary data)"},
		{"caf\xe9\nok", "ok", "caf\uFFFD\nok"},
		{"key hunter22\n", "key (hidden)", "key (hidden)\n"},
	} {
		r := outputTail{secrets: redact.Secrets{"hunter22"}}
		for _, b := range []byte(c.written) {
			r.add([]byte{b})
		}
		if line, _ := r.lastLine(); line != c.line || r.formatForFailure() != c.end {
			t.Errorf("%q: the line is %q, and the end %q", c.written, line, r.formatForFailure())
		}
	}
}

func TestOutputTail_NeverExposesPartialSecret(t *testing.T) {
	const secret = "0123456789012345678x"
	for shift := range len(secret) {
		r := outputTail{secrets: redact.Secrets{secret}}
		r.add([]byte(strings.Repeat(secret+"\n", protocol.MaxFailureOutputBytes) + secret[:shift]))
		line, _ := r.lastLine()
		if r.add([]byte(secret[shift:] + strings.Repeat(" ", shift))); strings.ContainsAny(line+r.formatForFailure(), secret) {
			t.Errorf("the line is %q, and the end %.50q", line, r.formatForFailure())
		}
	}
}
