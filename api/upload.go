package api

import (
	"cmp"
	"context"
	"crypto/sha256"
	"io"
	"os"
	"time"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/contract/protocol"
)

const (
	// maxConcurrentUploads is how many files of a job are sent at a time.
	maxConcurrentUploads = 16
	// uploadChunkBytes is the maximum number of file bytes in one message.
	uploadChunkBytes = 256 << 10
	// maxHashedInputBytes is how many bytes of a job's input files are hashed. Hashing reads
	// a file an extra time, and delays the submission.
	maxHashedInputBytes = 256 << 20
	// persistentFailureTimeout is how long a file's transfers must keep breaking before the upload fails. It doesn't limit the
	// duration of a transfer.
	persistentFailureTimeout = time.Minute
	// leaderProbeTimeout is how long the leader may take to show that it is reachable after a transfer has broken.
	leaderProbeTimeout = 5 * time.Second
)

// With declares files that workers can't read directly, so that the client must upload them. The job waits until
// Upload is called. If a file has no Sha256, Submit computes it: always for programs, and for input files up to a
// total of 256 MiB.
func With(files []*pb.Upload) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.Uploads = files }
}

// fillUploadHashes computes the missing hashes of the files. It hashes all programs, and input files up to a total of
// maxHashedInputBytes bytes.
func fillUploadHashes(ctx context.Context, files []*pb.Upload) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentUploads)
	needsHash := make([]bool, len(files))
	bytesLeft := int64(maxHashedInputBytes)
	for i, file := range files {
		switch same := int(file.GetSameAs()); {
		case same > 0 && same <= i:
			needsHash[same-1] = needsHash[same-1] || file.GetProgram()
		case file.GetProgram():
			needsHash[i] = true
		case file.GetSizeBytes() <= bytesLeft:
			needsHash[i] = true
			bytesLeft -= file.GetSizeBytes()
		}
	}
	for i, file := range files {
		if needsHash[i] && len(file.GetSha256()) == 0 {
			group.Go(func() error { return fillUploadHash(ctx, file) })
		}
	}
	return group.Wait()
}

func fillUploadHash(ctx context.Context, u *pb.Upload) error {
	file, err := os.Open(u.GetPath())
	if err != nil {
		return errorf(Invalid, "upload: %v", err)
	}
	defer file.Close()
	defer context.AfterFunc(ctx, func() { file.Close() })()
	sum := sha256.New()
	if _, err := io.Copy(sum, io.LimitReader(file, u.GetSizeBytes())); err != nil {
		return cmp.Or[error](ctx.Err(), errorf(Invalid, "upload: %v", err))
	}
	u.Sha256 = sum.Sum(nil)
	return nil
}

// Upload sends the files that were declared when the job was submitted or retried, and then starts the job. It
// skips files that the coordinator already has.
//
// If the connection breaks, Upload sends the file again from its start, and it waits for an unreachable coordinator
// until ctx ends. However, if a file's transfer breaks at least three times over at least a minute and the
// coordinator is reachable again after each break, Upload fails with the code Unavailable.
//
// The callback sent reports progress, and may be nil. Several goroutines call it, each time with the number of
// newly sent bytes. The number is negative when a file must be sent again.
func (c *Client) Upload(ctx context.Context, id string, files []*pb.Upload, sent func(bytes int64)) error {
	if sent == nil {
		sent = func(int64) {}
	}
	group, sendCtx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentUploads)
	for i, file := range files {
		// Skip a file that duplicates another upload, unless it is a program: a retry may store that program
		// separately.
		if file.GetSameAs() == 0 || file.GetProgram() {
			group.Go(func() error {
				u := fileUpload{client: c, jobID: id, fileIndex: uint32(i), file: file, reportBytesSent: sent}
				return u.sendWithRetries(sendCtx)
			})
		}
	}
	if err := group.Wait(); err != nil {
		return clientError(err)
	}
	_, err := c.jobService.StartJob(WithRetryTimeout(ctx, RetryForever), &pb.StartJobRequest{Id: id})
	return clientError(err)
}

// fileUpload is the transfer of one file.
type fileUpload struct {
	client          *Client
	jobID           string
	fileIndex       uint32 // the file's index in the job's uploads
	file            *pb.Upload
	reportBytesSent func(bytes int64)

	failures failureStreak // the transfers that recordTransferFailure has counted
}

