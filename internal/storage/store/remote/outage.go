package remote

import (
	"context"
	"errors"
	"io"
	"syscall"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/internal/storage/store"
)

// A transfer must outlast an outage of the store, but one unreadable object must not hang its job. A worker cannot tell
// these cases apart, whereas the leader can, because its log is in the same store:
//
//  1. If a worker's direct access fails, the worker repeats the call through the coordinator. See FallbackStore.
//  2. If the call fails there too, the leader writes a log entry, and delays its response until that entry is durable.
//     The worker therefore waits for the whole outage, without sending its data again and again.
//  3. The response is UNAVAILABLE, so LeaderConn repeats the call. The failure counts toward its limit, unless the log
//     has stalled in step 2.

// AwaitLogWriteFunc writes an entry to the leader's log, waits until it is durable, and reports whether the log has
// stalled in the meantime. It fails if ctx ends, or if the coordinator does not lead.
type AwaitLogWriteFunc func(ctx context.Context) (stalled bool, err error)

// storeFailureReason says, in the ErrorInfo of a status, why the coordinator could not use its store.
type storeFailureReason string

const (
	reasonObjectFailed storeFailureReason = "OBJECT_FAILED" // the call failed although the log works
	reasonLogStalled   storeFailureReason = "LOG_STALLED"   // the call failed in an outage, which is now over

	errorInfoDomain = "millrace.store"
)

// isStoreFailure reports whether an error means that a store is not working. A missing object or a full disk is not a
// failure of the store, because repeating the call would give the same result.
func isStoreFailure(ctx context.Context, err error) bool {
	if err == nil || err == io.EOF || ctx.Err() != nil {
		return false
	}
	for _, definite := range []error{store.ErrExists, store.ErrMissing, store.ErrInvalidName, store.ErrDamaged, syscall.ENOSPC} {
		if errors.Is(err, definite) {
			return false
		}
	}
	return true
}

// awaitStoreRecovery converts the error of a call to a gRPC status. If the store has failed, it first waits until the
// log can be written (step 2 above).
func (s *readOnlyService) awaitStoreRecovery(ctx context.Context, cause error) error {
	// An error that already has a specific status, such as a denied authorization, is not a failure of the store.
	code := status.Code(cause)
	isRefusal := code != codes.Unknown && code != codes.Unavailable
	if s.awaitLogWrite == nil || isRefusal || !isStoreFailure(ctx, cause) {
		return toRPCError(cause)
	}

	stalled, err := s.awaitLogWrite(ctx)
	if err != nil {
		return toRPCError(err)
	}
	info := &errdetails.ErrorInfo{Domain: errorInfoDomain, Reason: string(reasonObjectFailed)}
	if stalled {
		info.Reason = string(reasonLogStalled)
	}
	unavailable, err := status.New(codes.Unavailable, cause.Error()).WithDetails(info)
	if err != nil {
		return toRPCError(err)
	}
	return unavailable.Err()
}

// extractFailureReason returns the reason that awaitStoreRecovery has put into an error, or "".
func extractFailureReason(err error) storeFailureReason {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.GetDomain() == errorInfoDomain {
			return storeFailureReason(info.GetReason())
		}
	}
	return ""
}
