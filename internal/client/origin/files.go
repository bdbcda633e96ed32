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

	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	bookmarkpb "github.com/millrace/millrace/internal/gen/bookmarkv1"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
)

// chunkBytes is how much of a file is read at once.
const chunkBytes = 256 << 10

// Describe returns the current version of a file.
func Describe(path string, info fs.FileInfo) *originpb.File {
	return &originpb.File{
		Path:              path,
		SizeBytes:         info.Size(),
		ModifiedUnixNanos: info.ModTime().UnixNano(),
		Executable:        info.Mode()&0o100 != 0,
	}
}

// open opens a file if it belongs to the job.
func (s *Server) open(path string) (*os.File, error) {
	if spelling, ok := s.config.Programs[path]; ok {
		path = spelling
	} else if !slices.ContainsFunc(s.config.Inputs(), func(in *source.Scope) bool { return in.Contains(path) }) {
		return nil, status.Error(codes.PermissionDenied, "it is not a file of the job")
	}
	var anywhere *roots.Roots // a nil Roots allows any path, but unlike os.Open refuses pipes and devices
	file, err := anywhere.Open(path)
	return file, statusOf(err)
}

// statusOf converts a file system error on the origin to a gRPC status. On the host, requestError converts the
// status to a bucket error.
func statusOf(err error) error {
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
	file, err := s.open(r.GetPath())
	if err != nil {
		return nil, err
	}
	defer file.Close()
	info, err := file.Stat()
	if err != nil {
		return nil, statusOf(err)
	}
	return &originpb.StatFileResponse{File: Describe(r.GetPath(), info)}, nil
}

// ReadFile implements OriginService. It sends at least one chunk. It checks the version after each read, so a
// host never gets bytes of two versions.
func (s *Server) ReadFile(r *originpb.ReadFileRequest, stream originpb.OriginService_ReadFileServer) error {
	wanted := r.GetFile()
	at := r.GetOffset()
	file, err := s.open(wanted.GetPath())
	if err != nil {
		return err
	}
	defer file.Close()
	var now *originpb.File
	to := newPacker(&s.sent, func(data []byte) error {
		return stream.Send(&originpb.ReadFileResponse{Data: data, Executable: now.GetExecutable()})
	})
	left := max(min(r.GetLength(), wanted.GetSizeBytes()-at), 0)
	for chunk := make([]byte, min(left, chunkBytes)); ; chunk = chunk[:min(left, chunkBytes)] {
		_, unread := file.ReadAt(chunk, at)
		if now, err = checkVersion(file, wanted); err != nil || unread != nil {
			return cmp.Or(err, statusOf(unread))
		}
		if _, err := to.Write(chunk); err != nil {
			return err
		}
		at += int64(len(chunk))
		left -= int64(len(chunk))
		if left == 0 {
			return to.Close()
		}
	}
}

// checkVersion returns the current version of an open file. It fails if the file no longer matches the wanted
// version.
func checkVersion(file *os.File, wanted *originpb.File) (*originpb.File, error) {
	info, err := file.Stat()
	if err != nil {
		return nil, statusOf(err)
	}
	now := Describe(wanted.GetPath(), info)
	if !sameVersion(now, wanted) && !isOfTable(now, wanted) && !hasOnlyGrown(file, wanted) {
		return nil, status.Error(codes.Aborted, "it has changed since the job began")
	}
	return now, nil
}

// FindRecord implements OriginService. At most one search per core runs at a time, because each search may hold a
// long record in memory.
func (s *Server) FindRecord(ctx context.Context, r *originpb.FindRecordRequest) (*originpb.FindRecordResponse, error) {
	var dialect reader.Dialect
	err := json.Unmarshal(r.GetDialect(), &dialect)
	isCSV := err == nil && dialect.Format == reader.CSV && dialect.Delimiter != "" && dialect.RecordStart == nil
	if !isCSV || dialect.MaxRecord <= 0 || dialect.MaxRecord > maxRecordBytes || r.GetKnown() < 0 {
		return nil, status.Error(codes.InvalidArgument, "the dialect or the offsets are invalid")
	}
	if err := s.searches.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	defer s.searches.Release(1)
	file, err := s.open(r.GetFile().GetPath())
	if err != nil {
		return nil, err
	}
	defer file.Close()
	start, unread := dialect.Start(file, r.GetFile().GetSizeBytes(), r.GetKnown(), r.GetCut())
	_, err = checkVersion(file, r.GetFile())
	return &originpb.FindRecordResponse{Start: start}, cmp.Or(err, statusOf(unread))
}

// maxRecordBytes limits the records that FindRecord reads. If a job has longer records, the hosts do the search
// themselves.
const maxRecordBytes = 256 << 20

// hasOnlyGrown reports whether a file is allowed to grow, and still begins with the content of the wanted version.
func hasOnlyGrown(file *os.File, wanted *originpb.File) bool {
	if wanted.GetEnds() == 0 || wanted.GetSizeBytes() < 0 {
		return false
	}
	begins, err := fileid.Begins(file, &bookmarkpb.Fingerprint{Bytes: wanted.GetSizeBytes(), Ends: wanted.GetEnds()})
	return err == nil && begins
}

// isOfTable reports whether wanted describes a file of a Delta or Iceberg table, and the file has the expected
// size. A table's log has no exact modification times, so only the size can be compared.
func isOfTable(now, wanted *originpb.File) bool {
	return wanted.GetModifiedUnixNanos() == 0 && now.GetSizeBytes() == wanted.GetSizeBytes()
}

func sameVersion(a, b *originpb.File) bool {
	return a.GetSizeBytes() == b.GetSizeBytes() && a.GetModifiedUnixNanos() == b.GetModifiedUnixNanos()
}

// StageFile implements OriginService.
func (s *Server) StageFile(stream originpb.OriginService_StageFileServer) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	err = sink.Stage(stagedOf(first.GetFile()), first.GetPacked(), unpack(stream.Context(), first.GetData(), func() ([]byte, error) {
		chunk, err := stream.Recv()
		return chunk.GetData(), err
	}))
	if err != nil {
		return statusOf(err)
	}
	return stream.SendAndClose(&originpb.StageFileResponse{})
}

func stagedOf(file *originpb.Staged) roots.Staged {
	return roots.Staged{Folder: file.GetFolder(), Job: file.GetJob(), Marker: file.GetMarker(), Name: file.GetName()}
}

// ClaimOutput implements OriginService.
func (s *Server) ClaimOutput(_ context.Context, r *originpb.ClaimOutputRequest) (*originpb.ClaimOutputResponse, error) {
	exists, err := sink.Claim(stagedOf(r.GetStaging()), r.GetName(), string(r.GetItem()))
	return &originpb.ClaimOutputResponse{Exists: exists}, statusOf(err)
}

// PublishOutput implements OriginService.
func (s *Server) PublishOutput(_ context.Context, r *originpb.PublishOutputRequest) (*originpb.PublishOutputResponse, error) {
	return &originpb.PublishOutputResponse{}, statusOf(sink.Publish(stagedOf(r.GetFile()), r.GetName()))
}