func (u *fileUpload) sendWithRetries(ctx context.Context) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	file, err := os.Open(u.file.GetPath())
	if err != nil {
		return errorf(Invalid, "upload: %v", err)
	}
	defer file.Close()
	if err := u.checkFileUnchanged(file); err != nil {
		return err
	}
	var failures failureStreak
	for retry := (&backoff{}); ; {
		n, err := u.sendOnce(ctx, io.NewSectionReader(file, 0, u.file.GetSizeBytes()))
		if err == nil {
			u.reportBytesSent(u.file.GetSizeBytes() - n)
			// Check the file again, because it may have changed during the transfer.
			return u.checkFileUnchanged(file)
		}
		u.reportBytesSent(-n)
		if !u.client.backOffIfRetryable(ctx, err, false, retry) {
			return err
		}
		u.client.outageReporter.recordFailure(&failures, err)
		if err := u.recordTransferFailure(ctx, AsError(err)); err != nil {
			return err
		}
	}
}

// recordTransferFailure records a failed transfer, and returns an error if the network evidently can't carry the file. A
// failure counts only if the leader answers afterward, so an outage counts once however long it lasts.
func (u *fileUpload) recordTransferFailure(ctx context.Context, cause *Error) error {
	ctx, cancel := context.WithTimeout(ctx, leaderProbeTimeout)
	defer cancel()
	if cause.Answered {
		return u.recordRejection(ctx, cause)
	}
	// Ask for no job at all, because every client may do so, and the leader's refusal fits in a small packet.
	var leader peer.Peer
	_, err := u.client.jobService.GetJob(ctx, &pb.GetJobRequest{AllowStale: true}, grpc.Peer(&leader))
	if code := CodeOf(err); code != NotFound && code != Invalid {
		return nil
	}
	u.failures.recordFailure()
	if !u.failures.hasLasted(persistentFailureTimeout) {
		return nil
	}
	e := errorf(Unavailable, "the upload of %s to the coordinator at %s broke %d times, although small requests arrive (%v): check the network's MTU, and the limits of any proxy in between",
		u.file.GetPath(), leader.Addr, u.failures.count, cause)
	e.Answered = true
	return e
}

// recordRejection is recordTransferFailure for an error from the coordinator itself, such as a failure of its store. The failure
// counts only if the leader can write its log, which it does before it answers Get.
func (u *fileUpload) recordRejection(ctx context.Context, cause *Error) error {
	if _, err := u.client.jobService.GetJob(ctx, &pb.GetJobRequest{Id: u.jobID}); err != nil {
		return nil
	}
	u.failures.recordFailure()
	if u.failures.hasLasted(persistentFailureTimeout) {
		return cause
	}
	return nil
}

// checkFileUnchanged returns an error if the file's size or modification time has changed since the job was submitted.
func (u *fileUpload) checkFileUnchanged(file *os.File) error {
	info, err := file.Stat()
	if err != nil {
		return errorf(Invalid, "upload: %v", err)
	}
	if info.Size() != u.file.GetSizeBytes() || info.ModTime().UnixNano() != u.file.GetModifiedUnixNanos() {
		return errorf(Invalid, "%s has changed since the job was submitted: submit it again", u.file.GetPath())
	}
	return nil
}

// sendOnce makes one attempt to send the file, over one stream. It returns the number of bytes that it reported to
// u.sent.
func (u *fileUpload) sendOnce(ctx context.Context, content io.Reader) (n int64, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // abort the stream on errors, so that the server doesn't see a clean end
	stream, err := u.client.jobService.UploadFile(ctx)
	if err != nil {
		return 0, err
	}
	message := &pb.UploadFileRequest{Id: u.jobID, Upload: u.fileIndex}
	chunk := make([]byte, uploadChunkBytes)
	if u.file.GetProgram() {
		message.Program = u.file.GetName()
	}
	for {
		read, err := protocol.ReadChunk(content, chunk)
		last := err == io.EOF
		if err != nil && !last {
			return n, errorf(Invalid, "upload: %v", err)
		}
		message.Data = chunk[:read]
		if stream.Send(message) != nil || last { // CloseAndRecv returns the cause of a failed Send
			_, err := stream.CloseAndRecv()
			return n, err
		}
		n += int64(read)
		u.reportBytesSent(int64(read))
		message = &pb.UploadFileRequest{}
	}
}
