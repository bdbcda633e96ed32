package api

import (
	"bytes"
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

// This file sends the files that workers cannot read directly. A job with uploads starts in three steps:
//
//  1. Submit declares the files, with hashes by which the coordinator recognizes those that it already has.
//  2. Upload sends each file over its own stream, and starts the file again if the stream breaks.
//  3. Upload calls StartJob once all files have arrived.
//
// An upload outlasts any outage, but must not retry forever if it can never succeed, for example because a proxy drops
// large requests. After each failure, the client therefore probes the leader, and counts the failure against the file
// only if the leader is healthy.

const (
	// maxConcurrentUploads is how many files of a job are sent at a time.
	maxConcurrentUploads = 16
	// uploadChunkBytes is the maximum number of file bytes in one message.
	uploadChunkBytes = 256 << 10
	// maxHashedInputBytes is how many bytes of a job's input files are hashed. Hashing reads
	// a file an extra time, and delays the submission.
	maxHashedInputBytes = 256 << 20
	// persistentFailureTimeout is how long a file's transfers must keep breaking before the upload fails. It doesn't
	// limit the duration of a transfer.
	persistentFailureTimeout = time.Minute
	// leaderProbeTimeout is how long the leader may take to show that it is reachable after a transfer has broken.
	leaderProbeTimeout = 5 * time.Second
)

// With declares files that workers can't read directly, so that the client must upload them. The job waits until
// Upload is called. If a file has no Sha256, Submit computes it: always for programs and for files without a
// modification time, and for other input files up to a total of 256 MiB. For data in memory, use [Client.SubmitData].
func With(files []*pb.Upload) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.Uploads = files }
}

// fillUploadHashes computes the missing hashes of the files. It hashes all programs, all files that have no modification
// time to identify their version, and other input files up to a total of maxHashedInputBytes bytes.
func fillUploadHashes(ctx context.Context, files []*pb.Upload) error {
	needsHash := make([]bool, len(files))
	bytesLeft := int64(maxHashedInputBytes)
	for i, file := range files {
		sameAs := int(file.GetSameAs()) // the 1-based index of an earlier file with the same content, or 0
		switch {
		case sameAs > 0 && sameAs <= i:
			needsHash[sameAs-1] = needsHash[sameAs-1] || file.GetProgram()
		case file.GetProgram():
			needsHash[i] = true
		case file.GetSizeBytes() <= bytesLeft:
			needsHash[i] = true
			bytesLeft -= file.GetSizeBytes()
		}
		needsHash[i] = needsHash[i] || file.GetModifiedUnixNanos() == 0
	}

	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(maxConcurrentUploads)
	for i, file := range files {
		if needsHash[i] && len(file.GetSha256()) == 0 {
			group.Go(func() error { return fillUploadHash(ctx, file) })
		}
	}
	return group.Wait()
}

func fillUploadHash(ctx context.Context, upload *pb.Upload) error {
	file, err := os.Open(upload.GetPath())
	if err != nil {
		return errorf(Invalid, "upload: %v", err)
	}
	defer file.Close()

	upload.Sha256, err = hashContent(ctx, file, upload.GetSizeBytes())
	return err
}

// hashContent returns the SHA-256 of the next size bytes of content.
func hashContent(ctx context.Context, content io.Reader, size int64) ([]byte, error) {
	hash := sha256.New()
	for ; size > 0; size -= uploadChunkBytes {
		if ctx.Err() != nil {
			return nil, ctx.Err()
		}
		if _, err := io.Copy(hash, io.LimitReader(content, min(size, uploadChunkBytes))); err != nil {
			return nil, errorf(Invalid, "upload: %v", err)
		}
	}
	return hash.Sum(nil), nil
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
	if err := c.sendUploads(ctx, id, files, nil, sent); err != nil {
		return err
	}
	_, err := c.startJob(ctx, id)
	return err
}

// sendUploads sends the content of a job's uploads. If data is not nil, it is the content of the last upload. All other
// uploads are read from the files at their paths.
func (c *Client) sendUploads(ctx context.Context, id string, files []*pb.Upload, data io.ReadSeeker, sent func(bytes int64)) error {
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
				if data != nil && i == len(files)-1 {
					return u.sendWithRetries(sendCtx, data)
				}
				return u.sendFile(sendCtx)
			})
		}
	}
	return toClientError(group.Wait())
}

// startJob starts a job whose uploads have arrived, and waits through any outage.
func (c *Client) startJob(ctx context.Context, id string) (*pb.Job, error) {
	response, err := c.jobService.StartJob(WithRetryTimeout(ctx, RetryForever), &pb.StartJobRequest{Id: id})
	return response.GetJob(), toClientError(err)
}

// fileUpload is the transfer of one file.
type fileUpload struct {
	client          *Client
	jobID           string
	fileIndex       uint32 // the file's index in the job's uploads
	file            *pb.Upload
	reportBytesSent func(bytes int64)

	failures failureStreak // only the transfers that failed while the leader was healthy
}

