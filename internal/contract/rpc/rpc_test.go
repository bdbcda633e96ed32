package rpc

import (
	"encoding/base64"
	"fmt"
	"strings"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/tests/must"
)

// The gRPC libraries of other languages drop an error whose trailers exceed 8 KiB.
func TestValidationError_FitsIntoTrailers(t *testing.T) {
	for _, text := range []string{"", "is empty", strings.Repeat("ü", 100), strings.Repeat("ü", 100_000)} {
		for _, path := range []string{"", "params." + text} {
			faults := make(jobspec.Faults, 100_000)
			for i := range faults {
				faults[i] = jobspec.Fault{Path: path, Problem: text}
			}
			e := api.AsError(ValidationError(faults))
			if len(e.Violations) == 0 || !strings.HasSuffix(e.Message, fmt.Sprintf("and %d more", len(faults)-len(e.Violations))) {
				t.Errorf("got %d violations and the message %q, want a message that counts the omitted faults", len(e.Violations), e.Message)
			}

			const otherTrailerBytes = 300
			details := must.Get(proto.Marshal(e.GRPCStatus().Proto()))
			if size := 3*len(e.Message) + base64.StdEncoding.EncodedLen(len(details)) + otherTrailerBytes; size > 8<<10 {
				t.Errorf("with faults of %d bytes, the trailers can have %d bytes", len(faults[0].String()), size)
			}
		}
	}
}
