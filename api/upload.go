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
	// uploadsAtOnce is how many files of a job are sent at a time.
	uploadsAtOnce = 16
	// uploadChunkBytes is the maximum number of file bytes in one message.
	uploadChunkBytes = 256 << 10
	// maxHashedInput is how many bytes of a job's input files are hashed. Hashing reads
	// a file an extra time, and delays the submission.
	maxHashedInput = 256 << 20
	// giveUpAfter is how long a file's transfers must keep breaking before the upload fails. It doesn't limit the
	// duration of a transfer.
	giveUpAfter = time.Minute
	// probeTimeout is how long the leader may take to show that it is reachable after a transfer has broken.
	probeTimeout = 5 * time.Second
)

// With declares files that workers can't read directly, so that the client must upload them. The job waits until
// Upload is called. If a file has no Sha256, Submit computes it: always for programs, and for input files up to a
// total of 256 MiB.
func With(files []*pb.Upload) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.Uploads = files }
}

// hashUploads computes the missing hashes of the files. It hashes all programs, and input files up to a total of
// maxHashedInput bytes.
func hashUploads(ctx context.Context, files []*pb.Upload) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(uploadsAtOnce)
	wanted := make([]bool, len(files))
	left := int64(maxHashedInput)
	for i, file := range files {
		switch same := int(file.GetSameAs()); {
		case same > 0 && same <= i:
			wanted[same-1] = wanted[same-1] || file.GetProgram()
		case file.GetProgram():
			wanted[i] = true
		case file.GetSizeBytes() <= left:
			wanted[i] = true
			left -= file.GetSizeBytes()
		}
	}
	for i, file := range files {
		if wanted[i] && len(file.GetSha256()) == 0 {
			group.Go(func() error { return hashUpload(ctx, file) })
		}
	}
	return group.Wait()
}

func hashUpload(ctx context.Context, u *pb.Upload) error {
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
	group, sending := errgroup.WithContext(ctx)
	group.SetLimit(uploadsAtOnce)
	for i, file := range files {
		// Skip a file that duplicates another upload, unless it is a program: a retry may store that program
		// separately.
		if file.GetSameAs() == 0 || file.GetProgram() {
			group.Go(func() error {
				u := upload{client: c, job: id, index: uint32(i), file: file, sent: sent}
				return u.run(sending)
			})
		}
	}
	if err := group.Wait(); err != nil {
		return clientError(err)
	}
	_, err := c.jobs.StartJob(WithRetryTimeout(ctx, RetryForever), &pb.StartJobRequest{Id: id})
	return clientError(err)
}

// upload is the transfer of one file.
type upload struct {
	client *Client
	job    string
	index  uint32 // the file's index in the job's uploads
	file   *pb.Upload
	sent   func(bytes int64)

	breaks streak // the transfers that countBreak has counted
}

func (u *upload) run(ctx context.Context) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	file, err := os.Open(u.file.GetPath())
	if err != nil {
		return errorf(Invalid, "upload: %v", err)
	}
	defer file.Close()
	if err := u.checkUnchanged(file); err != nil {
		return err
	}
	var failures streak
	for r := (&backoff{}); ; {
		n, err := u.once(ctx, io.NewSectionReader(file, 0, u.file.GetSizeBytes()))
		if err == nil {
			u.sent(u.file.GetSizeBytes() - n)
			// Check the file again, because it may have changed during the transfer.
			return u.checkUnchanged(file)
		}
		u.sent(-n)
		if !u.client.shouldReconnect(ctx, err, false, r) {
			return err
		}
		u.client.waits.failed(&failures, err)
		if err := u.countBreak(ctx, AsError(err)); err != nil {
			return err
		}
	}
}

// countBreak records a failed transfer, and returns an error if the network evidently can't carry the file. A
// failure counts only if the leader answers afterward, so an outage counts once however long it lasts.
func (u *upload) countBreak(ctx context.Context, cause *Error) error {
	ctx, cancel := context.WithTimeout(ctx, probeTimeout)
	defer cancel()
	if cause.Answered {
		return u.countRejection(ctx, cause)
	}
	// Ask for no job at all, because every client may do so, and the leader's refusal fits in a small packet.
	var leader peer.Peer
	_, err := u.client.jobs.GetJob(ctx, &pb.GetJobRequest{AllowStale: true}, grpc.Peer(&leader))
	if code := CodeOf(err); code != NotFound && code != Invalid {
		return nil
	}
	u.breaks.add()
	if !u.breaks.hasLasted(giveUpAfter) {
		return nil
	}
	e := errorf(Unavailable, "the upload of %s to the coordinator at %s broke %d times, although small requests arrive (%v): check the network's MTU, and the limits of any proxy in between",
		u.file.GetPath(), leader.Addr, u.breaks.count, cause)
	e.Answered = true
	return e
}

// countRejection is countBreak for an error from the coordinator itself, such as a failure of its store. The failure
// counts only if the leader can write its log, which it does before it answers Get.
func (u *upload) countRejection(ctx context.Context, cause *Error) error {
	if _, err := u.client.jobs.GetJob(ctx, &pb.GetJobRequest{Id: u.job}); err != nil {
		return nil
	}
	u.breaks.add()
	if u.breaks.hasLasted(giveUpAfter) {
		return cause
	}
	return nil
}

// checkUnchanged returns an error if the file's size or modification time has changed since the job was submitted.
func (u *upload) checkUnchanged(file *os.File) error {
	info, err := file.Stat()
	if err != nil {
		return errorf(Invalid, "upload: %v", err)
	}
	if info.Size() != u.file.GetSizeBytes() || info.ModTime().UnixNano() != u.file.GetModifiedUnixNanos() {
		return errorf(Invalid, "%s has changed since the job was submitted: submit it again", u.file.GetPath())
	}
	return nil
}

// once makes one attempt to send the file, over one stream. It returns the number of bytes that it reported to
// u.sent.
func (u *upload) once(ctx context.Context, content io.Reader) (n int64, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // abort the stream on errors, so that the server doesn't see a clean end
	stream, err := u.client.jobs.UploadFile(ctx)
	if err != nil {
		return 0, err
	}
	message := &pb.UploadFileRequest{Id: u.job, Upload: u.index}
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
		u.sent(int64(read))
		message = &pb.UploadFileRequest{}
	}
}
