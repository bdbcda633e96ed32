package origin

import (
	"cmp"
	"context"
	"io"
	"io/fs"
	"strconv"
	"sync"
	"time"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/bucket"
	"github.com/millrace/millrace/internal/engine/roots"
	"github.com/millrace/millrace/internal/linkwait"
	originpb "github.com/millrace/millrace/internal/originv1"
)

// Client is a host's view of the origin. It implements roots.Origin.
type Client struct {
	Setup *originpb.GetSetupResponse

	stub  originpb.OriginServiceClient
	reads *semaphore.Weighted // each keeps a file open on the origin
	mirror
}

// Connect asks the origin for the setup. The client keeps its copies in a temporary folder.
func Connect(ctx context.Context, conn grpc.ClientConnInterface, temp string) (_ *Client, err error) {
	c := &Client{stub: originpb.NewOriginServiceClient(conn), reads: semaphore.NewWeighted(bucket.Requests), mirror: newMirror(temp)}
	c.Setup, err = c.stub.GetSetup(ctx, &originpb.GetSetupRequest{})
	return c, err
}

// errorKinds has the kind of each answer that a retry would get, too.
var errorKinds = map[codes.Code]error{
	codes.NotFound: fs.ErrNotExist, codes.Aborted: bucket.ErrChanged,
	codes.PermissionDenied: bucket.ErrRefused, codes.FailedPrecondition: bucket.ErrRefused,
}

// requestError converts the error of a call to that of a bucket, for which the engine blames no record.
func requestError(ctx context.Context, path string, err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	kind := cmp.Or(errorKinds[status.Code(err)], bucket.ErrUnavailable)
	return cmp.Or[error](ctx.Err(), &bucket.Error{Location: path, Kind: kind, Text: status.Convert(err).Message()})
}

func fileOf(o bucket.Object) *originpb.File {
	ends, _ := strconv.ParseUint(o.Version, 10, 64) // 0 unless the file may grow
	return &originpb.File{Path: o.Key, SizeBytes: o.Size, ModifiedUnixNanos: o.Modified.UnixNano(), Ends: ends}
}

// Stat implements roots.Origin.
func (c *Client) Stat(ctx context.Context, path string) (bucket.Object, error) {
	defer linkwait.On(ctx, linkwait.Origin)()
	answer, err := c.stub.StatFile(ctx, &originpb.StatFileRequest{Path: path})
	file := answer.GetFile()
	return bucket.Object{Key: path, Size: file.GetSizeBytes(), Modified: time.Unix(0, file.GetModifiedUnixNanos())}, requestError(ctx, path, err)
}

// Read implements roots.Origin.
func (c *Client) Read(ctx context.Context, file bucket.Object, offset, length int64) (io.ReadCloser, error) {
	return c.read(ctx, fileOf(file), offset, length)
}

// download is an open call of ReadFile.
type download struct {
	chunks
	executable bool // known after the first Read
	end        func()
}

func (d *download) Close() error {
	d.end()
	return nil
}

func (c *Client) read(ctx context.Context, file *originpb.File, offset, length int64) (*download, error) {
	defer linkwait.On(ctx, linkwait.Origin)()
	if err := c.reads.Acquire(ctx, 1); err != nil {
		return nil, err
	}
	call, cancel := context.WithCancel(ctx)
	d := &download{end: sync.OnceFunc(func() { cancel(); c.reads.Release(1) })}
	stream, err := c.stub.ReadFile(call, &originpb.ReadFileRequest{File: file, Offset: offset, Length: length})
	if err != nil {
		d.end()
		return nil, requestError(ctx, file.GetPath(), err)
	}
	d.next = func() ([]byte, error) {
		defer linkwait.On(ctx, linkwait.Origin)()
		chunk, err := stream.Recv()
		d.executable = d.executable || chunk.GetExecutable()
		return chunk.GetData(), requestError(ctx, file.GetPath(), err)
	}
	return d, nil
}

// Stage implements roots.Origin.
func (c *Client) Stage(ctx context.Context, file roots.Staged, packed bool) (io.WriteCloser, error) {
	stream, err := c.stub.StageFile(ctx)
	first := &originpb.StageFileRequest{File: stagedMessage(file), Packed: packed}
	return &upload{ctx: ctx, folder: file.Folder, stream: stream, unsent: first}, requestError(ctx, file.Folder, err)
}

func stagedMessage(file roots.Staged) *originpb.Staged {
	return &originpb.Staged{Folder: file.Folder, Job: file.Job, Marker: file.Marker, Name: file.Name}
}

// Claim implements roots.Origin.
func (c *Client) Claim(ctx context.Context, staging roots.Staged, name, item string) (bool, error) {
	defer linkwait.On(ctx, linkwait.Origin)()
	r, err := c.stub.ClaimOutput(ctx, &originpb.ClaimOutputRequest{Staging: stagedMessage(staging), Name: name, Item: []byte(item)})
	return r.GetExists(), requestError(ctx, staging.Folder, err)
}

// Publish implements roots.Origin.
func (c *Client) Publish(ctx context.Context, file roots.Staged, name string) error {
	defer linkwait.On(ctx, linkwait.Origin)()
	_, err := c.stub.PublishOutput(ctx, &originpb.PublishOutputRequest{File: stagedMessage(file), Name: name})
	return requestError(ctx, file.Folder, err)
}

// upload is an open call of StageFile.
type upload struct {
	ctx    context.Context
	folder string
	stream originpb.OriginService_StageFileClient
	unsent *originpb.StageFileRequest
	err    error
}

func (u *upload) Write(p []byte) (n int, _ error) {
	for n < len(p) && u.err == nil {
		fits := min(len(p)-n, chunkBytes-len(u.unsent.Data))
		u.unsent.Data = append(u.unsent.Data, p[n:n+fits]...)
		if n += fits; len(u.unsent.Data) == chunkBytes {
			u.send(false)
		}
	}
	return n, u.err
}

func (u *upload) send(last bool) {
	defer linkwait.On(u.ctx, linkwait.Origin)()
	if broken := u.stream.Send(u.unsent); broken != nil || last {
		_, err := u.stream.CloseAndRecv() // it returns the cause of a failed Send
		u.err = requestError(u.ctx, u.folder, cmp.Or(err, broken))
	}
	u.unsent = &originpb.StageFileRequest{}
}

func (u *upload) Close() error {
	if u.err == nil {
		u.send(true)
	}
	return u.err
}

// Output shows a program's standard error to the user. It waits for that, so the job can't end first.
func (c *Client) Output(ctx context.Context, entry *pb.LogEntry) {
	_, _ = c.stub.Tell(ctx, &originpb.TellRequest{Output: entry}) // without the origin, the worker ends anyway
}

// Note shows a sentence about this host to the user.
func (c *Client) Note(ctx context.Context, text string) {
	_, _ = c.stub.Tell(ctx, &originpb.TellRequest{Note: text}) // as in Output
}
