package origin

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"io"
	"io/fs"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
	"unicode/utf8"

	"golang.org/x/sync/semaphore"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "github.com/millrace/millrace/api/millracev1"
	"github.com/millrace/millrace/internal/base/linkwait"
	"github.com/millrace/millrace/internal/engine/reader"
	"github.com/millrace/millrace/internal/engine/roots"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// Client is a host's view of the origin. It implements roots.Origin.
type Client struct {
	Setup *originpb.GetSetupResponse

	stub  originpb.OriginServiceClient
	reads *semaphore.Weighted // limits concurrent reads, because each read keeps a file open on the origin
	sent  atomic.Int64        // bytes uploaded in this run; see packer.ofRun
	mirror
}

// Connect fetches the job's settings from the origin, and returns a client. The client keeps its copies of the
// origin's files in the folder temp.
func Connect(ctx context.Context, conn grpc.ClientConnInterface, temp string) (_ *Client, err error) {
	c := &Client{stub: originpb.NewOriginServiceClient(conn), reads: semaphore.NewWeighted(bucket.Requests), mirror: newMirror(temp)}
	c.Setup, err = c.stub.GetSetup(ctx, &originpb.GetSetupRequest{})
	return c, err
}

// errorKinds maps the status codes of permanent errors to error kinds.
var errorKinds = map[codes.Code]error{
	codes.NotFound: fs.ErrNotExist, codes.Aborted: bucket.ErrChanged,
	codes.PermissionDenied: bucket.ErrRefused, codes.FailedPrecondition: bucket.ErrRefused,
}

// requestError converts a gRPC error to a bucket error, so that the engine doesn't mistake the failure for a bad
// record.
func requestError(ctx context.Context, path string, err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	kind := cmp.Or(errorKinds[status.Code(err)], bucket.ErrUnavailable)
	return cmp.Or[error](ctx.Err(), &bucket.Error{Location: path, Kind: kind, Text: status.Convert(err).Message()})
}

func fileOf(o bucket.Object) *originpb.File {
	// A file that may grow has a checksum of its ends as its version. For any other file, ends is 0.
	ends, _ := strconv.ParseUint(o.Version, 10, 64)
	return &originpb.File{Path: o.Key, SizeBytes: o.Size, ModifiedUnixNanos: o.Modified.UnixNano(), Ends: ends}
}

// Stat implements roots.Origin.
func (c *Client) Stat(ctx context.Context, path string) (bucket.Object, error) {
	defer linkwait.On(ctx, linkwait.Origin)()
	answer, err := c.stub.StatFile(ctx, &originpb.StatFileRequest{Path: path})
	file := answer.GetFile()
	return bucket.Object{
		Key:      path,
		Size:     file.GetSizeBytes(),
		Modified: time.Unix(0, file.GetModifiedUnixNanos()),
	}, requestError(ctx, path, err)
}

// Read implements roots.Origin.
func (c *Client) Read(ctx context.Context, file bucket.Object, offset, length int64) (io.ReadCloser, error) {
	return c.read(ctx, fileOf(file), offset, length)
}

// download is a ReadFile call in progress.
type download struct {
	io.Reader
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
	d.Reader = unpack(ctx, nil, func() ([]byte, error) {
		defer linkwait.On(ctx, linkwait.Origin)()
		chunk, err := stream.Recv()
		d.executable = d.executable || chunk.GetExecutable()
		return chunk.GetData(), requestError(ctx, file.GetPath(), err)
	})
	return d, nil
}

// FindRecord implements roots.Origin.
func (c *Client) FindRecord(ctx context.Context, file bucket.Object, dialect *reader.Dialect, known, cut int64) (int64, error) {
	if !utf8.ValidString(dialect.Delimiter) { // JSON encoding would corrupt the delimiter
		return 0, errors.ErrUnsupported
	}
	encoded, err := json.Marshal(dialect)
	if err != nil {
		return 0, err
	}
	// This call counts as waiting for the link, because its response queues behind file data.
	defer linkwait.On(ctx, linkwait.Origin)()
	r, err := c.stub.FindRecord(ctx, &originpb.FindRecordRequest{File: fileOf(file), Dialect: encoded, Known: known, Cut: cut})
	return r.GetStart(), requestError(ctx, file.Key, err)
}

// Stage implements roots.Origin.
func (c *Client) Stage(ctx context.Context, file roots.Staged, packed bool) (io.WriteCloser, error) {
	stream, err := c.stub.StageFile(ctx)
	u := &upload{ctx: ctx, folder: file.Folder, stream: stream, next: &originpb.StageFileRequest{File: stagedMessage(file), Packed: packed}}
	u.packer = newPacker(&c.sent, u.send)
	return u, requestError(ctx, file.Folder, err)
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

// upload is a StageFile call in progress.
type upload struct {
	*packer
	ctx    context.Context
	folder string
	stream originpb.OriginService_StageFileClient
	next   *originpb.StageFileRequest // the next request, without its data
	err    error
}

func (u *upload) send(data []byte) error {
	u.next.Data = data
	if u.err != nil {
		return u.err
	}
	defer linkwait.On(u.ctx, linkwait.Origin)()
	if broken := u.stream.Send(u.next); broken != nil {
		// Send doesn't say why it failed, but CloseAndRecv does.
		_, err := u.stream.CloseAndRecv()
		u.err = requestError(u.ctx, u.folder, cmp.Or(err, broken))
	}
	u.next = &originpb.StageFileRequest{}
	return u.err
}

func (u *upload) Close() error {
	if err := cmp.Or(u.packer.Close(), u.err); err != nil {
		return err
	}
	defer linkwait.On(u.ctx, linkwait.Origin)()
	_, err := u.stream.CloseAndRecv()
	return requestError(u.ctx, u.folder, err)
}

// Output shows a program's standard error to the user. It blocks until the origin has handled the entry, so that
// the job can't end before the entry is shown.
func (c *Client) Output(ctx context.Context, entry *pb.LogEntry) {
	// Ignore the error: if the origin is unreachable, the worker exits anyway.
	_, _ = c.stub.Tell(ctx, &originpb.TellRequest{Output: entry})
}

// Note shows a sentence about this host to the user.
func (c *Client) Note(ctx context.Context, text string) {
	// Ignore the error: if the origin is unreachable, the worker exits anyway.
	_, _ = c.stub.Tell(ctx, &originpb.TellRequest{Note: text})
}
