package source

import (
	"context"
	"errors"
	"io/fs"
	"sync/atomic"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/bucket"
	"github.com/millrace/millrace/internal/engine/processor"
	workpb "github.com/millrace/millrace/internal/workv1"
)

// RequestFailure converts the error of a request to a bucket or web server to an attempt's failure. It returns nil
// for other errors. Such a failure never causes a batch to be halved or a record to be set aside.
func RequestFailure(err error) *processor.Failure {
	switch {
	case !errors.As(err, new(*bucket.Error)):
		return nil
	case errors.Is(err, bucket.ErrUnavailable):
		return processor.Fail(pb.OutcomeClass_OUTCOME_CLASS_UNAVAILABLE, "%v", err)
	case errors.Is(err, fs.ErrPermission), errors.Is(err, bucket.ErrSetup), isOutside(err): // another worker may succeed
		return processor.Unable("%v", err)
	}
	return processor.Fatal("%v", err)
}

type watchKey struct{}

// WatchReads returns a context that stores the first failed read of an object in first. The error of such a read
// passes through decoders, DuckDB and the user's code, any of which may mistake it for bad data.
func WatchReads(ctx context.Context, first *atomic.Pointer[processor.Failure]) context.Context {
	return context.WithValue(ctx, watchKey{}, first)
}

// readFailed returns the failure for a failed read of a fragment's object, and reports it to WatchReads.
// It returns other errors unchanged.
func readFailed(ctx context.Context, f *workpb.Fragment, err error) error {
	failure := RequestFailure(err)
	switch {
	case failure == nil:
		return err
	case errors.Is(err, bucket.ErrChanged):
		failure = processor.Fatal("%s has changed since it was planned: run the job again to read it as it is now", f.GetName())
	case errors.Is(err, fs.ErrNotExist): // Google gives this answer for a replaced object, too
		failure = processor.Fatal("%s was deleted or has changed since it was planned: run the job again", f.GetName())
	}
	return report(ctx, failure)
}

// ReportFailure is like readFailed, but for any other request, such as a write.
func ReportFailure(ctx context.Context, err error) error {
	if failure := RequestFailure(err); failure != nil {
		return report(ctx, failure)
	}
	return err
}

func report(ctx context.Context, failure *processor.Failure) error {
	if first, ok := ctx.Value(watchKey{}).(*atomic.Pointer[processor.Failure]); ok {
		first.CompareAndSwap(nil, failure)
	}
	return failure
}
