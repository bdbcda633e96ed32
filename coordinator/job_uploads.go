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

// progressEvery is how often a running upload tells the ledger that it is still making progress.
const progressEvery = 10 * time.Second

// checkUploads validates the uploads that a submission declares.
func checkUploads(files []*pb.Upload, most int64) error {
	if len(files) > jobspec.MaxFiles {
		return rpc.Errorf(api.Invalid, "%d files are to be uploaded; at most %d are allowed", len(files), jobspec.MaxFiles)
	}
	left := most
	for i, f := range files {
		same := int(f.GetSameAs())
		switch {
		case !filepath.IsAbs(f.GetPath()), f.GetName() == "", max(len(f.GetPath()), len(f.GetName()), len(f.GetTableName())) > jobspec.MaxPathBytes:
			return rpc.Errorf(api.Invalid, "upload %d (%q) needs an absolute path and a name, of at most %d bytes each", i, protocol.Clip(f.GetPath(), maxNameShown), jobspec.MaxPathBytes)
		case strings.ContainsRune(f.GetPath()+f.GetName(), 0):
			return rpc.Errorf(api.Invalid, "upload %d (%q) has a NUL byte in its path or name", i, protocol.Clip(f.GetPath(), maxNameShown))
		case len(f.GetSha256()) != 0 && len(f.GetSha256()) != sha256.Size:
			return rpc.Errorf(api.Invalid, "the SHA-256 of %s has %d bytes; it must have %d", f.GetPath(), len(f.GetSha256()), sha256.Size)
		case f.GetProgram() && !filepath.IsLocal(f.GetName()):
			return rpc.Errorf(api.Invalid, "%s can't be uploaded for programs: its name %q leads out of the folder that they run in", f.GetPath(), f.GetName())
		case f.GetSizeBytes() < 0, same > i,
			same > 0 && (files[same-1].GetSameAs() > 0 || files[same-1].GetSizeBytes() != f.GetSizeBytes()):
			return rpc.Errorf(api.Invalid, "the upload of %s is invalid: it declares %d bytes and the same content as upload %d", f.GetPath(), f.GetSizeBytes(), same-1)
		case same == 0 && f.GetSizeBytes() > left:
			return rpc.Errorf(api.Invalid, "the files to be uploaded are larger than the %d bytes that a job may have (the coordinator's --max-upload): "+
				"put them where workers see them, or in several jobs", most)
		case same == 0:
			left -= f.GetSizeBytes()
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
	l, id, err := s.c.jobOf(stream.Context(), first.GetId(), toChange)
	if err != nil {
		return err
	}
	u := &upload{l: l, job: id, at: first.GetUpload(), program: first.GetProgram(), stream: stream, rest: first.GetData()}
	if err := l.subscribe(stream.Context(), id, l.uploaders, u.take, u.jobEnds); err != nil {
		return err
	}
	return stream.SendAndClose(&pb.UploadFileResponse{})
}

// upload copies one file from a client into the store.
type upload struct {
	l       *leader
	job     model.JobID
	at      uint32 // the file's index in the job's uploads
	program string // if not empty, the file's index is looked up by this program name
	file    *pb.Upload
	stream  grpc.ClientStreamingServer[pb.UploadFileRequest, pb.UploadFileResponse]
	rest    []byte // received, and not yet read
	read    int64
	heard   time.Time // when progress was last reported to the ledger
}

// take stores the file.
func (u *upload) take(ctx context.Context, _ *subscriber) error {
	u.reportAlive()
	files, err := u.l.uploads(ctx, u.job)
	if u.program != "" {
		u.at = programIndex(files, u.program)
	}
	switch {
	case err != nil:
		return err
	case files == nil:
		return rpc.Errorf(api.Conflict, "job %s waits for no files: it has them all, or has ended", u.l.names.name(u.job))
	// There is nothing to store, because another upload has the same content as this program.
	case u.program != "" && int(u.at) < len(files) && files[u.at].GetSameAs() > 0:
		return nil
	case int(u.at) >= len(files) || files[u.at].GetSameAs() > 0:
		return rpc.Errorf(api.Invalid, "job %s waits for no upload %d", u.l.names.name(u.job), u.at)
	}
	u.file = files[u.at]
	in := u.l.c.config.Store
	name := output.UploadName(uint64(u.job), int(u.at))
	if stored, err := u.stored(ctx, name); stored || err != nil {
		return retryableStoreError(err)
	}
	err = in.Create(ctx, name, output.FrameUpload(output.VerifyUpload(u.file, u)))
	// If the job has ended meanwhile, repeat its cleanup, which may have run before this object existed.
	u.l.later(func() {
		if j := u.l.ledger.State().Job(u.job); j == nil || j.Phase.HasEnded() && !j.CanReopen() {
			u.l.housekeeping.remove(deletion{objects: []string{name}})
		}
	})
	switch {
	case errors.Is(err, store.ErrExists):
		return nil
	case errors.Is(err, output.ErrUploadDiffers):
		return rpc.Errorf(api.Invalid, "%s has changed since the job was submitted: submit it again", u.file.GetPath())
	case isFull(err):
		return rpc.Errorf(api.Full, "there is no room for %s in the coordinator's store: %v", u.file.GetPath(), err)
	}
	return retryableStoreError(err)
}

// programIndex returns the index of the latest upload of the named program. It returns len(files) if there is no
// such upload.
func programIndex(files []*pb.Upload, name string) uint32 {
	for i, f := range slices.Backward(files) {
		if f.GetProgram() && f.GetName() == name {
			return uint32(i)
		}
	}
	return uint32(len(files))
}

// usedUploads returns the indexes of the uploads that the job actually reads, in ascending order.
func usedUploads(files []*pb.Upload) (used []int) {
	latest := output.LatestPrograms(files)
	for i, f := range files {
		if !f.GetProgram() || latest[f.GetName()] == i {
			used = append(used, cmp.Or(int(f.GetSameAs()), i+1)-1)
		}
	}
	slices.Sort(used)
	return slices.Compact(used)
}

// stored reports whether the file is already in the store. That happens when the answer to an earlier call was
// lost. If the store has an object with the file's name but different content, this method deletes the object.
func (u *upload) stored(ctx context.Context, name string) (bool, error) {
	in := u.l.c.config.Store
	frames, err := output.OpenRange(ctx, in, name, 0, -1)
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
		u.l.logger.Warn("replacing a stored upload whose content differs", "job", u.l.names.name(u.job), "object", name)
		return false, in.Delete(ctx, name)
	}
	return err == nil, err
}

// jobEnds blocks until the job ends, and then returns an error.
func (u *upload) jobEnds(ctx context.Context, sub *subscriber) error {
	select {
	case <-sub.ended:
		return rpc.Errorf(api.Conflict, "job %s has ended, and takes no more files", u.l.names.name(u.job))
	case <-ctx.Done():
		return context.Cause(ctx)
	}
}

// Read reads the client's data. It returns io.EOF only if the client has closed the stream and the
// size is right.
func (u *upload) Read(into []byte) (int, error) {
	for len(u.rest) == 0 {
		next, err := u.stream.Recv()
		if errors.Is(err, io.EOF) && u.read != u.file.GetSizeBytes() {
			err = u.changed()
		}
		if err != nil {
			return 0, err
		}
		u.rest = next.GetData()
		if time.Since(u.heard) >= progressEvery {
			u.reportAlive()
		}
	}
	n := copy(into, u.rest)
	u.rest = u.rest[n:]
	u.read += int64(n)
	if u.read > u.file.GetSizeBytes() {
		return 0, u.changed()
	}
	return n, nil
}

func (u *upload) reportAlive() {
	u.heard = time.Now()
	u.l.later(func() { u.l.step(ledger.UploadProgressed{Job: u.job}) })
}

func (u *upload) changed() error {
	return rpc.Errorf(api.Invalid, "%s does not have the %d bytes that it had when the job was submitted", u.file.GetPath(), u.file.GetSizeBytes())
}

// uploads returns the files that a job is waiting for. It returns nil if the job is not waiting for uploads.
func (l *leader) uploads(ctx context.Context, id model.JobID) ([]*pb.Upload, error) {
	listed, err := askJob(ctx, l, id, func(sj *state.Job) (*workpb.JobContext, error) {
		if !sj.AwaitsUploads || sj.Phase.HasEnded() {
			return nil, nil
		}
		l.job(id).learnUploads(sj)
		return &workpb.JobContext{Uploads: l.job(id).uploads, Overflow: sj.SpecOverflow()}, nil
	})
	if err != nil {
		return nil, err
	}
	if listed, err = l.c.overflows.Context(ctx, listed); errors.Is(err, store.ErrDamaged) {
		return nil, rpc.Errorf(api.Conflict, "job %s: %v; submit it again", l.names.name(id), err)
	}
	return listed.GetUploads(), retryableStoreError(err)
}

// StartJob starts a job whose uploads are complete.
func (s *jobService) StartJob(ctx context.Context, r *pb.StartJobRequest) (*pb.StartJobResponse, error) {
	l, id, err := s.c.jobOf(ctx, r.GetId(), toChange)
	if err != nil {
		return nil, err
	}
	if err := l.checkArrived(ctx, id); err != nil {
		return nil, err
	}
	view, err := s.start(ctx, r.GetId())
	return &pb.StartJobResponse{Job: view}, err
}

func (s *jobService) start(ctx context.Context, name string) (*pb.Job, error) {
	return s.order(ctx, name, func(id model.JobID) ledger.Event { return ledger.FilesUploaded{Job: id} })
}

// checkArrived returns an error if an upload of a job is missing in the store.
func (l *leader) checkArrived(ctx context.Context, id model.JobID) error {
	files, err := l.uploads(ctx, id)
	if err != nil {
		return clientError(err)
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
	for _, i := range usedUploads(files) {
		if !stored[i] {
			return rpc.Errorf(api.Conflict, "%s is not uploaded yet", files[i].GetPath())
		}
	}
	return nil
}
