package origin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"os"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	"github.com/millrace/millrace/internal/engine/source/fileid"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
)

// This file implements the calls with which a host reads the job's input files and stages its output. Hosts are not
// trusted with the user's other files, so every read goes through openJobFile. A request also names the version of the
// file that the job was planned with, and fails if the file has changed since.

// chunkBytes is how much of a file is read at once.
const chunkBytes = 256 << 10

// FileInfoToProto returns the current version of a file.
func FileInfoToProto(path string, info fs.FileInfo) *originpb.File {
	return &originpb.File{
		Path:              path,
		SizeBytes:         info.Size(),
		ModifiedUnixNanos: info.ModTime().UnixNano(),
		Executable:        info.Mode()&0o100 != 0,
	}
}

// openJobFile opens a file if it belongs to the job.
func (s *Server) openJobFile(path string) (*os.File, error) {
	if spelling, ok := s.config.ProgramPaths[path]; ok {
		path = spelling
	} else if !slices.ContainsFunc(s.config.InputScopes(), func(in *source.PathScope) bool { return in.Contains(path) }) {
		return nil, status.Error(codes.PermissionDenied, "it is not a file of the job")
	}

	var anywhere *dataroots.Roots // a nil Roots allows any path, but unlike os.Open refuses pipes and devices
	file, err := anywhere.Open(path)
	return file, toStatusError(err)
}

// toStatusError converts a file system error on the origin to a gRPC status. On the host, toBucketError converts the
// status to a bucket error.
func toStatusError(err error) error {
	switch {
	case err == nil:
		return nil
	case errors.Is(err, fs.ErrNotExist):
		return status.Error(codes.NotFound, err.Error())
	}
	return status.Error(codes.FailedPrecondition, err.Error())
}

// StatFile implements OriginService.
func (s *Server) StatFile(_ context.Context, r *originpb.StatFileRequest) (*originpb.StatFileResponse, error) {
	file, err := s.openJobFile(r.GetPath())
	if err != nil {
		return nil, err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return nil, toStatusError(err)
	}
	return &originpb.StatFileResponse{File: FileInfoToProto(r.GetPath(), info)}, nil
}

// ReadFile implements OriginService. It sends at least one chunk. It checks the version after each read, so a
// host never gets bytes of two versions.
func (s *Server) ReadFile(r *originpb.ReadFileRequest, stream originpb.OriginService_ReadFileServer) error {
	wanted := r.GetFile()
	offset := r.GetOffset()
	file, err := s.openJobFile(wanted.GetPath())
	if err != nil {
		return err
	}
	defer file.Close()

	var current *originpb.File
	to := newCompressingWriter(&s.sentBytes, func(data []byte) error {
		return stream.Send(&originpb.ReadFileResponse{Data: data, Executable: current.GetExecutable()})
	})

	left := max(min(r.GetLength(), wanted.GetSizeBytes()-offset), 0)
	for chunk := make([]byte, min(left, chunkBytes)); ; chunk = chunk[:min(left, chunkBytes)] {
		_, readErr := file.ReadAt(chunk, offset)
		if current, err = checkFileUnchanged(file, wanted); err != nil {
			return err // a change also explains a failed read
		}
		if readErr != nil {
			return toStatusError(readErr)
		}

		if _, err := to.Write(chunk); err != nil {
			return err
		}
		offset += int64(len(chunk))
		left -= int64(len(chunk))
		if left == 0 {
			return to.Close()
		}
	}
}

// checkFileUnchanged returns the current version of an open file. It fails if the file no longer matches the wanted
// version.
func checkFileUnchanged(file *os.File, wanted *originpb.File) (*originpb.File, error) {
	info, err := file.Stat()
	if err != nil {
		return nil, toStatusError(err)
	}

	current := FileInfoToProto(wanted.GetPath(), info)
	if !sameSizeAndModTime(current, wanted) && !matchesTableFile(current, wanted) && !hasOnlyGrown(file, wanted) {
		return nil, status.Error(codes.Aborted, "it has changed since the job began")
	}
	return current, nil
}

