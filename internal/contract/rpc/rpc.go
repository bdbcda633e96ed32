// Package rpc builds the errors that Millrace's services return, and calls the private PlanService. It complements
// package api with what only Millrace's own processes need, and leaves the meaning of each error code to that package.
package rpc

import (
	"context"
	"fmt"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
)

// Errorf returns an error with a code and a formatted message.
func Errorf(code api.Code, format string, args ...any) *api.Error {
	return &api.Error{Code: code, Message: fmt.Sprintf(format, args...)}
}

// RetryDelay is the pause after which a client may repeat a call that was refused because the coordinator was busy.
const RetryDelay = 100 * time.Millisecond

// TryAgainErrorf returns the error for a limit that clears up by itself. Clients repeat such a call after a pause.
func TryAgainErrorf(format string, args ...any) *api.Error {
	return &api.Error{Code: api.Full, Message: fmt.Sprintf(format, args...) + ": try again in a moment", RetryAfter: RetryDelay}
}

// ErrorFromNote returns an error that consists of a note.
func ErrorFromNote(code api.Code, n *pb.Note) error {
	return &api.Error{Code: code, Message: n.GetText(), Note: n}
}

// JobRestartedError returns the error that a client gets if a job restarts while the client is reading its result.
func JobRestartedError(id string) error {
	return Errorf(api.Stale, "job %s has started again with wider column types: discard its rows, and read the result again", id)
}

// Client is a client of a coordinator, such as an *api.Client.
type Client interface {
	Conn() grpc.ClientConnInterface
}

// ExplainJob returns a job's plan, and why its batches are waiting.
func ExplainJob(ctx context.Context, c Client, id string) (*workpb.ExplainJobResponse, error) {
	return callExplainJob(ctx, c, &workpb.ExplainJobRequest{Id: id})
}

// GetWaitReasons returns the reasons why a job's batches are waiting. It is meant for polling, so it sets AllowStale
// and may get an outdated response.
func GetWaitReasons(ctx context.Context, c Client, id string) ([]string, error) {
	response, err := callExplainJob(ctx, c, &workpb.ExplainJobRequest{Id: id, AllowStale: true})
	return response.GetWaiting(), err
}

// ListRunningBatches returns up to 1,000 of a job's leased batches, oldest first.
func ListRunningBatches(ctx context.Context, c Client, id string) ([]*pb.RunningBatch, error) {
	response, err := callExplainJob(ctx, c, &workpb.ExplainJobRequest{Id: id, Running: true})
	return response.GetRunning(), err
}

func callExplainJob(ctx context.Context, c Client, request *workpb.ExplainJobRequest) (*workpb.ExplainJobResponse, error) {
	return withAPIError(workpb.NewPlanServiceClient(c.Conn()).ExplainJob(ctx, request))
}

// GetBatch returns a batch as a worker receives it, so that it can be run on its own.
func GetBatch(ctx context.Context, c Client, request *workpb.GetBatchRequest) (*workpb.GetBatchResponse, error) {
	return withAPIError(workpb.NewPlanServiceClient(c.Conn()).GetBatch(ctx, request))
}

// withAPIError passes on a gRPC call's response, and converts the call's error to an *api.Error.
func withAPIError[T any](response T, err error) (T, error) {
	if err != nil {
		return response, api.AsError(err)
	}
	return response, nil
}
