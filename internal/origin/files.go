package origin

import (
	"context"
	"errors"
	"io/fs"
	"os"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	bookmarkpb "github.com/millrace/millrace/internal/bookmarkv1"
	"github.com/millrace/millrace/internal/engine/fileid"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/engine/sink"
	"github.com/millrace/millrace/internal/engine/source"
	originpb "github.com/millrace/millrace/internal/originv1"
)

// chunkBytes is the most file data in one message.
const chunkBytes = 256 << 10

// Describe returns the current version of a file.
func Describe(path string, info fs.FileInfo) *originpb.File {
	return &originpb.File{Path: path, SizeBytes: info.Size(), ModifiedUnixNanos: info.ModTime().UnixNano(), Executable: info.Mode()&0o100 != 0}
}

// open opens a file if it belongs to the job.
func (s *Server) open(path string) (*os.File, error) {
	if spelling, ok := s.config.Programs[path]; ok {
		path = spelling
	} else if !slices.ContainsFunc(s.config.Inputs(), func(in *source.Scope) bool { return in.Contains(path) }) {
		return nil, status.Error(codes.PermissionDenied, "it is not a file of the job")
	}
	var anywhere *roots.Roots // unlike os.Open, it refuses pipes and devices
	file, err := anywhere.Open(path)
	return file, statusOf(err)
}

// statusOf converts an error of the origin's disk. See requestError.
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

// ReadFile implements OriginService. It sends at least one chunk. It checks the version after reading each
// one, so a host never gets bytes of two versions.
func (s *Server) ReadFile(r *originpb.ReadFileRequest, stream originpb.OriginService_ReadFileServer) error {
	wanted, at := r.GetFile(), r.GetOffset()
	file, err := s.open(wanted.GetPath())
	if err != nil {
		return err
	}
	defer file.Close()
	for left := max(min(r.GetLength(), wanted.GetSizeBytes()-at), 0); ; {
		chunk := make([]byte, min(left, chunkBytes))
		_, unread := file.ReadAt(chunk, at)
		info, err := file.Stat()
		if err != nil {
			return statusOf(err)
		}
		now := Describe(wanted.GetPath(), info)
		if !sameVersion(now, wanted) && !hasOnlyGrown(file, wanted) {
			return status.Error(codes.Aborted, "it has changed since the job began")
		} else if unread != nil {
			return statusOf(unread)
		}
		at, left = at+int64(len(chunk)), left-int64(len(chunk))
		if err := stream.Send(&originpb.ReadFileResponse{Data: chunk, Executable: now.GetExecutable()}); err != nil || left == 0 {
			return err
		}
	}
}

// hasOnlyGrown reports whether a file may grow, and still begins with the wanted version.
func hasOnlyGrown(file *os.File, wanted *originpb.File) bool {
	if wanted.GetEnds() == 0 || wanted.GetSizeBytes() < 0 {
		return false
	}
	begins, err := fileid.Begins(file, &bookmarkpb.Fingerprint{Bytes: wanted.GetSizeBytes(), Ends: wanted.GetEnds()})
	return err == nil && begins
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
	err = sink.Stage(stagedOf(first.GetFile()), first.GetPacked(), &chunks{rest: first.GetData(), next: func() ([]byte, error) {
		chunk, err := stream.Recv()
		return chunk.GetData(), err
	}})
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

// chunks reads the data of a stream's messages.
type chunks struct {
	rest []byte
	next func() ([]byte, error)
}

func (c *chunks) Read(into []byte) (n int, err error) {
	for len(c.rest) == 0 && err == nil {
		c.rest, err = c.next()
	}
	n = copy(into, c.rest)
	c.rest = c.rest[n:]
	return n, err
}
