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
	"github.com/millrace/millrace/internal/base/netwait"
	"github.com/millrace/millrace/internal/engine/access/dataroots"
	"github.com/millrace/millrace/internal/engine/format/textreader"
	originpb "github.com/millrace/millrace/internal/gen/originv1"
	"github.com/millrace/millrace/internal/storage/bucket"
)

// Client gives an ssh host access to the files of the origin, which is the user's machine. It implements
// dataroots.OriginMachine. Its calls are wrapped in netwait.Begin, so that their time counts as waiting for the network
// rather than as processing.
type Client struct {
	Setup *originpb.GetSetupResponse

	stub        originpb.OriginServiceClient
	readLimiter *semaphore.Weighted // limits concurrent reads, because each read keeps a file open on the origin
	sentBytes   atomic.Int64        // bytes uploaded in this run; see compressingWriter.runTotalBytes
	fileMirror
}

// Connect fetches the job's settings from the origin, and returns a client. The client keeps its copies of the
// origin's files in the folder temp.
func Connect(ctx context.Context, conn grpc.ClientConnInterface, temp string) (_ *Client, err error) {
	c := &Client{
		stub:        originpb.NewOriginServiceClient(conn),
		readLimiter: semaphore.NewWeighted(bucket.DefaultConcurrency),
		fileMirror:  newFileMirror(temp),
	}
	c.Setup, err = c.stub.GetSetup(ctx, &originpb.GetSetupRequest{})
	return c, err
}

// errorKindsByCode maps the status codes of permanent errors to error kinds.
var errorKindsByCode = map[codes.Code]error{
	codes.NotFound: fs.ErrNotExist, codes.Aborted: bucket.ErrChanged,
	codes.PermissionDenied: bucket.ErrRefused, codes.FailedPrecondition: bucket.ErrRefused,
}

// toBucketError converts a gRPC error to a bucket error, so that the engine doesn't mistake the failure for a bad
// record.
func toBucketError(ctx context.Context, path string, err error) error {
	if err == nil || err == io.EOF {
		return err
	}
	kind := cmp.Or(errorKindsByCode[status.Code(err)], bucket.ErrUnavailable)
	return cmp.Or[error](ctx.Err(), &bucket.Error{Location: path, Kind: kind, Message: status.Convert(err).Message()})
}

func objectToProto(o bucket.Object) *originpb.File {
	// If a file may grow, its version is a checksum of its first and last bytes. For any other file, ends is 0.
	ends, _ := strconv.ParseUint(o.Version, 10, 64)
	return &originpb.File{Path: o.Key, SizeBytes: o.Size, ModifiedUnixNanos: o.ModifiedAt.UnixNano(), Ends: ends}
}

// Stat implements dataroots.OriginMachine.
func (c *Client) Stat(ctx context.Context, path string) (bucket.Object, error) {
	defer netwait.Begin(ctx, netwait.SSHClient)()
	response, err := c.stub.StatFile(ctx, &originpb.StatFileRequest{Path: path})
	file := response.GetFile()
	return bucket.Object{
		Key:        path,
		Size:       file.GetSizeBytes(),
		ModifiedAt: time.Unix(0, file.GetModifiedUnixNanos()),
	}, toBucketError(ctx, path, err)
}

// Read implements dataroots.OriginMachine.
func (c *Client) Read(ctx context.Context, file bucket.Object, offset, length int64) (io.ReadCloser, error) {
	return c.startDownload(ctx, objectToProto(file), offset, length)
}

// download is a ReadFile call in progress.
type download struct {
	io.Reader
	isExecutable bool // known after the first Read
	release      func()
}

func (d *download) Close() error {
	d.release()
	return nil
}

// startDownload begins to read a range of a file. The download occupies a place in readLimiter until it is closed.
func (c *Client) startDownload(ctx context.Context, file *originpb.File, offset, length int64) (*download, error) {
	defer netwait.Begin(ctx, netwait.SSHClient)()
	if err := c.readLimiter.Acquire(ctx, 1); err != nil {
		return nil, err
	}

	call, cancel := context.WithCancel(ctx)
	d := &download{release: sync.OnceFunc(func() { cancel(); c.readLimiter.Release(1) })}
	stream, err := c.stub.ReadFile(call, &originpb.ReadFileRequest{File: file, Offset: offset, Length: length})
	if err != nil {
		d.release()
		return nil, toBucketError(ctx, file.GetPath(), err)
	}

	d.Reader = newDecompressingReader(ctx, nil, func() ([]byte, error) {
		defer netwait.Begin(ctx, netwait.SSHClient)()
		chunk, err := stream.Recv()
		d.isExecutable = d.isExecutable || chunk.GetExecutable()
		return chunk.GetData(), toBucketError(ctx, file.GetPath(), err)
	})
	return d, nil
}

