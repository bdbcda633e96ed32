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
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// uploadProgressInterval is how often a running upload tells the ledger that it is still making progress.
const uploadProgressInterval = 10 * time.Second

// UploadFile receives one of the files that a job has declared. The stream's first message identifies the file. The
// call is idempotent, so a client can repeat it after any error.
func (s *jobService) UploadFile(stream grpc.ClientStreamingServer[pb.UploadFileRequest, pb.UploadFileResponse]) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	l, id, err := s.c.resolveAndAuthorizeJob(stream.Context(), first.GetId(), actionModify)
	if err != nil {
		return err
	}

	u := &uploadReceiver{
		l:           l,
		job:         id,
		subscriber:  newJobSubscriber(false),
		fileIndex:   first.GetUpload(),
		programName: first.GetProgram(),
		stream:      stream,
		unreadData:  first.GetData(),
	}
	err = l.proveLeadershipOnlyOnError(stream.Context(), func(ctx context.Context) error {
		return l.serveJobStream(ctx, id, l.uploaderBudget, u.subscriber, u.storeFile, u.failWhenJobEnds)
	})
	if err != nil {
		return err
	}
	return stream.SendAndClose(&pb.UploadFileResponse{})
}

// uploadReceiver copies one file from a client into the store. It is also the io.Reader from which the store reads
// the file.
type uploadReceiver struct {
	l                  *leader
	job                model.JobID
	subscriber         *jobSubscriber
	fileIndex          uint32 // the file's index in the job's uploads
	programName        string // if not empty, the file's index is looked up by this program name
	file               *pb.Upload
	stream             grpc.ClientStreamingServer[pb.UploadFileRequest, pb.UploadFileResponse]
	unreadData         []byte // received, and not yet read
	bytesRead          int64
	progressReportedAt time.Time // when progress was last reported to the ledger
}

// storeFile looks up the file's declaration, and copies the client's data into the store unless it is already there.
func (u *uploadReceiver) storeFile(ctx context.Context) error {
	u.reportProgress()
	files, err := u.l.loadExpectedUploads(ctx, u.job)
	if err != nil {
		return err
	}
	if files == nil {
		return rpc.Errorf(api.Conflict, "job %s is not accepting uploads, because all its files have arrived or it has ended",
			u.l.idCodec.format(u.job))
	}

	if u.programName != "" {
		u.fileIndex = latestProgramUploadIndex(files, u.programName)
	}
	isDeclared := int(u.fileIndex) < len(files)
	isDuplicate := isDeclared && files[u.fileIndex].GetSameAs() > 0
	if isDuplicate && u.programName != "" {
		return nil // another upload has the same content as this program
	}
	if !isDeclared || isDuplicate {
		return rpc.InvalidFieldf("upload", "job %s waits for no upload %d", u.l.idCodec.format(u.job), u.fileIndex)
	}
	u.file = files[u.fileIndex]

	name := jobdata.UploadName(uint64(u.job), int(u.fileIndex))
	if kept, err := u.reuseOrDeleteStoredUpload(ctx, name); kept || err != nil {
		return retryableStoreError(err)
	}
	err = u.l.c.config.Store.Create(ctx, name, jobdata.NewUploadEncoder(jobdata.NewUploadVerifier(u.file, u)))
	// If the job has ended meanwhile, repeat its cleanup, which may have run before this object existed.
	u.l.enqueueUncancellable(func() {
		if j := u.l.ledger.State().Job(u.job); j == nil || (j.Phase.HasEnded() && !j.CanBeRetried()) {
			u.l.housekeeper.enqueueDeletion(objectDeletion{objects: []string{name}})
		}
	})

	switch {
	case errors.Is(err, store.ErrExists):
		return nil
	case errors.Is(err, jobdata.ErrUploadHashMismatch):
		return rpc.InvalidFieldf("data", "the data of %s does not have the declared SHA-256: if it has changed since the job was submitted, submit it again", u.file.GetPath())
	case isDiskFullError(err):
		return rpc.Errorf(api.Full, "there is no room for %s in the coordinator's store: %v", u.file.GetPath(), err)
	}
	return retryableStoreError(err)
}

// latestProgramUploadIndex returns the index of the latest upload of the named program. It returns len(files) if there
// is no such upload.
func latestProgramUploadIndex(files []*pb.Upload, name string) uint32 {
	for i, f := range slices.Backward(files) {
		if f.GetProgram() && f.GetName() == name {
			return uint32(i)
		}
	}
	return uint32(len(files))
}

// reuseOrDeleteStoredUpload handles an object that an earlier call has stored, for example because its response was
// lost. It keeps the object if it has the declared content, and deletes it otherwise.
func (u *uploadReceiver) reuseOrDeleteStoredUpload(ctx context.Context, name string) (kept bool, err error) {
	err = u.verifyStoredObject(ctx, name)
	switch {
	case err == nil:
		return true, nil
	case errors.Is(err, store.ErrMissing):
		return false, nil
	case errors.Is(err, jobdata.ErrUploadHashMismatch), errors.Is(err, store.ErrDamaged):
		u.l.logger.Warn("replacing a stored upload whose content differs", "job", u.l.idCodec.format(u.job), "object", name)
		return false, u.l.c.config.Store.Delete(ctx, name)
	}
	return false, err
}

// verifyStoredObject checks that the object exists, and that it matches the file's hash if the client has declared one.
func (u *uploadReceiver) verifyStoredObject(ctx context.Context, name string) error {
	frames, err := jobdata.OpenRange(ctx, u.l.c.config.Store, name, 0, -1)
	if err != nil {
		return err
	}
	defer frames.Close()

	if len(u.file.GetSha256()) == 0 {
		return nil
	}
	_, err = io.Copy(io.Discard, jobdata.NewUploadVerifier(u.file, frames.ContentReader()))
	return err
}

// failWhenJobEnds blocks until the job ends, and then returns an error.
func (u *uploadReceiver) failWhenJobEnds(ctx context.Context) error {
	select {
	case <-u.subscriber.jobEnded:
		return rpc.Errorf(api.Conflict, "job %s has ended, and takes no more files", u.l.idCodec.format(u.job))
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
			return 0, u.sizeChangedError()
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
	return rpc.InvalidFieldf("data", "%s does not have the %d bytes that were declared when the job was submitted", u.file.GetPath(), u.file.GetSizeBytes())
}
