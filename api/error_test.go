package api_test

import (
	"context"
	"errors"
	"testing"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/api"
)

func TestError_UnwrapsToContextErrors(t *testing.T) {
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

// Plain gRPC clients retry on the status alone, while workers and the Go client redirect on the details.
func TestError_NotLeaderIsUnavailableWithLeaderAddress(t *testing.T) {
	sent := (&api.Error{Code: api.NotLeader, Leader: "head2:7400"}).GRPCStatus()
	if sent.Code() != codes.Unavailable {
		t.Errorf("got the status %v, want Unavailable", sent.Code())
	}
	if got := api.AsError(sent.Err()); got.Code != api.NotLeader || got.Leader != "head2:7400" {
		t.Errorf("got %v and the leader %q, want NOT_LEADER and head2:7400", got.Code, got.Leader)
	}
}

func TestError_OnlyAnAlertAfterTheHandshakeIsARefusal(t *testing.T) {
	for message, want := range map[string]api.Code{
		"error reading server preface: remote error: tls: bad certificate":                 api.Forbidden,
		"transport: authentication handshake failed: remote error: tls: unrecognized name": api.Unavailable,
	} {
		if got := api.AsError(status.Error(codes.Unavailable, message)).Code; got != want {
			t.Errorf("%s: got %v, want %v", message, got, want)
		}
	}
}
