// Package remote is the client and server of StoreService. Workers without direct access to the store use this
// service to read and write the objects of jobs and bookmarks. The package decides which names a worker can reach,
// and when a failing call is given up. The coordinator authorizes each call.
package remote

import (
	"context"
	"errors"
	"io"
	"io/fs"
	"path"
	"strings"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/millrace/millrace/api"
	"github.com/millrace/millrace/internal/contract/protocol"
	"github.com/millrace/millrace/internal/contract/rpc"
	workpb "github.com/millrace/millrace/internal/gen/workv1"
	"github.com/millrace/millrace/internal/storage/store"
	"github.com/millrace/millrace/internal/storage/store/jobdata"
)

const (
	// readChunkBytes is the maximum amount of object data in one message of ReadObject.
	readChunkBytes = 256 << 10
	maxNameBytes   = 512
	namesPerPage   = 1_000
)

// Op is an operation on an object.
type Op string

// The operations.
const (
	OpCreate Op = "create"
	OpRead   Op = "read"
	OpDelete Op = "delete"
	OpList   Op = "list" // for List, the name is a folder instead of an object
)

// AuthorizeFunc returns an error if the caller may not do an operation on an object. The lease
// is nil if the caller sent none.
type AuthorizeFunc func(ctx context.Context, op Op, name string, lease *workpb.LeaseProof) error

// AuthorizePeerReadFunc returns an error if a worker may not read an output from the worker that holds it on disk.
type AuthorizePeerReadFunc func(context.Context, *workpb.CheckReaderRequest) error

// ReadFunc is the type of store.Store's Read.
type ReadFunc func(ctx context.Context, name string, offset, length int64) (io.ReadCloser, error)

// RegisterServer serves the objects of jobs on a gRPC server. If awaitLogWrite is nil, clients don't retry a failure of
// the store.
func RegisterServer(
	server grpc.ServiceRegistrar, objects store.Store,
	authorize AuthorizeFunc, authorizePeerRead AuthorizePeerReadFunc, awaitLogWrite AwaitLogWriteFunc,
) {
	reads := readOnlyService{readObject: objects.Read, authorize: authorize, awaitLogWrite: awaitLogWrite}
	workpb.RegisterStoreServiceServer(server, &storeService{reads, objects, authorizePeerRead})
}

// NewReadOnlyServer returns a StoreService that serves only ReadObject. Workers use it to serve the outputs that they
// hold on their own disk.
func NewReadOnlyServer(read ReadFunc, authorize AuthorizeFunc) workpb.StoreServiceServer {
	return &readOnlyService{readObject: read, authorize: authorize}
}

// readOnlyService implements the part of StoreService that both workers and coordinators serve.
type readOnlyService struct {
	workpb.UnimplementedStoreServiceServer
	readObject    ReadFunc
	authorize     AuthorizeFunc
	awaitLogWrite AwaitLogWriteFunc // may be nil
}

// storeService is the coordinator's complete StoreService.
type storeService struct {
	readOnlyService
	store             store.Store
	authorizePeerRead AuthorizePeerReadFunc
}

// CheckReader tells a worker that holds an output whether another worker may read that output.
func (s *storeService) CheckReader(ctx context.Context, r *workpb.CheckReaderRequest) (*workpb.CheckReaderResponse, error) {
	if len(r.GetName()) > maxNameBytes || jobdata.JobIDFromName(r.GetName()) == 0 {
		return nil, rpc.Errorf(api.Forbidden, "%s is not the name of an output", protocol.Truncate(r.GetName(), maxNameBytes))
	}
	return &workpb.CheckReaderResponse{}, s.authorizePeerRead(ctx, r)
}

// CreateObject creates an object from the stream's data.
func (s *storeService) CreateObject(stream grpc.ClientStreamingServer[workpb.CreateObjectRequest, workpb.CreateObjectResponse]) error {
	first, err := stream.Recv()
	if err != nil {
		return err
	}
	if err := s.checkAccess(stream.Context(), OpCreate, first.GetName(), first.GetLease()); err != nil {
		return err
	}

	if err := s.store.Create(stream.Context(), first.GetName(), &uploadStreamReader{stream, first.GetData()}); err != nil {
		return s.awaitStoreRecovery(stream.Context(), err)
	}
	return stream.SendAndClose(&workpb.CreateObjectResponse{})
}

// uploadStreamReader reads an object's content from a stream. It returns io.EOF only if the sender
// closed the stream cleanly.
type uploadStreamReader struct {
	stream      grpc.ClientStreamingServer[workpb.CreateObjectRequest, workpb.CreateObjectResponse]
	unreadBytes []byte
}

// Read returns received bytes, and waits if there are none.
func (r *uploadStreamReader) Read(into []byte) (int, error) {
	for len(r.unreadBytes) == 0 {
		next, err := r.stream.Recv()
		if err != nil {
			return 0, err
		}
		r.unreadBytes = next.GetData()
	}
	n := copy(into, r.unreadBytes)
	r.unreadBytes = r.unreadBytes[n:]
	return n, nil
}