// FindRecordStart implements dataroots.OriginMachine.
func (c *Client) FindRecordStart(ctx context.Context, file bucket.Object, dialect *textreader.Dialect, known, cut int64) (int64, error) {
	if !utf8.ValidString(dialect.Delimiter) { // JSON encoding would corrupt the delimiter
		return 0, errors.ErrUnsupported
	}
	encoded, err := json.Marshal(dialect)
	if err != nil {
		return 0, err
	}

	// This call counts as waiting for the network, because its response queues behind file data.
	defer netwait.Begin(ctx, netwait.SSHClient)()
	r, err := c.stub.FindRecord(ctx, &originpb.FindRecordRequest{File: objectToProto(file), Dialect: encoded, Known: known, Cut: cut})
	return r.GetStart(), toBucketError(ctx, file.Key, err)
}

// CreateStagedFile implements dataroots.OriginMachine.
func (c *Client) CreateStagedFile(ctx context.Context, file dataroots.StagedFile, packed bool) (io.WriteCloser, error) {
	stream, err := c.stub.StageFile(ctx)
	u := &upload{
		ctx: ctx, folder: file.OutputFolder, stream: stream,
		nextRequest: &originpb.StageFileRequest{File: stagedToProto(file), Packed: packed},
	}
	u.compressingWriter = newCompressingWriter(&c.sentBytes, u.send)
	return u, toBucketError(ctx, file.OutputFolder, err)
}

func stagedToProto(file dataroots.StagedFile) *originpb.Staged {
	return &originpb.Staged{Folder: file.OutputFolder, Job: file.JobRunID, Marker: file.StagingToken, Name: file.Name}
}

// ClaimOutputName implements dataroots.OriginMachine.
func (c *Client) ClaimOutputName(ctx context.Context, staging dataroots.StagedFile, name, item string) (bool, error) {
	defer netwait.Begin(ctx, netwait.SSHClient)()
	r, err := c.stub.ClaimOutput(ctx, &originpb.ClaimOutputRequest{Staging: stagedToProto(staging), Name: name, Item: []byte(item)})
	return r.GetExists(), toBucketError(ctx, staging.OutputFolder, err)
}

// PublishStagedFile implements dataroots.OriginMachine.
func (c *Client) PublishStagedFile(ctx context.Context, file dataroots.StagedFile, name string) error {
	defer netwait.Begin(ctx, netwait.SSHClient)()
	_, err := c.stub.PublishOutput(ctx, &originpb.PublishOutputRequest{File: stagedToProto(file), Name: name})
	return toBucketError(ctx, file.OutputFolder, err)
}

// upload is a StageFile call in progress.
type upload struct {
	*compressingWriter
	ctx         context.Context
	folder      string
	stream      originpb.OriginService_StageFileClient
	nextRequest *originpb.StageFileRequest // the next request, without its data
	err         error
}

// send sends data as the stream's next message. Only the first message names the file. After a failure, every call
// returns the same error.
func (u *upload) send(data []byte) error {
	u.nextRequest.Data = data
	if u.err != nil {
		return u.err
	}

	defer netwait.Begin(u.ctx, netwait.SSHClient)()
	if sendErr := u.stream.Send(u.nextRequest); sendErr != nil {
		// Send doesn't say why it failed, but CloseAndRecv does.
		_, err := u.stream.CloseAndRecv()
		u.err = toBucketError(u.ctx, u.folder, cmp.Or(err, sendErr))
	}
	u.nextRequest = &originpb.StageFileRequest{}
	return u.err
}

func (u *upload) Close() error {
	if err := cmp.Or(u.compressingWriter.Close(), u.err); err != nil {
		return err
	}

	defer netwait.Begin(u.ctx, netwait.SSHClient)()
	_, err := u.stream.CloseAndRecv()
	return toBucketError(u.ctx, u.folder, err)
}

// SendProgramOutput shows a program's standard error to the user. It blocks until the origin has handled the entry, so
// that the job can't end before the entry is shown.
func (c *Client) SendProgramOutput(ctx context.Context, entry *pb.LogEntry) {
	// Ignore the error: if the origin is unreachable, the worker exits anyway.
	_, _ = c.stub.Tell(ctx, &originpb.TellRequest{Output: entry})
}

// SendNote shows a sentence about this host to the user.
func (c *Client) SendNote(ctx context.Context, text string) {
	// Ignore the error: if the origin is unreachable, the worker exits anyway.
	_, _ = c.stub.Tell(ctx, &originpb.TellRequest{Note: text})
}
