package coordinator

import (
	"context"
	"errors"
	"io"
	"slices"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/internal/contract/rpc"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// uploadProgressInterval is how often a running upload tells the ledger that it is still making progress.
const uploadProgressInterval = 10 * time.Second

// UploadFile receives one file of a job.
func (s *jobService) UploadFile(stream grpc.ClientStreamingServer[pb.UploadFileRequest, pb.UploadFileResponse]) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	l, id, err := s.c.resolveAndAuthorizeJob(stream.Context(), first.GetId(), actionModify)
	if err != nil {
		return err
	}
	u := &uploadReceiver{l: l, job: id, fileIndex: first.GetUpload(), programName: first.GetProgram(), stream: stream, unreadData: first.GetData()}
	if err := l.serveJobStream(stream.Context(), id, l.uploaderBudget, u.storeFile, u.failWhenJobEnds); err != nil {
		return err
	}
	return stream.SendAndClose(&pb.UploadFileResponse{})
}

// uploadReceiver copies one file from a client into the store.
type uploadReceiver struct {
	l                  *leader
	job                model.JobID
	fileIndex          uint32 // the file's index in the job's uploads
	programName        string // if not empty, the file's index is looked up by this program name
	file               *pb.Upload
	stream             grpc.ClientStreamingServer[pb.UploadFileRequest, pb.UploadFileResponse]
	unreadData         []byte // received, and not yet read
	bytesRead          int64
	progressReportedAt time.Time // when progress was last reported to the ledger
}

// storeFile stores the file.
func (u *uploadReceiver) storeFile(ctx context.Context, _ *jobSubscriber) error {
	u.reportProgress()
	files, err := u.l.loadExpectedUploads(ctx, u.job)
	if u.programName != "" {
		u.fileIndex = latestProgramIndex(files, u.programName)
	}
	switch {
	case err != nil:
		return err
	case files == nil:
		return rpc.Errorf(api.Conflict, "job %s waits for no files: it has them all, or has ended", u.l.jobIDs.format(u.job))
	// There is nothing to store, because another upload has the same content as this program.
	case u.programName != "" && int(u.fileIndex) < len(files) && files[u.fileIndex].GetSameAs() > 0:
		return nil
	case int(u.fileIndex) >= len(files) || files[u.fileIndex].GetSameAs() > 0:
		return rpc.Errorf(api.Invalid, "job %s waits for no upload %d", u.l.jobIDs.format(u.job), u.fileIndex)
	}
	u.file = files[u.fileIndex]
	jobStore := u.l.c.config.Store
	name := output.UploadName(uint64(u.job), int(u.fileIndex))
	if stored, err := u.keepOrDeleteExisting(ctx, name); stored || err != nil {
		return retryableStoreError(err)
	}
	err = jobStore.Create(ctx, name, output.FrameUpload(output.VerifyUpload(u.file, u)))
	// If the job has ended meanwhile, repeat its cleanup, which may have run before this object existed.
	u.l.enqueueUncancellable(func() {
		if j := u.l.ledger.State().Job(u.job); j == nil || j.Phase.HasEnded() && !j.CanReopen() {
			u.l.housekeeper.enqueueDeletion(deletion{objects: []string{name}})
		}
	})
	switch {
	case errors.Is(err, store.ErrExists):
		return nil
	case errors.Is(err, output.ErrUploadDiffers):
		return rpc.Errorf(api.Invalid, "%s has changed since the job was submitted: submit it again", u.file.GetPath())
	case isDiskFullError(err):
		return rpc.Errorf(api.Full, "there is no room for %s in the coordinator's store: %v", u.file.GetPath(), err)
	}
	return retryableStoreError(err)
}

// latestProgramIndex returns the index of the latest upload of the named program. It returns len(files) if there is no
// such upload.
func latestProgramIndex(files []*pb.Upload, name string) uint32 {
	for i, f := range slices.Backward(files) {
		if f.GetProgram() && f.GetName() == name {
			return uint32(i)
		}
	}
	return uint32(len(files))
}

// keepOrDeleteExisting reports whether the file is already in the store. That happens when the answer to an earlier call was
// lost. If the store has an object with the file's name but different content, this method deletes the object.
func (u *uploadReceiver) keepOrDeleteExisting(ctx context.Context, name string) (bool, error) {
	jobStore := u.l.c.config.Store
	frames, err := output.OpenRange(ctx, jobStore, name, 0, -1)
	if err == nil {
		if len(u.file.GetSha256()) > 0 {
			_, err = io.Copy(io.Discard, output.VerifyUpload(u.file, frames.Bytes()))
		}
		frames.Close()
	}
	switch {
	case errors.Is(err, store.ErrMissing):
		return false, nil
	case errors.Is(err, output.ErrUploadDiffers), errors.Is(err, store.ErrDamaged):
		u.l.logger.Warn("replacing a stored upload whose content differs", "job", u.l.jobIDs.format(u.job), "object", name)
		return false, jobStore.Delete(ctx, name)
	}
	return err == nil, err
}

// failWhenJobEnds blocks until the job ends, and then returns an error.
func (u *uploadReceiver) failWhenJobEnds(ctx context.Context, sub *jobSubscriber) error {
	select {
	case <-sub.jobEnded:
		return rpc.Errorf(api.Conflict, "job %s has ended, and takes no more files", u.l.jobIDs.format(u.job))
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Read reads the client's data. It returns io.EOF only if the client has closed the stream and the
// size is right.
func (u *uploadReceiver) Read(into []byte) (int, error) {
	for len(u.unreadData) == 0 {
		next, err := u.stream.Recv()
		if errors.Is(err, io.EOF) && u.bytesRead != u.file.GetSizeBytes() {
			err = u.sizeChangedError()
		}
		if err != nil {
			return 0, err
		}
		u.unreadData = next.GetData()
		if time.Since(u.progressReportedAt) >= uploadProgressInterval {
			u.reportProgress()
		}
	}
	n := copy(into, u.unreadData)
	u.unreadData = u.unreadData[n:]
	u.bytesRead += int64(n)
	if u.bytesRead > u.file.GetSizeBytes() {
		return 0, u.sizeChangedError()
	}
	return n, nil
}

func (u *uploadReceiver) reportProgress() {
	u.progressReportedAt = time.Now()
	u.l.enqueueUncancellable(func() { u.l.applyEvent(ledger.UploadProgressed{Job: u.job}) })
}

func (u *uploadReceiver) sizeChangedError() error {
	return rpc.Errorf(api.Invalid, "%s does not have the %d bytes that it had when the job was submitted", u.file.GetPath(), u.file.GetSizeBytes())
}
