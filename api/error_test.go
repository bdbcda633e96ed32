package api_test

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/api"
)

func TestErrorsFollowGoConventions(t *testing.T) {
	if code := api.CodeOf(nil); code != api.OK {
		t.Errorf("nil has the code %v", code)
	}
	for _, cause := range []error{context.Canceled, context.DeadlineExceeded} {
		for _, err := range []error{cause, status.FromContextError(cause).Err()} {
			if !errors.Is(api.AsError(err), cause) {
				t.Errorf("%v doesn't match %v", err, cause)
			}
		}
	}
	ofJob := &api.Error{Code: api.Cancelled, Message: "the job was cancelled"}
	if errors.Is(api.AsError(ofJob.GRPCStatus().Err()), context.Canceled) {
		t.Error("a cancelled job matches a cancelled context")
	}
}
