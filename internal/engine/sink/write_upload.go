package sink

import (
	"bytes"
	"context"
	"io"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const (
	// uploadBudget is how many bytes of finished files an attempt may hold in memory while they are uploaded.
	uploadBudget = 16 << 20
	// streamAfter is the size in bytes above which a file's upload starts before the file is finished.
	streamAfter = 1 << 20
)

// Upload writes one new object, which appears only if Close succeeds.
type Upload struct {
	ctx  context.Context // the writer's context
	link linkwait.Meter  // measures the bucket's Create call
	pipe *io.PipeWriter
	done chan struct{}
	err  error // is set before done is closed
}

// StartUpload begins an object. The caller must call Close or Abort.
func StartUpload(ctx context.Context, b bucket.Bucket, key string) *Upload {
	from, to := io.Pipe()
	u := &Upload{ctx: ctx, pipe: to, done: make(chan struct{})}
	go func() {
		defer close(u.done)
		u.err = b.Create(linkwait.With(ctx, &u.link), key, from)
		from.CloseWithError(u.err)
	}()
	return u
}

// Write adds to the object.
func (u *Upload) Write(p []byte) (int, error) {
	defer linkwait.For(u.ctx, &u.link)()
	return u.pipe.Write(p)
}

// Close completes the object. If its key is taken, the error matches fs.ErrExist.
func (u *Upload) Close() error {
	defer linkwait.For(u.ctx, &u.link)()
	u.pipe.Close()
	<-u.done
	return u.err
}

// Abort cancels the upload. It has no effect if the object is already complete.
func (u *Upload) Abort() {
	u.pipe.CloseWithError(context.Canceled)
	<-u.done
}

// uploader is the stager of a bucket. It completes uploads in the background, so that an attempt with many
// partitions doesn't wait for each file in turn.
type uploader struct {
	ctx    context.Context // cancelled when the first upload fails
	stop   context.CancelCauseFunc
	writer context.Context
	link   linkwait.Meter // measures all uploads
	bucket bucket.Bucket
	prefix string
	budget *semaphore.Weighted
	ending sync.WaitGroup

	// These fields describe the current file. Its bytes are buffered in the field start. If the file grows large
	// enough, they are uploaded through the field stream instead.
	key    string
	size   int64
	start  []byte
	stream *Upload
}

func newUploader(ctx context.Context, b bucket.Bucket, prefix string) *uploader {
	u := &uploader{writer: ctx, bucket: b, prefix: prefix, budget: semaphore.NewWeighted(uploadBudget)}
	u.ctx, u.stop = context.WithCancelCause(linkwait.With(ctx, &u.link))
	return u
}

func (u *uploader) create(name string) error {
	u.key = u.prefix + name
	u.size = 0
	return context.Cause(u.ctx)
}

// Write implements stager.
func (u *uploader) Write(p []byte) (int, error) {
	u.size += int64(len(p))
	if u.size < streamAfter {
		u.start = append(u.start, p...)
		return len(p), nil
	}
	defer linkwait.For(u.writer, &u.link)()
	if u.stream == nil {
		u.stream = StartUpload(u.ctx, u.bucket, u.key)
		if _, err := u.stream.Write(u.start); err != nil {
			return 0, u.failed(err)
		}
	}
	n, err := u.stream.Write(p)
	return n, u.failed(err)
}

func (u *uploader) end() (int64, error) {
	defer linkwait.For(u.writer, &u.link)()
	share := min(max(u.size, uploadBudget/bucket.Requests), uploadBudget)
	if err := u.budget.Acquire(u.ctx, share); err != nil {
		return 0, u.failed(err)
	}
	key := u.key
	start := u.start
	stream := u.stream
	u.start = nil
	u.stream = nil
	u.ending.Go(func() {
		defer u.budget.Release(share)
		if stream != nil {
			u.failed(stream.Close())
		} else {
			u.failed(u.bucket.Create(u.ctx, key, bytes.NewReader(start)))
		}
	})
	return u.size, nil
}

// failed cancels all uploads if err is not nil. It returns the first error that any upload has had.
func (u *uploader) failed(err error) error {
	if err == nil {
		return nil
	}
	u.stop(source.ReportFailure(u.ctx, err))
	return context.Cause(u.ctx)
}

func (u *uploader) wait() error {
	defer linkwait.For(u.writer, &u.link)()
	defer u.stop(nil)
	u.ending.Wait()
	return context.Cause(u.ctx)
}

func (u *uploader) abandon([]*workpb.OutputFile) {
	u.stop(nil)
	if u.stream != nil {
		u.stream.Abort()
	}
	u.ending.Wait()
}
