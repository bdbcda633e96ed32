package coordinator

import (
	"cmp"
	"context"
	"crypto/sha256"
	"errors"
	"path/filepath"
	"slices"
	"strconv"
	"strings"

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