// FindRecord implements OriginService. At most one search per core runs at a time, because each search may hold a
// long record in memory.
func (s *Server) FindRecord(ctx context.Context, r *originpb.FindRecordRequest) (*originpb.FindRecordResponse, error) {
	var dialect textreader.Dialect
	err := json.Unmarshal(r.GetDialect(), &dialect)
	isCSV := err == nil && dialect.Format == textreader.CSV && dialect.Delimiter != "" && dialect.RecordStartPattern == nil
	hasValidLimit := dialect.MaxRecordBytes > 0 && dialect.MaxRecordBytes <= maxRecordBytes
	if !isCSV || !hasValidLimit || r.GetKnown() < 0 {
		return nil, status.Error(codes.InvalidArgument, "the dialect or the offsets are invalid")
	}

	if err := s.findRecordLimiter.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer s.findRecordLimiter.Release(1)
	file, err := s.openJobFile(r.GetFile().GetPath())
	if err != nil {
		return nil, err
	}
	defer file.Close()

	start, readErr := dialect.FindRecordStart(file, r.GetFile().GetSizeBytes(), r.GetKnown(), r.GetCut())
	_, err = checkFileUnchanged(file, r.GetFile())
	return &originpb.FindRecordResponse{Start: start}, cmp.Or(err, toStatusError(readErr))
}

// maxRecordBytes limits the records that FindRecord reads. If a job has longer records, the hosts do the search
// themselves.
const maxRecordBytes = 256 << 20

// hasOnlyGrown reports whether a file is allowed to grow, has grown, and still begins with the content of the wanted
// version.
func hasOnlyGrown(file *os.File, wanted *originpb.File) bool {
	if wanted.GetEnds() == 0 || wanted.GetSizeBytes() < 0 {
		return false
	}
	if !protocol.HasGrown(file, wanted.GetSizeBytes(), wanted.GetModifiedUnixNanos()) {
		return false
	}
	begins, err := fileid.MatchesFingerprint(file, &bookmarkpb.Fingerprint{Bytes: wanted.GetSizeBytes(), Ends: wanted.GetEnds()})
	return err == nil && begins
}

// matchesTableFile reports whether wanted describes a file of a Delta or Iceberg table, and the file has the expected
// size. A table's log has no exact modification times, so only the size can be compared.
func matchesTableFile(current, wanted *originpb.File) bool {
	return wanted.GetModifiedUnixNanos() == 0 && current.GetSizeBytes() == wanted.GetSizeBytes()
}

func sameSizeAndModTime(a, b *originpb.File) bool {
	return a.GetSizeBytes() == b.GetSizeBytes() && a.GetModifiedUnixNanos() == b.GetModifiedUnixNanos()
}

// StageFile implements OriginService.
func (s *Server) StageFile(stream originpb.OriginService_StageFileServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}

	content := newDecompressingReader(stream.Context(), first.GetData(), func() ([]byte, error) {
		chunk, err := stream.Recv()
		return chunk.GetData(), err
	})
	if err := sink.StageForSSHHost(stagedFromProto(first.GetFile()), first.GetPacked(), content); err != nil {
		return toStatusError(err)
	}
	return stream.SendAndClose(&originpb.StageFileResponse{})
}

func stagedFromProto(file *originpb.Staged) dataroots.StagedFile {
	return dataroots.StagedFile{
		OutputFolder: file.GetFolder(), JobRunID: file.GetJob(), StagingToken: file.GetMarker(), Name: file.GetName(),
	}
}

// ClaimOutput implements OriginService.
func (s *Server) ClaimOutput(_ context.Context, r *originpb.ClaimOutputRequest) (*originpb.ClaimOutputResponse, error) {
	exists, err := sink.ReserveNameForSSHHost(stagedFromProto(r.GetStaging()), r.GetName(), string(r.GetItem()))
	return &originpb.ClaimOutputResponse{Exists: exists}, toStatusError(err)
}

// PublishOutput implements OriginService.
func (s *Server) PublishOutput(_ context.Context, r *originpb.PublishOutputRequest) (*originpb.PublishOutputResponse, error) {
	return &originpb.PublishOutputResponse{}, toStatusError(sink.PublishForSSHHost(stagedFromProto(r.GetFile()), r.GetName()))
}
