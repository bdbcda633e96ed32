package coordinator

import (
	"bytes"
	"context"
	"crypto/sha256"
	"errors"
	"fmt"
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
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

// A client uploads the files that workers can't read by themselves, such as local inputs and programs, and data
// from its memory (see job_uploads_memory.go):
//
//  1. SubmitJob declares the files, and the new job waits for them.
//  2. UploadFile copies each file into the store (see job_uploads_receiver.go).
//  3. StartJob checks that all files have arrived, and starts the job.
//
// An upload is identified by its index in the job's list. A file with the same content as an earlier one refers to that
// upload through SameAs, which counts from 1, and is not sent again.

// checkUploads validates the uploads in a request's field.
func checkUploads(field string, files []*pb.Upload, maxBytes int64) error {
	if len(files) > jobspec.MaxFiles {
		return rpc.InvalidFieldf(field, "%d files are to be uploaded; at most %d are allowed", len(files), jobspec.MaxFiles)
	}

	remainingBytes := maxBytes
	for i, f := range files {
		if err := checkUpload(field, files, i); err != nil {
			return err
		}
		if f.GetSameAs() > 0 {
			continue
		}
		if f.GetSizeBytes() > remainingBytes {
			return rpc.InvalidFieldf(field, "the files to be uploaded are larger than the %d bytes that a job may have (the coordinator's --max-upload): "+
				"put them where workers see them, or in several jobs", maxBytes)
		}
		remainingBytes -= f.GetSizeBytes()
	}
	return nil
}

// checkUpload validates the fields of files[i].
func checkUpload(field string, files []*pb.Upload, i int) error {
	f := files[i]
	invalid := func(name, format string, args ...any) error {
		return invalidUploadError(field, i, name, format, args...)
	}

	for _, text := range []struct{ name, value string }{{"name", f.GetName()}, {"path", f.GetPath()}, {"table_name", f.GetTableName()}} {
		if len(text.value) > jobspec.MaxPathBytes {
			return invalid(text.name, "has %d bytes; at most %d are allowed", len(text.value), jobspec.MaxPathBytes)
		}
		if strings.ContainsRune(text.value, 0) {
			return invalid(text.name, "contains a NUL byte: remove it")
		}
	}

	// A duplicate must refer to an earlier upload with the same content, which is not itself a duplicate.
	sameAs := int(f.GetSameAs())
	hasBadOriginal := sameAs > i || sameAs > 0 && (files[sameAs-1].GetSameAs() > 0 || declareDifferentContent(files[sameAs-1], f))
	switch {
	case !filepath.IsAbs(f.GetPath()):
		return invalid("path", "is %.80q: give the file's absolute path, or leave it out for data from memory", f.GetPath())
	case f.GetName() == "":
		return invalid("name", "is empty: give the file's name as the job should see it")
	case f.GetProgram() && !filepath.IsLocal(f.GetName()):
		return invalid("name", "is %.80q, which leads out of the folder that programs run in: give a relative name without ..", f.GetName())
	case len(f.GetSha256()) != 0 && len(f.GetSha256()) != sha256.Size:
		return invalid("sha256", "has %d bytes: give the %d bytes of the digest, and not its hexadecimal form", len(f.GetSha256()), sha256.Size)
	case f.GetSizeBytes() < 0:
		return invalid("size_bytes", "is %d: it must be at least 0", f.GetSizeBytes())
	case hasBadOriginal:
		return invalid("same_as", "is %d: give the position, from 1, of an earlier upload that has the same size and sha256, and no same_as", sameAs)
	}
	return nil
}

// declareDifferentContent reports whether two uploads differ in their size or, if both have one, in their hash.
func declareDifferentContent(a, b *pb.Upload) bool {
	haveHashes := len(a.GetSha256()) > 0 && len(b.GetSha256()) > 0
	return a.GetSizeBytes() != b.GetSizeBytes() || haveHashes && !bytes.Equal(a.GetSha256(), b.GetSha256())
}

// invalidUploadError returns the error for a field of upload i, whose message begins with that field's path.
func invalidUploadError(listField string, i int, name, format string, args ...any) error {
	field := fmt.Sprintf("%s[%d].%s", listField, i, name)
	return rpc.InvalidFieldf(field, "%s %s", field, fmt.Sprintf(format, args...))
}

// StartJob starts a job whose uploads are complete.
func (s *jobService) StartJob(ctx context.Context, r *pb.StartJobRequest) (*pb.StartJobResponse, error) {
	l, id, err := s.c.resolveAndAuthorizeJob(ctx, r.GetId(), actionModify)
	if err != nil {
		return nil, err
	}
	err = l.proveLeadershipOnlyOnError(ctx, func(ctx context.Context) error { return l.checkUploadsArrived(ctx, id) })
	if err != nil {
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
	if len(files) == 0 {
		return nil
	}

	stored := make([]bool, len(files))
	prefix := jobdata.UploadPrefix(uint64(id))
	for object, err := range l.c.config.Store.List(ctx, prefix, "") {
		if err != nil {
			return retryableStoreError(err)
		}
		index, err := strconv.Atoi(strings.TrimPrefix(object.Name, prefix))
		if err == nil && 0 <= index && index < len(stored) {
			stored[index] = true
		}
	}

	for _, i := range usedUploadIndexes(files) {
		if !stored[i] {
			return rpc.Errorf(api.Conflict, "%s is not uploaded yet", files[i].GetPath())
		}
	}
	return nil
}

// loadExpectedUploads returns the files that a job is waiting for. It returns nil if the job is not waiting for
// uploads.
func (l *leader) loadExpectedUploads(ctx context.Context, id model.JobID) ([]*pb.Upload, error) {
	listed, err := runOnEventLoopWithJob(ctx, l, id, func(job *state.Job) (*workpb.JobContext, error) {
		if !job.AwaitsUploads || job.Phase.HasEnded() {
			return nil, nil
		}
		j := l.getOrCreateJobEntry(id)
		j.cacheUploads(job)
		return &workpb.JobContext{Uploads: j.uploads, Overflow: job.LargeSpecFieldsObject()}, nil
	})
	if err != nil {
		return nil, err
	}

	// A long list of uploads is kept in the store.
	listed, err = l.c.overflowReader.RestoreJobContext(ctx, listed)
	if errors.Is(err, store.ErrDamaged) {
		return nil, rpc.Errorf(api.Conflict, "job %s: %v; submit it again", l.idCodec.format(id), err)
	}
	return listed.GetUploads(), retryableStoreError(err)
}

// usedUploadIndexes returns the indexes of the uploads that the job actually reads, in ascending order.
func usedUploadIndexes(files []*pb.Upload) (used []int) {
	latest := jobdata.LatestProgramUploads(files)
	for i, f := range files {
		if !f.GetProgram() || latest[f.GetName()] == i {
			used = append(used, originalUploadIndex(files, i))
		}
	}
	slices.Sort(used)
	return slices.Compact(used)
}

// originalUploadIndex returns the index of the upload that holds the content of files[i]. This is i, unless the file is
// a duplicate.
func originalUploadIndex(files []*pb.Upload, i int) int {
	if sameAs := int(files[i].GetSameAs()); sameAs != 0 {
		return sameAs - 1
	}
	return i
}
