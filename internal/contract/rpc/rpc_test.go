package rpc

import (
	"slices"
	"strings"
	"testing"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/jobspec"
)

func TestValidationError_CountsOmittedFaults(t *testing.T) {
	faults := slices.Repeat(jobspec.Faults{{Path: "params.a", Problem: "is empty"}}, maxListedFaults+7)
	e := api.AsError(ValidationError(faults))
	if len(e.Violations) != maxListedFaults || !strings.HasSuffix(e.Message, "and 7 more") {
		t.Errorf("got %d violations and the message %q, want a message that counts the omitted faults", len(e.Violations), e.Message)
	}
}