// sendFile sends the file at the upload's path.
func (u *fileUpload) sendFile(ctx context.Context) error {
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
	if err := u.sendWithRetries(ctx, file); err != nil {
		return err
	}
	return u.checkFileUnchanged(file) // the file may have changed during the transfer
}

// sendWithRetries sends the content, from its start after each failure.
func (u *fileUpload) sendWithRetries(ctx context.Context, content io.ReadSeeker) error {
	startedAt := time.Now()
	var retry backoff
	var allFailures failureStreak
	for {
		if _, err := content.Seek(0, io.SeekStart); err != nil {
			return errorf(Invalid, "upload: %v", err)
		}
		reportedBytes, err := u.sendOnce(ctx, io.LimitReader(content, u.file.GetSizeBytes()))
		if err == nil {
			u.reportBytesSent(u.file.GetSizeBytes() - reportedBytes)
			return nil
		}

		u.reportBytesSent(-reportedBytes)
		// The coordinator responds only at the end of an upload.
		if !u.client.canReopenStream(err, false /* hasReceivedData */, startedAt) {
			return err
		}
		if !retry.wait(ctx, err) {
			return err
		}

		u.client.outageReporter.recordFailure(&allFailures, err)
		if err := u.recordTransferFailure(ctx, AsError(err)); err != nil {
			return err
		}
	}
}

// recordTransferFailure records a failed transfer, and returns an error if the network evidently can't carry the file.
// A failure counts only if the leader answers afterward, so an outage counts once however long it lasts.
func (u *fileUpload) recordTransferFailure(ctx context.Context, cause *Error) error {
	ctx, cancel := context.WithTimeout(ctx, leaderProbeTimeout)
	defer cancel()
	if cause.Answered {
		return u.recordRejection(ctx, cause)
	}

	// Probe with an empty job ID, because every client may do so, and the leader's refusal fits in a small packet.
	var leader peer.Peer
	_, err := u.client.jobService.GetJob(ctx, &pb.GetJobRequest{AllowStale: true}, grpc.Peer(&leader))
	if code := CodeOf(err); code != NotFound && code != Invalid {
		return nil
	}

	u.failures.recordFailure()
	if !u.failures.hasLasted(persistentFailureTimeout) {
		return nil
	}
	e := errorf(Unavailable, "the upload of %s to the coordinator at %s broke %d times, although small requests arrive (%v): "+
		"check the network's MTU, and the limits of any proxy in between", cmp.Or(u.file.GetPath(), u.file.GetName(), "the data"), leader.Addr, u.failures.count, cause)
	e.Answered = true
	return e
}

// recordRejection is recordTransferFailure for an error from the coordinator itself, such as a failure of its store.
// The failure counts only if the leader can write its log, which it does before it answers Get.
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

// checkFileUnchanged returns an error if the file's size or modification time has changed since the job was submitted,
// unless the file may grow and has done so.
func (u *fileUpload) checkFileUnchanged(file *os.File) error {
	info, err := file.Stat()
	if err != nil {
		return errorf(Invalid, "upload: %v", err)
	}
	if len(u.file.GetTailSha256()) > 0 && protocol.HasGrown(file, u.file.GetSizeBytes(), u.file.GetModifiedUnixNanos()) {
		tail, err := protocol.ReadFileTail(file, u.file.GetSizeBytes())
		if sum := sha256.Sum256(tail); err == nil && bytes.Equal(sum[:], u.file.GetTailSha256()) {
			return nil
		}
	}
	if info.Size() != u.file.GetSizeBytes() || info.ModTime().UnixNano() != u.file.GetModifiedUnixNanos() {
		return errorf(Invalid, "%s has changed since the job was submitted: submit it again", u.file.GetPath())
	}
	return nil
}

// sendOnce makes one attempt to send the file, over one stream. It returns the number of bytes that it has passed to
// u.reportBytesSent.
func (u *fileUpload) sendOnce(ctx context.Context, content io.Reader) (reportedBytes int64, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // abort the stream on errors, so that the server doesn't see a clean end
	stream, err := u.client.jobService.UploadFile(ctx)
	if err != nil {
		return 0, err
	}

	// Only the first message identifies the file.
	message := &pb.UploadFileRequest{Id: u.jobID, Upload: u.fileIndex}
	if u.file.GetProgram() {
		message.Program = u.file.GetName()
	}

	chunk := make([]byte, uploadChunkBytes)
	for {
		n, err := protocol.ReadChunk(content, chunk)
		isLastChunk := err == io.EOF
		if err != nil && !isLastChunk {
			return reportedBytes, errorf(Invalid, "upload: %v", err)
		}

		message.Data = chunk[:n]
		if sendErr := stream.Send(message); sendErr != nil || isLastChunk {
			_, err := stream.CloseAndRecv() // also returns the real cause of a failed Send
			return reportedBytes, err
		}
		reportedBytes += int64(n)
		u.reportBytesSent(int64(n))
		message = &pb.UploadFileRequest{}
	}
}
