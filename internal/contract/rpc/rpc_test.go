package rpc

import (
	"strings"
	"testing"

	"github.com/millrace/millrace/internal/contract/jobspec"
)

func TestValidationError_TruncatesLongLists(t *testing.T) {
	faults := make(jobspec.Faults, 100_000)
	for i := range faults {
		faults[i] = jobspec.Fault{Path: "source.files", Problem: "is empty"}
	}
	if text := ValidationError(faults).Error(); len(text) > 10_000 || !strings.HasSuffix(text, "and 99900 more") {
		t.Errorf("got %d bytes that end in %q, want a short text that counts the omitted faults", len(text), text[len(text)-30:])
	}
}
