package api

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"os"

	"golang.org/x/sync/errgroup"

	pb "github.com/millrace/millrace/api/millracev1"
)

const (
	// uploadsAtOnce is how many files of a job are sent at a time.
	uploadsAtOnce = 16
	// uploadBytes is how much of a file goes in one message.
	uploadBytes = 256 << 10
	// maxHashedInput is how many bytes of a job's input files are hashed. Hashing reads
	// a file an extra time, and delays the submission.
	maxHashedInput = 256 << 20
)

// With submits a job with files that workers don't see. It waits for Upload.
// Submit sets a missing Sha256 for all programs, and for up to 256 MiB of input files.
func With(files []*pb.Upload) SubmitOption {
	return func(r *pb.SubmitJobRequest) { r.Uploads = files }
}

// hashUploads sets the missing hashes of programs, and of the inputs that fit
// into maxHashedInput.
func hashUploads(ctx context.Context, files []*pb.Upload) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(uploadsAtOnce)
	wanted, left := make([]bool, len(files)), int64(maxHashedInput)
	for i, file := range files {
		switch same := int(file.GetSameAs()); {
		case same > 0 && same <= i:
			wanted[same-1] = wanted[same-1] || file.GetProgram()
		case file.GetProgram():
			wanted[i] = true
		case file.GetSizeBytes() <= left:
			wanted[i], left = true, left-file.GetSizeBytes()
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
		return Errorf(Invalid, "upload: %v", err)
	}
	defer file.Close()
	defer context.AfterFunc(ctx, func() { file.Close() })()
	sum := sha256.New()
	if _, err := io.Copy(sum, io.LimitReader(file, u.GetSizeBytes())); err != nil {
		return cmp.Or[error](ctx.Err(), Errorf(Invalid, "upload: %v", err))
	}
	u.Sha256 = sum.Sum(nil)
	return nil
}

// Upload sends the files that a job was submitted with, and has it start. Files that are
// there already are not sent again, and a connection that breaks is made anew for as long
// as ctx lasts. Sent, which may be nil, is told how many bytes have gone, less those that
// must go again; it is called from several goroutines.
func (c *Client) Upload(ctx context.Context, id string, files []*pb.Upload, sent func(bytes int64)) error {
	if sent == nil {
		sent = func(int64) {}
	}
	group, sending := errgroup.WithContext(ctx)
	group.SetLimit(uploadsAtOnce)
	for i, file := range files {
		if file.GetSameAs() == 0 {
			group.Go(func() error {
				u := upload{client: c, job: id, at: uint32(i), file: file, sent: sent}
				return u.run(sending)
			})
		}
	}
	if err := group.Wait(); err != nil {
		return wire(err)
	}
	_, err := c.jobs.StartJob(ctx, &pb.StartJobRequest{Id: id})
	return wire(err)
}

// upload sends a file.
type upload struct {
	client *Client
	job    string
	at     uint32 // which of the job's it is
	file   *pb.Upload
	sent   func(bytes int64)
}

func (u *upload) run(ctx context.Context) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	file, err := os.Open(u.file.GetPath())
	if err != nil {
		return Errorf(Invalid, "upload: %v", err)
	}
	defer file.Close()
	if err := u.unchanged(file); err != nil {
		return err
	}
	for r := (&retry{}); ; {
		n, err := u.once(ctx, io.NewSectionReader(file, 0, u.file.GetSizeBytes()))
		if err == nil {
			u.sent(u.file.GetSizeBytes() - n)
			return u.unchanged(file) // while it was sent
		}
		u.sent(-n)
		if n > 0 {
			r = &retry{}
		}
		if !u.client.again(ctx, err, false, r) {
			return err
		}
	}
}

// unchanged compares the file with what was submitted.
func (u *upload) unchanged(file *os.File) error {
	info, err := file.Stat()
	if err != nil {
		return Errorf(Invalid, "upload: %v", err)
	}
	if info.Size() != u.file.GetSizeBytes() || info.ModTime().UnixNano() != u.file.GetModifiedUnixNanos() {
		return Errorf(Invalid, "%s has changed since the job was submitted: submit it again", u.file.GetPath())
	}
	return nil
}

// once sends the file over one stream, and returns how many bytes have gone.
func (u *upload) once(ctx context.Context, content io.Reader) (n int64, err error) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel() // what breaks off must not look like an end
	stream, err := u.client.jobs.UploadFile(ctx)
	if err != nil {
		return 0, err
	}
	message, piece := &pb.UploadFileRequest{Id: u.job, Upload: u.at}, make([]byte, uploadBytes)
	for {
		read, err := io.ReadFull(content, piece)
		over := errors.Is(err, io.EOF) || errors.Is(err, io.ErrUnexpectedEOF)
		if err != nil && !over {
			return n, Errorf(Invalid, "upload: %v", err)
		}
		message.Data = piece[:read]
		if stream.Send(message) != nil || over { // its end says why
			_, err := stream.CloseAndRecv()
			return n, err
		}
		n += int64(read)
		u.sent(int64(read))
		message = &pb.UploadFileRequest{}
	}
}
