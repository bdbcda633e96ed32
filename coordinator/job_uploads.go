package coordinator

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"io"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc"

	"github.com/millrace/millrace/api"
	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/coordinator/ledger"
	"github.com/millrace/millrace/coordinator/ledger/model"
	"github.com/millrace/millrace/coordinator/ledger/state"
	"github.com/millrace/millrace/internal/contract/jobspec"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/output"
)

// uploadProgressInterval is how often a running upload tells the ledger that it is still making progress.
const uploadProgressInterval = 10 * time.Second

// checkUploads validates the uploads that a submission declares.
func checkUploads(files []*pb.Upload, maxBytes int64) error {
	if len(files) > jobspec.MaxFiles {
		return rpc.Errorf(api.Invalid, "%d files are to be uploaded; at most %d are allowed", len(files), jobspec.MaxFiles)
	}
	remainingBytes := maxBytes
	for i, f := range files {
		same := int(f.GetSameAs())
		switch {
		case !filepath.IsAbs(f.GetPath()), f.GetName() == "", max(len(f.GetPath()), len(f.GetName()), len(f.GetTableName())) > jobspec.MaxPathBytes:
			return rpc.Errorf(api.Invalid, "upload %d (%q) needs an absolute path and a name, of at most %d bytes each", i, protocol.Clip(f.GetPath(), maxQuotedNameBytes), jobspec.MaxPathBytes)
		case strings.ContainsRune(f.GetPath()+f.GetName(), 0):
			return rpc.Errorf(api.Invalid, "upload %d (%q) has a NUL byte in its path or name", i, protocol.Clip(f.GetPath(), maxQuotedNameBytes))
		case len(f.GetSha256()) != 0 && len(f.GetSha256()) != sha256.Size:
			return rpc.Errorf(api.Invalid, "the SHA-256 of %s has %d bytes; it must have %d", f.GetPath(), len(f.GetSha256()), sha256.Size)
		case f.GetProgram() && !filepath.IsLocal(f.GetName()):
			return rpc.Errorf(api.Invalid, "%s can't be uploaded for programs: its name %q leads out of the folder that they run in", f.GetPath(), f.GetName())
		case f.GetSizeBytes() < 0, same > i,
			same > 0 && (files[same-1].GetSameAs() > 0 || files[same-1].GetSizeBytes() != f.GetSizeBytes()):
			return rpc.Errorf(api.Invalid, "the upload of %s is invalid: it declares %d bytes and the same content as upload %d", f.GetPath(), f.GetSizeBytes(), same-1)
		case same == 0 && f.GetSizeBytes() > remainingBytes:
			return rpc.Errorf(api.Invalid, "the files to be uploaded are larger than the %d bytes that a job may have (the coordinator's --max-upload): "+
				"put them where workers see them, or in several jobs", maxBytes)
		case same == 0:
			remainingBytes -= f.GetSizeBytes()
		}
	}
	return nil
}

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

// usedUploadIndexes returns the indexes of the uploads that the job actually reads, in ascending order.
func usedUploadIndexes(files []*pb.Upload) (used []int) {
	latest := output.LatestPrograms(files)
	for i, f := range files {
		if !f.GetProgram() || latest[f.GetName()] == i {
			used = append(used, cmp.Or(int(f.GetSameAs()), i+1)-1)
		}
	}
	slices.Sort(used)
	return slices.Compact(used)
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

// loadExpectedUploads returns the files that a job is waiting for. It returns nil if the job is not waiting for uploads.
func (l *leader) loadExpectedUploads(ctx context.Context, id model.JobID) ([]*pb.Upload, error) {
	listed, err := callLoopWithJob(ctx, l, id, func(sj *state.Job) (*workpb.JobContext, error) {
		if !sj.AwaitsUploads || sj.Phase.HasEnded() {
			return nil, nil
		}
		l.getOrCreateJobEntry(id).cacheUploads(sj)
		return &workpb.JobContext{Uploads: l.getOrCreateJobEntry(id).uploads, Overflow: sj.SpecOverflow()}, nil
	})
	if err != nil {
		return nil, err
	}
	if listed, err = l.c.overflowReader.Context(ctx, listed); errors.Is(err, store.ErrDamaged) {
		return nil, rpc.Errorf(api.Conflict, "job %s: %v; submit it again", l.jobIDs.format(id), err)
	}
	return listed.GetUploads(), retryableStoreError(err)
}

// StartJob starts a job whose uploads are complete.
func (s *jobService) StartJob(ctx context.Context, r *pb.StartJobRequest) (*pb.StartJobResponse, error) {
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionModify)
	if err != nil {
		return nil, err
	}
	if err := l.checkUploadsArrived(ctx, id); err != nil {
		return nil, err
	}
	view, err := s.startUploadedJob(ctx, r.GetId())
	return &pb.StartJobResponse{Job: view}, err
}

func (s *jobService) startUploadedJob(ctx context.Context, name string) (*pb.Job, error) {
	return s.applyJobEvent(ctx, name, func(id model.JobID) ledger.Event { return ledger.FilesUploaded{Job: id} })
}

// checkUploadsArrived returns an error if an upload of a job is missing in the store.
func (l *leader) checkUploadsArrived(ctx context.Context, id model.JobID) error {
	files, err := l.loadExpectedUploads(ctx, id)
	if err != nil {
		return toClientError(err)
	}
	stored := make([]bool, len(files))
	prefix := output.UploadPrefix(uint64(id))
	if len(files) > 0 {
		for object, err := range l.c.config.Store.List(ctx, prefix, "") {
			if err != nil {
				return retryableStoreError(err)
			}
			if at, err := strconv.Atoi(strings.TrimPrefix(object.Name, prefix)); err == nil && at >= 0 && at < len(stored) {
				stored[at] = true
			}
		}
	}
	for _, i := range usedUploadIndexes(files) {
		if !stored[i] {
			return rpc.Errorf(api.Conflict, "%s is not uploaded yet", files[i].GetPath())
		}
	}
	return nil
}