// ReadObject streams a range of an object.
func (s *readOnlyService) ReadObject(r *workpb.ReadObjectRequest, stream grpc.ServerStreamingServer[workpb.ReadObjectResponse]) error {
	if err := s.checkAccess(stream.Context(), OpRead, r.GetName(), r.GetLease()); err != nil {
		return err
	}

	length := int64(-1)
	if r.Length != nil {
		length = r.GetLength()
	}
	if r.GetOffset() < 0 || r.Length != nil && length < 0 {
		return rpc.Errorf(api.Invalid, "read %d bytes of %s from %d: neither can be negative", length, r.GetName(), r.GetOffset())
	}

	object, err := s.readObject(stream.Context(), r.GetName(), r.GetOffset(), length)
	if err != nil {
		return s.awaitStoreRecovery(stream.Context(), err)
	}
	defer object.Close()

	chunk := make([]byte, readChunkBytes)
	for {
		n, err := protocol.ReadChunk(object, chunk)
		if n > 0 {
			if err := stream.Send(&workpb.ReadObjectResponse{Data: chunk[:n]}); err != nil {
				return err
			}
		}
		switch {
		case err == io.EOF:
			return nil
		case err != nil:
			return s.awaitStoreRecovery(stream.Context(), err)
		}
	}
}

// DeleteObject deletes an object.
func (s *storeService) DeleteObject(ctx context.Context, r *workpb.DeleteObjectRequest) (*workpb.DeleteObjectResponse, error) {
	if err := s.checkAccess(ctx, OpDelete, r.GetName(), r.GetLease()); err != nil {
		return nil, err
	}
	return &workpb.DeleteObjectResponse{}, s.awaitStoreRecovery(ctx, s.store.Delete(ctx, r.GetName()))
}

// ListObjects returns one page of the object names in a bookmark's folder, or in the folder with a stream's state.
func (s *storeService) ListObjects(ctx context.Context, r *workpb.ListObjectsRequest) (*workpb.ListObjectsResponse, error) {
	isStateFolder := r.GetPrefix() == jobdata.StateChangesPrefix(jobdata.JobIDFromName(r.GetPrefix()))
	if folder, isFolder := strings.CutSuffix(r.GetPrefix(), "/"); !isFolder || !isBookmarkFolder(folder) && !isStateFolder {
		return nil, rpc.Errorf(api.Forbidden, "workers can list only the folder of a bookmark, or of a stream's state")
	}
	if err := s.authorize(ctx, OpList, r.GetPrefix(), r.GetLease()); err != nil {
		return nil, s.awaitStoreRecovery(ctx, err)
	}

	page := &workpb.ListObjectsResponse{}
	for object, err := range s.store.List(ctx, r.GetPrefix(), r.GetStartAfter()) {
		page.HasMore = len(page.Names) == namesPerPage
		if page.HasMore || err != nil {
			return page, s.awaitStoreRecovery(ctx, err)
		}
		page.Names = append(page.Names, object.Name)
	}
	return page, nil
}

// isBookmarkFolder reports whether a folder lies directly in bookmark.RootPrefix.
func isBookmarkFolder(folder string) bool {
	return path.Dir(folder) == "bookmarks" && store.CheckName(folder) == nil
}

// checkAccess authorizes a call. It rejects all access to the log, and changes to uploads.
func (s *readOnlyService) checkAccess(ctx context.Context, op Op, name string, lease *workpb.LeaseProof) error {
	isServed := strings.HasPrefix(name, jobdata.RootPrefix) || isBookmarkFolder(path.Dir(name))
	if len(name) > maxNameBytes || !isServed || !fs.ValidPath(name) {
		return rpc.Errorf(api.Forbidden, "%s is not the name of an output: workers can access only the objects of jobs and bookmarks", protocol.Truncate(name, maxNameBytes))
	}

	// Compare in lower case, because the store's file system may ignore case.
	isUpload := strings.HasPrefix(strings.ToLower(name)+"/", jobdata.UploadPrefix(jobdata.JobIDFromName(name)))
	if op != OpRead && isUpload {
		return rpc.Errorf(api.Forbidden, "workers may not %s %s: uploads are read-only", op, name)
	}

	err := s.authorize(ctx, op, name, lease)
	if isBookmarkFolder(path.Dir(name)) { // authorization reads the bookmark's owner from the store
		return s.awaitStoreRecovery(ctx, err)
	}
	return err
}

// toRPCError converts an error of package store to a gRPC status. See toStoreError.
func toRPCError(err error) error {
	switch full, isFull := errors.AsType[store.FullError](err); {
	case err == nil:
		return nil
	case errors.Is(err, store.ErrExists):
		return status.Error(codes.AlreadyExists, err.Error())
	// Use OutOfRange for a full store, because Millrace uses ResourceExhausted for limits on calls.
	case isFull:
		return status.Error(codes.OutOfRange, full.Reason)
	case errors.Is(err, store.ErrMissing):
		return status.Error(codes.NotFound, err.Error())
	}
	return api.AsError(err)
}
