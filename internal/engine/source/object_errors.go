package source

import (
	"context"
	"errors"
	"io/fs"
	"sync/atomic"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
	remotestore "github.com/millrace/millrace/internal/storage/store/remote"
)

// AsRequestFailure converts an error from a bucket, a web server or the link to the coordinator into an attempt's
// failure. It returns nil for any other error. Such a failure is never blamed on the data, so no batch is bisected and
// no record is dead-lettered.
func AsRequestFailure(err error) *processor.Failure {
	switch {
	case errors.Is(err, remotestore.ErrOutputLost):
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_EXPIRED, "%v", err)
	case errors.Is(err, remotestore.ErrTransferAbandoned):
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", err)
	case !errors.As(err, new(*bucket.Error)):
		return nil
	case errors.Is(err, bucket.ErrUnavailable):
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", err)
	case errors.Is(err, fs.ErrPermission), errors.Is(err, bucket.ErrSetup), isOutsideDataRoots(err): // another worker may succeed
		return processor.Ineligible("%v", err)
	}
	return processor.Fatal("%v", err)
}

type readFailureContextKey struct{}

// WithReadFailureCapture returns a context that records read failures. When a request for an object fails under this
// context, or a local input has an I/O error, the failure is stored in *first, unless that is already set. The caller
// can't rely on the returned error alone: it passes through decoders, DuckDB and the user's code, which may mistake it
// for bad data.
func WithReadFailureCapture(ctx context.Context, first *atomic.Pointer[processor.Failure]) context.Context {
	return context.WithValue(ctx, readFailureContextKey{}, first)
}

// recordObjectReadError converts an error from reading a fragment's object to a failure, and records the failure for
// WithReadFailureCapture. Errors that don't come from a request are returned unchanged.
func recordObjectReadError(ctx context.Context, f *workpb.Fragment, err error) error {
	failure := AsRequestFailure(err)
	switch {
	case failure == nil:
		return err
	case errors.Is(err, bucket.ErrChanged):
		failure = processor.Fatal("%s has changed since it was planned: run the job again to read it as it is now", f.GetName())
	case errors.Is(err, fs.ErrNotExist): // Google Cloud Storage also reports "not found" for a replaced object
		failure = processor.Fatal("%s was deleted or has changed since it was planned: run the job again", f.GetName())
	}
	return recordFirstFailure(ctx, failure)
}

// RecordRequestError is like recordObjectReadError, but for any other request, such as a write.
func RecordRequestError(ctx context.Context, err error) error {
	if failure := AsRequestFailure(err); failure != nil {
		return recordFirstFailure(ctx, failure)
	}
	return err
}

// recordFirstFailure stores a failure for WithReadFailureCapture, unless one is stored already, and returns it.
func recordFirstFailure(ctx context.Context, failure *processor.Failure) error {
	if first, ok := ctx.Value(readFailureContextKey{}).(*atomic.Pointer[processor.Failure]); ok {
		first.CompareAndSwap(nil, failure)
	}
	return failure
}
