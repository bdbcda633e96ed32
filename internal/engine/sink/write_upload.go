package sink

import (
	"bytes"
	"context"
	"io"
	"sync"

	"golang.org/x/sync/semaphore"

	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/engine/source"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

const (
	// maxPendingUploadBytes is how many bytes of finished files an attempt may hold in memory while they are uploaded.
	maxPendingUploadBytes = 16 << 20
	// streamUploadThresholdBytes is the size in bytes above which a file's upload starts before the file is finished.
	streamUploadThresholdBytes = 1 << 20
)

// Upload writes one new object, which appears only if Close succeeds.
type Upload struct {
	ctx     context.Context // the writer's context
	netWait netwait.Meter   // measures the bucket's Create call
	pipe    *io.PipeWriter
	done    chan struct{}
	err     error // is set before done is closed
}

// StartUpload begins an object. The caller must call Close or Abort.
func StartUpload(ctx context.Context, b bucket.Bucket, key string) *Upload {
	from, to := io.Pipe()
	u := &Upload{ctx: ctx, pipe: to, done: make(chan struct{})}
	go func() {
		defer close(u.done)
		u.err = b.Create(netwait.WithMeter(ctx, &u.netWait), key, from)
		from.CloseWithError(u.err)
	}()
	return u
}

// Write adds to the object.
func (u *Upload) Write(p []byte) (int, error) {
	defer netwait.BeginWaitOnMeter(u.ctx, &u.netWait)()
	return u.pipe.Write(p)
}

// Close completes the object. If its key is taken, the error matches fs.ErrExist.
func (u *Upload) Close() error {
	defer netwait.BeginWaitOnMeter(u.ctx, &u.netWait)()
	u.pipe.Close()
	<-u.done
	return u.err
}

// Abort cancels the upload. It has no effect if the object is already complete.
func (u *Upload) Abort() {
	u.pipe.CloseWithError(context.Canceled)
	<-u.done
}

// bucketStager is the stager of a bucket. It completes uploads in the background, so that an attempt with many
// partitions doesn't wait for each file in turn. A small file is buffered and uploaded when it ends, while a large file
// is streamed. The first error cancels all uploads, and later calls return that error.
type bucketStager struct {
	ctx            context.Context // cancelled when the first upload fails
	cancel         context.CancelCauseFunc
	writerCtx      context.Context // the attempt's context, to which waits for the network are attributed
	netWait        netwait.Meter   // measures all uploads
	bucket         bucket.Bucket
	keyPrefix      string
	memoryBudget   *semaphore.Weighted // in bytes; see endFile
	pendingUploads sync.WaitGroup

	// These fields describe the current file. Its bytes are collected in buffered until the file reaches
	// streamUploadThresholdBytes. From then on, they are sent to streamedUpload.
	currentKey     string
	currentBytes   int64
	buffered       []byte
	streamedUpload *Upload
}

func newBucketStager(ctx context.Context, b bucket.Bucket, prefix string) *bucketStager {
	s := &bucketStager{writerCtx: ctx, bucket: b, keyPrefix: prefix, memoryBudget: semaphore.NewWeighted(maxPendingUploadBytes)}
	s.ctx, s.cancel = context.WithCancelCause(netwait.WithMeter(ctx, &s.netWait))
	return s
}

func (s *bucketStager) createFile(name string) error {
	s.currentKey = s.keyPrefix + name
	s.currentBytes = 0
	return context.Cause(s.ctx)
}

// Write implements fileStager.
func (s *bucketStager) Write(p []byte) (int, error) {
	s.currentBytes += int64(len(p))
	if s.currentBytes < streamUploadThresholdBytes {
		s.buffered = append(s.buffered, p...)
		return len(p), nil
	}

	defer netwait.BeginWaitOnMeter(s.writerCtx, &s.netWait)()
	if s.streamedUpload == nil {
		s.streamedUpload = StartUpload(s.ctx, s.bucket, s.currentKey)
		if _, err := s.streamedUpload.Write(s.buffered); err != nil {
			return 0, s.cancelOnError(err)
		}
	}
	n, err := s.streamedUpload.Write(p)
	return n, s.cancelOnError(err)
}

// endFile completes the current file's upload in the background. It blocks while too many uploads are pending.
func (s *bucketStager) endFile() (int64, error) {
	defer netwait.BeginWaitOnMeter(s.writerCtx, &s.netWait)()

	// Reserve a minimum for each file, so that the budget also limits the uploads to bucket.DefaultConcurrency at once.
	reservedBytes := min(max(s.currentBytes, maxPendingUploadBytes/bucket.DefaultConcurrency), maxPendingUploadBytes)
	if err := s.memoryBudget.Acquire(s.ctx, reservedBytes); err != nil {
		return 0, s.cancelOnError(err)
	}

	key := s.currentKey
	content := s.buffered
	stream := s.streamedUpload
	s.buffered = nil
	s.streamedUpload = nil
	s.pendingUploads.Go(func() {
		defer s.memoryBudget.Release(reservedBytes)
		if stream != nil {
			s.cancelOnError(stream.Close())
		} else {
			s.cancelOnError(s.bucket.Create(s.ctx, key, bytes.NewReader(content)))
		}
	})
	return s.currentBytes, nil
}

// cancelOnError cancels all uploads if err is not nil. It returns the first error that any upload has had.
func (s *bucketStager) cancelOnError(err error) error {
	if err == nil {
		return nil
	}
	s.cancel(source.RecordRequestError(s.ctx, err))
	return context.Cause(s.ctx)
}

func (s *bucketStager) waitDurable() error {
	defer netwait.BeginWaitOnMeter(s.writerCtx, &s.netWait)()
	defer s.cancel(nil)
	s.pendingUploads.Wait()
	return context.Cause(s.ctx)
}

func (s *bucketStager) abandon([]*workpb.OutputFile) {
	s.cancel(nil)
	if s.streamedUpload != nil {
		s.streamedUpload.Abort()
	}
	s.pendingUploads.Wait()
}
